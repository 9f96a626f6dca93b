//! Archives as tar files: listing, extraction, and the salvage of damaged ones.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use cairnfs_base::types::cid;

use super::limits::dag::Dag;
use crate::support::{Mount, Random, World, sized, snapshot, wait_until};

const POLICY: &str = "min=1,target=1,max=1";
const FILES: usize = 12;

fn name_of(n: usize) -> String {
    format!("{}/f{n}", ["a", "b"][n % 2])
}

fn content_of(n: usize) -> Vec<u8> {
    Random::new(n as u64 + 1).bytes(if n == 5 { 2_200_000 } else { 3000 })
}

/// Fills `set` in the mount, and returns its archive with metadata.
fn export_set(world: &World, mount: &Mount<'_>) -> Vec<u8> {
    for n in 0..FILES {
        let path = mount.path("set").join(name_of(n));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content_of(n)).unwrap();
    }
    world.cairn_ok(&["export", &mount.text("set"), "--metadata", "-o", "set.car"]);
    fs::read(world.path("set.car")).unwrap()
}

/// Returns the files that have their name and bytes below `top`. No other bytes may have a name.
fn intact_files(top: &Path) -> Vec<usize> {
    let is_intact = |n: &usize| {
        let found = fs::read(top.join(name_of(*n)));
        assert!(found.as_ref().map_or(true, |data| *data == content_of(*n)), "f{n} is wrong");
        found.is_ok()
    };
    (0..FILES).filter(is_intact).collect()
}

/// Returns the offset of each section.
fn section_offsets(world: &World, name: &str) -> Vec<usize> {
    let rows = world.cairn(&["--json", "car", "ls", name]).ok().json();
    rows.as_array().unwrap().iter().map(|row| row["offset"].as_u64().unwrap() as usize).collect()
}

fn position_of(car: &[u8], n: usize) -> usize {
    let start = &content_of(n)[..32];
    car.windows(start.len()).position(|window| window == start).unwrap()
}

/// Flips a bit in the second leaf of the large file, wherever a store below `top` has it.
fn corrupt_large_file(top: &Path) {
    let start = &content_of(5)[1 << 20..][..32];
    for (path, _) in snapshot(top).iter().filter(|(_, entry)| entry.size >= 1 << 20) {
        let mut data = fs::read(top.join(path)).unwrap();
        if let Some(at) = data.windows(start.len()).position(|window| window == start) {
            data[at] ^= 1;
            fs::write(top.join(path), data).unwrap();
        }
    }
}

#[test]
fn paths_are_listed_and_selected_from_shards_and_streams() {
    let world = World::mountable();
    let mount = world.volume(&[], POLICY).mount();
    export_set(&world, &mount);
    fs::hard_link(mount.path("set/a/f0"), mount.path("set/b/again")).unwrap();
    world.cairn_ok(&["export", &mount.text("set"), "--metadata", "-o", "linked.car"]);
    fs::write(mount.path("set/a/new\nline"), "odd").unwrap();
    world.cairn_ok(&["export", &mount.text("set/a"), "-o", "odd.car"]);
    fs::remove_file(mount.path("set/a/new\nline")).unwrap();
    world.cairn_ok(&["export", &mount.text("set/b/f5"), "-o", "file.car"]);
    world.cairn_ok(&["export", &mount.text("set"), "--pieces", "pieces", "--piece-size", "2MiB"]);
    mount.umount().ok();

    let listed = world.cairn_ok(&["car", "ls", "--paths", "set.car"]);
    let mut listed: Vec<_> = listed.lines().collect();
    let mut expected: Vec<_> = (0..FILES).map(name_of).chain(["a/".into(), "b/".into()]).collect();
    listed.sort_unstable();
    expected.sort_unstable();
    assert_eq!(listed, expected);

    world.cairn_ok(&["car", "extract", "pieces", "--to", "from-pieces"]);
    let piped = format!("zstd <set.car | {} car extract - --to piped", env!("CARGO_BIN_EXE_cairn"));
    world.run_ok("sh", &["-ec", &piped]);
    for top in ["from-pieces", "piped"] {
        assert_eq!(intact_files(&world.path(top)).len(), FILES, "{top}");
    }

    world.cairn_ok(&[
        "car",
        "extract",
        "set.car",
        "--to=some",
        "./a/f2",
        "--overwrite",
        "--",
        "b/",
    ]);
    assert_eq!(intact_files(&world.path("some")), [1, 2, 3, 5, 7, 9, 11]);

    for name in ["a/f0", "b/again"] {
        world.cairn_ok(&["car", "extract", "--to", "links", "linked.car", name]);
        assert!(fs::read(world.path("links").join(name)).unwrap() == content_of(0));
    }
    world.cairn(&["car", "extract", "set.car", "--to", "none", "a/f"]).fails(3, &["no `a/f`"]);

    let listed = world.cairn_ok(&["car", "ls", "--paths", "odd.car"]);
    world.cairn_ok(&["car", "extract", "odd.car", "--to", "odd", listed.lines().last().unwrap()]);
    assert_eq!(fs::read(world.path("odd/new\nline")).unwrap(), b"odd");

    let mixed = world.cairn(&["car", "extract", "set.car", "odd.car", "--to", "mixed"]).ok();
    assert!(mixed.stderr.contains("not applied"), "{mixed:#?}");
    assert_eq!(world.path("mixed").metadata().unwrap().mode() & 0o777, 0o700);

    world.cairn_ok(&["car", "extract", "file.car", "--to", "single"]);
    let name = world.cairn_ok(&["car", "ls", "--paths", "file.car"]);
    assert!(fs::read(world.path("single").join(name.trim())).unwrap() == content_of(5));

    fs::write(world.path("some/a/f2"), "edited").unwrap();
    world.cairn(&["car", "extract", "set.car", "--to", "some"]).fails(1, &["a/f2", "--overwrite"]);
    assert_eq!(fs::read(world.path("some/a/f2")).unwrap(), b"edited");
    world.cairn_ok(&["car", "extract", "set.car", "--to", "some", "--overwrite"]);
    assert_eq!(intact_files(&world.path("some")).len(), FILES);
}

#[test]
fn extraction_writes_nothing_outside_its_directory() {
    let world = World::new();
    fs::write(world.make_dir("outside").join("file"), "mine").unwrap();
    let before = snapshot(&world.path("outside"));

    let mut dag = Dag::default();
    let file = dag.raw(b"theirs");
    let inner = dag.directory([("file".into(), file), ("new".into(), file)]);
    let link = dag.symlink(world.text("outside").as_bytes());
    let names = ["..", "../outside/new", &world.text("outside/new"), "", ".", "link", "planted"];
    let mut entries = vec![("link".to_owned(), link), ("good".to_owned(), file)];
    entries.extend(names.map(|name| (name.to_owned(), inner)));
    entries.push(("planted-file".to_owned(), file));
    let root = dag.directory(entries);
    fs::write(world.path("bad.car"), dag.car(&[root])).unwrap();

    for (top, flags) in [("kept", &[][..]), ("replaced", &["--overwrite"])] {
        symlink("../outside", world.make_dir(top).join("planted")).unwrap();
        symlink("../outside/file", world.path(top).join("planted-file")).unwrap();
        let words = [&["car", "extract", "bad.car"], flags, &["--to", top]].concat();
        world.cairn(&words).fails(6, &["`..`", "occurs twice"]);
        assert_eq!(fs::read(world.path(top).join("good")).unwrap(), b"theirs");
        assert_eq!(snapshot(&world.path("outside")), before);
    }
}

#[test]
fn damage_costs_only_the_files_that_it_is_in() {
    let world = World::mountable();
    let mount = world.volume(&[], POLICY).mount();
    let car = export_set(&world, &mount);
    let offsets = section_offsets(&world, "set.car");
    let all_contents: Vec<_> = (0..FILES).map(content_of).collect();

    // The length, the CID's hash function, and the data of every section.
    let places = offsets.iter().flat_map(|offset| [*offset, offset + 4, offset + 45]);
    for (trial, at) in places.enumerate().step_by(sized(2, 1)) {
        let mut damaged = car.clone();
        damaged[at] ^= 0x11;
        fs::write(world.path("bad.car"), damaged).unwrap();
        let top = world.path(&format!("out-{trial}"));
        let run = world.cairn(&["car", "extract", "bad.car", "--to", top.to_str().unwrap()]);
        let run = run.fails(6, &["damaged: "]);

        // The files of a lost directory keep their bytes, without their names.
        let files = snapshot(&top).into_iter().filter(|(_, entry)| entry.kind == "file");
        let found: Vec<PathBuf> = files.map(|(path, _)| top.join(path)).collect();
        let found: Vec<_> = found.iter().map(|path| fs::read(path).unwrap()).collect();
        let lost: Vec<_> = (0..FILES).filter(|n| !found.contains(&all_contents[*n])).collect();
        assert!(lost.len() <= 1, "offset {at} costs {lost:?}: {run:#?}");
        assert!(lost.iter().all(|n| run.stderr.contains(&name_of(*n))), "{run:#?}");
        intact_files(&top);
        fs::remove_dir_all(top).unwrap();
    }

    // The metadata comes last. Without it, nobody else may read files whose modes are unknown.
    fs::write(world.path("short.car"), &car[..position_of(&car, 9)]).unwrap();
    world.cairn(&["car", "extract", "short.car", "--to", "short"]).fails(6, &["b/f9", "modes"]);
    assert_eq!(intact_files(&world.path("short")).len(), FILES - 1);
    assert_eq!(world.path("short").metadata().unwrap().mode() & 0o777, 0o700);
    world.cairn(&["car", "ls", "--paths", "short.car"]).fails(6, &["b/f9"]);
}

#[test]
fn import_tolerates_an_index_and_salvages_on_request() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2,max=2");
    let mount = volume.mount();
    let mut car = export_set(&world, &mount);

    fs::write(world.path("index.car"), &car[..car.len() - 10]).unwrap();
    world.cairn(&["car", "verify", "index.car"]).fails(6, &["index"]);
    for words in [
        &["import", "index.car", "mnt/index"][..],
        &["car", "extract", "index.car", "--to", "index"],
    ] {
        assert!(world.cairn(words).ok().stderr.contains("warning: the archive's index"));
        assert_eq!(intact_files(&world.path(words[words.len() - 1])).len(), FILES);
    }

    let at = position_of(&car, 2) - 100;
    car[at..at + 200].fill(0);
    fs::write(world.path("bad.car"), car).unwrap();
    world.cairn(&["import", "bad.car", "mnt/bad"]).fails(6, &["--salvage"]);
    assert!(!mount.path("bad").exists());
    world.cairn(&["import", "bad.car", "mnt/bad", "--salvage"]).fails(6, &["a/f2", "a/f10"]);
    assert_eq!(intact_files(&mount.path("bad")).len(), FILES - 2);

    // A directory with a gap must not claim the CID of the whole one.
    let cid_of = |path| super::kubo_interop::first_word(world.cairn(&["cid", path]));
    assert_eq!(cid_of("mnt/bad/b"), cid_of("mnt/set/b"));
    assert_ne!(cid_of("mnt/bad/a"), cid_of("mnt/set/a"));
    world.cairn_ok(&["export", "mnt/bad", "-o", "again.car"]);
    world.cairn_ok(&["car", "verify", "again.car"]);
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn export_names_an_unreadable_file_and_salvages_the_rest() {
    let world = World::mountable();
    let volume = world.volume(&[], POLICY);
    let mount = volume.mount();
    export_set(&world, &mount);
    mount.umount().ok();

    corrupt_large_file(&volume.dir);

    let export = ["export", "set", "--metadata", "-o", "rest.car"];
    volume.cairn(&export).fails(1, &["b/f5", "--salvage"]);
    assert!(!world.path("rest.car").exists());
    volume.cairn(&[&export[..], &["--salvage"]].concat()).fails(6, &["b/f5"]);
    let extracted = world.cairn(&["car", "extract", "rest.car", "--to", "rest"]).ok();
    assert_eq!((intact_files(&world.path("rest")).len(), &*extracted.stderr), (FILES - 1, ""));
}

#[test]
fn placeholder_root_asks_for_the_real_one() {
    let world = World::mountable();
    let mount = world.volume(&[], POLICY).mount();
    let mut dag = Dag::default();
    fs::write(world.path("empty.car"), dag.car(&[cid::of_nothing()])).unwrap();
    let file = dag.raw(b"data");
    let root = dag.directory([("file".into(), file)]).to_string();
    fs::write(world.path("stream.car"), dag.car(&[cid::of_nothing()])).unwrap();

    world.cairn(&["import", "stream.car", "mnt/new"]).fails(1, &["--root"]);
    world.cairn(&["car", "extract", "stream.car", "--to", "new"]).fails(1, &["--root"]);
    world.cairn_ok(&["car", "extract", "stream.car", "--root", &root, "--to", "new"]);
    assert_eq!(fs::read(world.path("new/file")).unwrap(), b"data");
    world.cairn_ok(&["import", "empty.car", "mnt/empty"]);
    assert_eq!(fs::read(mount.path("empty")).unwrap(), b"");
}

#[test]
fn export_reports_the_corrupt_copy_that_it_meets() {
    let world = World::mountable();
    let volume = world.folder("volume");
    let backend = format!("--backend={}", world.backend_url("b"));
    volume.cairn(&["init", &backend, "--local-role=cache", "--policy=min=1,target=1"]).ok();
    let mount = volume.mount();
    fs::write(mount.path("file"), content_of(5)).unwrap();
    volume.cairn(&["pin", "verify", "file", "--wait"]).ok();
    wait_until("the file is evicted", || volume.cairn(&["cache", "drop", "file"]).code == 0);

    corrupt_large_file(&world.path("b"));
    volume.cairn(&["export", "/", "-o", "all.car"]).fails(1, &["cannot read file"]);
    wait_until("the copy is known to be corrupt", || {
        volume.cairn(&["inventory", "-o", "-"]).ok().stdout.contains("b:corrupt")
    });
}

#[test]
fn salvage_names_the_damage_also_without_copies() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2,max=2,on_degraded=fail");
    let mount = volume.mount();
    let mut car = export_set(&world, &mount);
    let at = position_of(&car, 2);
    car[at] ^= 1;
    fs::write(world.path("bad.car"), car).unwrap();

    volume.cairn(&["config", "set", "replication.level_deadline_s=1"]).ok();
    fs::rename(world.path("b"), world.path("b.gone")).unwrap();
    let salvaged = world.cairn(&["import", "bad.car", "mnt/bad", "--salvage"]);
    salvaged.fails(6, &["a/f2", "lack the copies"]);
}

#[test]
fn dag_without_files_is_extracted_as_it_is_imported() {
    let world = World::mountable();
    let volume = world.volume(&[], POLICY);
    let mount = volume.mount();
    let kubo = super::kubo_interop::Kubo::new(&world);
    let put = |text: &str| {
        fs::write(world.path("node.json"), text).unwrap();
        super::kubo_interop::first_word(kubo.run(&["dag", "put", &world.text("node.json")]))
    };
    let root = put(&format!(r#"{{"next": {{"/": "{}"}}}}"#, put(r#"{"a": 1}"#)));
    fs::create_dir(mount.path("set")).unwrap();
    world.cairn_ok(&["import", &kubo.export(&root, "dag.car"), "mnt/set/dag"]);
    fs::hard_link(mount.path("set/dag"), mount.path("set/twin")).unwrap();
    let expected = fs::read(mount.path("set/dag")).unwrap();

    world.cairn_ok(&["export", "mnt/set", "--metadata", "-o", "set.car"]);
    assert!(world.cairn_ok(&["--json", "car", "ls", "--paths", "set.car"]).contains(&root));
    world.cairn_ok(&["car", "extract", "set.car", "--to", "all"]);
    world.cairn_ok(&["car", "extract", "set.car", "--to", "one", "twin"]);
    world.cairn_ok(&["car", "extract", "dag.car", "--to", "bare"]);
    for path in ["all/dag", "all/twin", "one/twin", &format!("bare/{root}")] {
        assert_eq!(fs::read(world.path(path)).unwrap(), expected, "{path}");
    }
}

#[test]
fn missing_piece_repeats_no_file() {
    let world = World::mountable();
    let volume = world.volume(&[], POLICY);
    let mount = volume.mount();
    for n in 0..FILES {
        let path = mount.path("set").join(name_of(n));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, Random::new(n as u64 + 1).bytes(900_000)).unwrap();
    }
    world.cairn_ok(&["export", "mnt/set", "--pieces", "pieces", "--piece-size", "4MiB"]);
    let names = fs::read_dir(world.path("pieces")).unwrap().map(|entry| entry.unwrap().path());
    let pieces: Vec<_> = names.filter(|path| path.extension().unwrap() == "car").collect();
    assert!(pieces.len() > 2);

    for (n, piece) in pieces.iter().enumerate() {
        fs::rename(piece, world.path("aside")).unwrap();
        let to = format!("out-{n}");
        world.cairn(&["car", "extract", "pieces", "--to", &to]).fails(6, &["damage"]);
        fs::rename(world.path("aside"), piece).unwrap();

        let tree = snapshot(&world.path(&to));
        let files = tree.values().filter(|entry| entry.kind == "file");
        let mut contents: Vec<_> = files.map(|entry| &entry.content).collect();
        let count = contents.len();
        contents.sort();
        contents.dedup();
        assert!(
            (FILES / 2..FILES).contains(&count) && contents.len() == count,
            "{:?}",
            tree.keys()
        );
    }
}

#[test]
fn output_is_no_part_of_the_tree_that_it_describes() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2,max=2");
    let mount = volume.mount();
    export_set(&world, &mount);

    world.cairn_ok(&["export", "mnt/set", "--metadata", "-o", "mnt/set/self.car"]);
    let listing = |name| world.cairn_ok(&["car", "ls", "--paths", name]);
    assert_eq!(listing("mnt/set/self.car"), listing("set.car"));

    world.cairn_ok(&["inventory", "mnt/set", "-o", "mnt/set/files.csv"]);
    assert!(!fs::read_to_string(mount.path("set/files.csv")).unwrap().contains("files.csv"));
}
