//! Tests archives and CIDs against an offline Kubo (`ipfs` in `PATH`).

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::support::{Random, Run, World, cannot_run, run};

/// The Kubo command line with a private repository and no network access.
pub(super) struct Kubo<'w>(&'w World);

impl<'w> Kubo<'w> {
    pub(super) fn new(world: &'w World) -> Self {
        if Command::new("ipfs").arg("version").output().is_err() {
            cannot_run("ipfs (Kubo) is not in the PATH");
        }
        let kubo = Self(world);
        kubo.run(&["init", "--empty-repo", "--profile=test,unixfs-v1-2025"]).ok();
        kubo
    }

    pub(super) fn run(&self, words: &[&str]) -> Run {
        let mut command = self.0.command("ipfs");
        command.env("IPFS_PATH", self.0.path("kubo")).arg("--offline").args(words);
        run(command, Duration::from_mins(2))
    }

    /// Writes the DAG under `root` to the file `name`, and returns its path.
    pub(super) fn export(&self, root: &str, name: &str) -> String {
        let mut export = self.0.command("ipfs");
        export
            .env("IPFS_PATH", self.0.path("kubo"))
            .args(["--offline", "dag", "export", "--progress=false", root])
            .stdout(fs::File::create(self.0.path(name)).unwrap());
        assert!(export.status().unwrap().success());
        self.0.text(name)
    }

    /// Replaces the repository by an empty one.
    pub(super) fn empty(&self) {
        fs::remove_dir_all(self.0.path("kubo")).unwrap();
        self.run(&["init", "--empty-repo", "--profile=test,unixfs-v1-2025"]).ok();
    }
}

/// Creates small and large files, a symlink, and a directory of 3,000 entries (a HAMT).
fn plant(world: &World) -> String {
    let top = world.make_dir("tree");
    fs::create_dir_all(top.join("sub/many")).unwrap();
    fs::write(top.join("small"), b"hello\n").unwrap();
    fs::write(top.join("empty"), b"").unwrap();

    let large: Vec<u8> =
        (0..5_000_000u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 11) as u8).collect();
    fs::write(top.join("sub/large"), large).unwrap();
    symlink("../small", top.join("sub/link")).unwrap();
    for n in 0..3000 {
        fs::write(top.join(format!("sub/many/a name that is rather long, number {n}")), [0; 3])
            .unwrap();
    }
    top.to_str().unwrap().to_owned()
}

pub(super) fn first_word(run: Run) -> String {
    run.ok().stdout.split_whitespace().next().unwrap().to_owned()
}

pub(super) fn same(world: &World, a: &str, b: &str) {
    let mut diff = world.command("diff");
    diff.args(["-r", "--no-dereference", a, b]);
    run(diff, Duration::from_mins(1)).ok();
}

#[test]
fn cid_matches_kubo_add() {
    let world = World::new();
    let kubo = Kubo::new(&world);
    let tree = plant(&world);
    let theirs = kubo.run(&["add", "-r", "-Q", "--hidden", &tree]).ok();
    assert_eq!(first_word(world.cairn(&["cid", &tree])), theirs.stdout.trim());
    kubo.run(&["config", "profile", "apply", "unixfs-v0-2015"]).ok();
    let theirs = kubo.run(&["add", "-r", "-Q", "--hidden", &tree]).ok();
    let ours = world.cairn(&["cid", "--profile", "unixfs-v0-2015", &tree]);
    assert_eq!(first_word(ours), theirs.stdout.trim());
}

#[test]
fn archives_interoperate_with_kubo() {
    let world = World::mountable();
    let kubo = Kubo::new(&world);
    let volume = world.volume(&[], "min=1,target=1,max=1");
    let mount = volume.mount();
    let tree = plant(&world);
    let mut copy = world.command("cp");
    copy.args(["-a", &tree]).arg(&mount.at);
    run(copy, Duration::from_mins(2)).ok();

    let cid = first_word(world.cairn(&["cid", &mount.text("tree")]));
    for version in ["1", "2"] {
        let car = world.path(&format!("ours-{version}.car"));
        let car = car.to_str().unwrap();
        world.cairn(&["export", &mount.text("tree"), "-o", car, "--car-version", version]).ok();
        let imported = kubo.run(&["dag", "import", "--stats", car]).ok();
        assert!(imported.stdout.contains(&cid), "{imported:?}");
        let out = world.path(&format!("got-{version}"));
        let out = out.to_str().unwrap();
        kubo.run(&["get", "-o", out, &cid]).ok();
        same(&world, &tree, out);
    }

    // Kubo's export of the same tree imports with the same CID.
    let car = &kubo.export(&cid, "theirs.car");
    world.cairn(&["car", "verify", car]).ok();
    world.cairn(&["import", car, &mount.text("back")]).ok();
    same(&world, &tree, &mount.text("back"));
    assert_eq!(first_word(world.cairn(&["cid", &mount.text("back")])), cid);
}

/// Number of random trees, all in one parent directory.
const TREES: usize = 200;
/// Names that programs often mishandle: composed and decomposed characters, right-to-left text,
/// characters outside the BMP, and shell and URL metacharacters.
const NAMES: [&str; 14] = [
    "a",
    "ab.txt",
    "größe",
    "gro\u{308}ße",
    "日本語",
    "🦀 crab",
    "שלום",
    " ",
    ".hidden",
    "%41",
    "a'b\"c",
    "-n",
    "new\nline",
    "*?",
];
/// File sizes around boundary values.
const LENGTHS: [usize; 6] = [0, 1, 4095, 4096, 262_144, 262_145];
const CHUNK: usize = 1 << 20;

/// Creates a small tree of files, symlinks and directories, some empty. Every twentieth tree has a
/// file of about one or two chunks.
pub(super) fn plant_random(at: &Path, number: usize, random: &mut Random) {
    fs::create_dir(at).unwrap();
    let mut dirs = vec![at.to_owned()];
    for _ in 0..random.below(8) {
        let dir = dirs[random.below(dirs.len())].clone();
        let path = dir.join(NAMES[random.below(NAMES.len())]);
        match random.below(6) {
            _ if fs::symlink_metadata(&path).is_ok() => {}
            0 | 1 => {
                fs::create_dir(&path).unwrap();
                dirs.push(path);
            }
            2 => symlink(NAMES[random.below(NAMES.len())], path).unwrap(),
            _ => {
                let len = LENGTHS[random.below(if number.is_multiple_of(10) { 6 } else { 4 })];
                fs::write(path, random.bytes(len)).unwrap();
            }
        }
    }

    if number.is_multiple_of(20) {
        let len = CHUNK * (1 + random.below(2)) + random.below(3) - 1;
        fs::write(at.join("chunks"), random.bytes(len)).unwrap();
    }

    if number + 1 == TREES {
        // More than 256 KiB of names forces a HAMT.
        let long = "long ".repeat(45);
        (0..1200).for_each(|n| fs::write(at.join(format!("{long}{n}")), b"").unwrap());
    }
}

#[test]
fn random_tree_cids_match_kubo() {
    let world = World::mountable();
    let kubo = Kubo::new(&world);
    let seed = crate::support::seed();
    println!("seed {seed}");

    let mut random = Random::new(seed);
    let top = world.make_dir("trees");
    for number in 0..TREES {
        plant_random(&top.join(format!("t{number:03}")), number, &mut random);
    }

    let tree = top.to_str().unwrap();
    let volume = world.volume(&[], "min=1,target=1,max=1");
    let mount = volume.mount();
    let mut copy = world.command("cp");
    copy.args(["-a", tree]).arg(&mount.at);
    run(copy, Duration::from_mins(2)).ok();

    // The output has a line like "added CID trees/t000" for each entry.
    let added = kubo.run(&["add", "-r", "--hidden", "--progress=false", tree]).ok().stdout;
    let theirs = |name: &str| {
        let line = added.lines().find(|line| line.ends_with(&format!(" {name}")));
        line.unwrap_or_else(|| panic!("{name} was not added")).split(' ').nth(1).unwrap()
    };

    let names: Vec<String> = (0..TREES).map(|number| format!("trees/t{number:03}")).collect();
    let mut words = vec!["cid".to_owned(), mount.text("trees")];
    words.extend(names.iter().map(|name| mount.text(name)));
    let ours = world.cairn(&words).ok().stdout;
    let ours: Vec<&str> = ours.lines().map(|line| line.split(' ').next().unwrap()).collect();
    assert_eq!(ours[0], theirs("trees"), "the root CID should match Kubo's");
    assert_eq!(ours.len(), TREES + 1);

    for (name, ours) in names.iter().zip(&ours[1..]) {
        assert_eq!(*ours, theirs(name), "{name}");
    }

    // Import into a fresh repository that has none of the blocks.
    let car = world.path("trees.car");
    let car = car.to_str().unwrap();
    world.cairn(&["export", &mount.text("trees"), "-o", car]).ok();
    fs::remove_dir_all(world.path("kubo")).unwrap();
    let empty = Kubo::new(&world);
    empty.run(&["dag", "import", car]).ok();
    let out = world.path("got");
    let out = out.to_str().unwrap();
    empty.run(&["get", "-o", out, ours[0]]).ok();
    same(&world, tree, out);
}

#[test]
fn mode_and_time_of_unixfs_1_5_are_kept() {
    let world = World::mountable();
    let kubo = Kubo::new(&world);
    let volume = world.volume(&[], "min=1,target=1,max=1");
    let mount = volume.mount();
    let top = world.make_dir("tree/sub");
    for (name, mode, seconds) in [("run", 0o4755, 1_234_567_890), ("sub/secret", 0o600, 86_399)] {
        let path = world.path("tree").join(name);
        fs::write(&path, name).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        let time = std::time::UNIX_EPOCH + Duration::new(seconds, 123_456_789);
        fs::File::options().write(true).open(&path).unwrap().set_modified(time).unwrap();
    }

    fs::set_permissions(&top, fs::Permissions::from_mode(0o1777)).unwrap();
    let tree = world.path("tree");
    let added = kubo
        .run(&[
            "add",
            "-r",
            "-Q",
            "--raw-leaves=false",
            "--preserve-mode",
            "--preserve-mtime",
            tree.to_str().unwrap(),
        ])
        .ok();

    let car = kubo.export(added.stdout.trim(), "kept.car");
    world.cairn(&["import", &car, &mount.text("back")]).ok();
    for name in ["run", "sub", "sub/secret"] {
        let theirs = fs::metadata(tree.join(name)).unwrap();
        let ours = fs::metadata(mount.path("back").join(name)).unwrap();
        assert_eq!(ours.mode() & 0o7777, theirs.mode() & 0o7777, "mode of {name}");
        assert_eq!(
            (ours.mtime(), ours.mtime_nsec()),
            (theirs.mtime(), theirs.mtime_nsec()),
            "mtime of {name}"
        );
    }
}
