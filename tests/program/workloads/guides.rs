//! Follows the guides whose commands are marked as tested, from a plain folder to its recovery.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::{
    Entry, PATIENCE, Random, Receiver, S3Server, Sshd, World, detach, difference, run, snapshot,
    wait_until,
};

pub(super) const SERVER_GUIDE: &str = include_str!("../../../src/docs/guide/server.md");
pub(super) const SERVER_BUCKET: &str =
    "s3://my-bucket/data?region=eu-central-1&auth=file:/etc/cairn/s3.keys";

/// Returns the `tested` blocks of a page, with the test's addresses in the place of the examples.
pub(super) fn tested_blocks(
    world: &World,
    page: &str,
    addresses: &[(&str, String)],
) -> VecDeque<String> {
    let mut page = page.replace("cairn adopt ", "cairn adopt --yes ");
    // All of a test's directories are on one disk, so each needs a named failure domain.
    for disk in ["usb", "disk-b", "disk-c", "disk-d"] {
        world.make_dir(&format!("mnt/{disk}"));
        page = page.replace(&format!("?id={disk}"), &format!("?domain={disk}&id={disk}"));
    }

    for top in ["mnt", "srv"] {
        page = page.replace(&format!("/{top}/"), &format!("\0{top}/"));
    }

    page = page.replace(" /etc/cairn/", " \0etc/cairn/").replace('\0', &world.text(""));
    for (example, actual) in addresses {
        page = page.replace(example, actual);
    }

    let blocks: VecDeque<String> = page
        .split("<!-- tested -->\n```sh\n")
        .skip(1)
        .map(|rest| rest.split_once("```").unwrap().0.to_owned())
        .collect();
    for line in blocks.iter().flat_map(|block| block.lines()) {
        let is_local = line.contains("127.0.0.1") || line.contains("file://");
        assert!(!line.contains("://") || is_local, "not replaced: {line}");
    }
    blocks
}

/// The `tested` blocks of a guide that have yet to run, and the folder that they protect.
struct Guide<'w> {
    world: &'w World,
    blocks: VecDeque<String>,
    folder: &'static str,
}

impl<'w> Guide<'w> {
    /// Fills `folder` with files.
    fn new(
        world: &'w World,
        page: &str,
        folder: &'static str,
        addresses: &[(&str, String)],
    ) -> Self {
        world.make_sample_tree(&world.path(folder).join("holiday"));
        Self { world, blocks: tested_blocks(world, page, addresses), folder }
    }

    fn path(&self) -> PathBuf {
        self.world.path(self.folder)
    }

    /// Runs the next block, which must contain `expected`.
    #[track_caller]
    fn step(&mut self, expected: &str) {
        self.run_step(expected, r#"bash -euxc "$BLOCK""#);
    }

    /// Like [`Self::step`], at a terminal. It says yes to the first `agreed` questions, and then no:
    /// on a machine with systemd, the next one would install a unit.
    #[track_caller]
    fn step_at_terminal(&mut self, expected: &str, agreed: usize) {
        let answers = r"y\n".repeat(agreed) + &r"n\n".repeat(4);
        self.run_step(
            expected,
            &format!(r#"printf '{answers}' | script -qec 'bash -euxc "$BLOCK"' /dev/null"#),
        );
    }

    #[track_caller]
    fn run_step(&mut self, expected: &str, runner: &str) {
        let block = self.blocks.pop_front().unwrap();
        assert!(block.contains(expected), "{block}");

        let bin = Path::new(env!("CARGO_BIN_EXE_cairn")).parent().unwrap();
        let mut command = self.world.command("bash");
        command
            .args(["-c", runner])
            .env("BLOCK", block)
            .env("SHELL", "/bin/sh")
            .env("PATH", format!("{}:{}", bin.display(), std::env::var("PATH").unwrap()))
            .env("CAIRN_PASSPHRASE", "what the reader would type")
            .env_remove("XDG_STATE_HOME");
        run(command, PATIENCE * 3).ok();
    }

    /// Does what the offer does that [`Self::step_at_terminal`] has declined, though the guide says
    /// to accept it.
    #[track_caller]
    fn enable_schedules(&self) {
        self.world.cairn_ok(&["config", "confirm", self.folder]);
    }

    #[track_caller]
    fn wait_for_ok(&self) {
        wait_until("the state is ok", || {
            self.world.cairn(&["sync", self.folder]).code == 0
                && self.world.cairn(&["status", self.folder, "--check"]).code == 0
        });
    }

    /// Kills the daemon, and deletes the mountpoint and all local state.
    fn lose_machine(&self) {
        let arguments = ["--only-values", "-n", "user.cairn.volume", self.folder];
        let volume = PathBuf::from(self.world.run_ok("getfattr", &arguments).trim());
        let lock = fs::File::open(volume.join("lock")).unwrap();
        let holder = std::io::read_to_string(&lock).unwrap();
        let pid = holder.split_whitespace().next().unwrap().parse().unwrap();
        kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
        wait_until("the daemon is gone", || {
            flock(&lock, FlockOperation::NonBlockingLockShared).is_ok()
        });
        detach(&self.path());
        fs::remove_dir(self.path()).unwrap();
        fs::remove_dir_all(volume).unwrap();
        self.world.run_ok("rm", &["-rf", ".local"]);
    }

    fn files(&self) -> BTreeMap<PathBuf, Entry> {
        snapshot(&self.path().join("holiday"))
    }

    #[track_caller]
    fn assert_files(&self, expected: &BTreeMap<PathBuf, Entry>) {
        assert_eq!(difference(expected, &self.files()), Vec::<String>::new());
    }

    fn finish(self) {
        assert!(self.blocks.is_empty(), "not run: {:?}", self.blocks);
        self.wait_for_ok();
        self.world.cairn_ok(&["umount", self.folder]);
    }
}

impl Drop for Guide<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.world.cairn(&["status", self.folder, "--verbose"]).stdout);
        }
        detach(&self.path());
    }
}

#[test]
fn laptop_guide_ends_in_a_recovery() {
    let world = World::mountable();
    let page = include_str!("../../../src/docs/guide/laptop.md");
    let mut guide = Guide::new(&world, page, "Pictures", &[]);
    let files = guide.files();
    guide.step("cairn adopt");
    fs::remove_dir_all(guide.path().join("holiday")).unwrap();
    guide.step("cairn restore");
    guide.assert_files(&files);
    guide.step("cairn backend eject");

    guide.lose_machine();
    guide.step_at_terminal("cairn recover", 2);
    guide.assert_files(&files);
    guide.enable_schedules();
    guide.finish();
}

#[test]
fn server_guide_ends_in_a_recovery() {
    let world = World::mountable();
    let server = S3Server::start(&world);
    let monitor = Receiver::start();
    let addresses = [
        (SERVER_BUCKET, server.url("data", "")),
        ("https://hc-ping.com/UUID", monitor.url.clone()),
        ("https://ntfy.example.org/cairn", monitor.url.clone()),
    ];
    let mut guide = Guide::new(&world, SERVER_GUIDE, "srv/data", &addresses);
    fs::write(world.make_dir("etc/cairn").join("backup.passphrase"), "seven herons").unwrap();
    let files = guide.files();
    guide.step("cairn adopt");
    guide.step("cairn schedule add");
    guide.step("cairn hooks add");
    fs::write(guide.path().join("later"), "later").unwrap();
    guide.wait_for_ok();

    guide.lose_machine();
    guide.step_at_terminal("cairn recover", 1);
    guide.assert_files(&files);
    assert_eq!(fs::read(guide.path().join("later")).unwrap(), b"later");
    guide.finish();
}

#[test]
fn nas_guide_ends_in_a_recovery() {
    let world = World::mountable();
    let server = Sshd::start(&world);
    let page = include_str!("../../../src/docs/guide/nas.md");
    let offsite = format!("{}&domain=offsite&", server.url("offsite"));
    let mut guide =
        Guide::new(&world, page, "srv/share", &[("sftp://me@offsite/~/share?", offsite)]);
    let files = guide.files();
    guide.step("cairn adopt");
    guide.step("cairn backend replace");
    guide.wait_for_ok();

    guide.lose_machine();
    world.run_ok("rm", &["-r", "mnt/disk-b", "mnt/disk-c"]);
    guide.step("cairn recover");
    guide.assert_files(&files);
    guide.step("cairn backend add");
    guide.finish();
}

#[test]
fn large_library_guide_exceeds_its_cache_and_ends_in_a_recovery() {
    let world = World::mountable();
    let page = include_str!("../../../src/docs/guide/large-library.md");
    let blocks = tested_blocks(&world, page, &[("100GiB", "16MiB".to_owned())]);
    let mut guide = Guide { world: &world, blocks, folder: "Library" };
    let photos = world.make_dir("mnt/usb/library/holiday");
    fs::write(photos.join("beach"), "sand").unwrap();
    for seed in 0..5 {
        let film = world.path(&format!("mnt/usb/library/film-{seed}"));
        fs::write(film, Random::new(seed).bytes(8 << 20)).unwrap();
    }

    guide.step("cairn adopt");
    guide.step("rsync");
    guide.step("cairn cache keep");
    wait_until("the cache is within its size", || {
        let status = world.cairn(&["--json", "status", "Library"]).ok().json();
        status["backends"][0]["used_bytes"].as_u64().unwrap() < 32 << 20
    });
    guide.wait_for_ok();

    guide.lose_machine();
    guide.step_at_terminal("cairn recover", 1);
    world.run_ok("diff", &["-r", "mnt/usb/library", "Library"]);
    guide.enable_schedules();
    guide.finish();
}

#[test]
fn moving_in_guide_copies_from_restic_and_rclone() {
    let world = World::mountable();
    world.make_dir("mnt/usb");
    fs::write(world.path("password"), "seven herons").unwrap();
    let restic = "restic --password-file password";
    let shell = |script: &str| world.run_ok("sh", &["-ec", script]);
    let back_up = |text: &str| {
        fs::write(world.make_dir("notes").join("plan"), text).unwrap();
        shell(&format!("{restic} -r mnt/usb/restic backup notes"));
    };
    shell(&format!("{restic} -r mnt/usb/restic init"));
    back_up("earlier");
    let earlier = shell("ls mnt/usb/restic/snapshots").trim().to_owned();
    back_up("later");
    fs::write(world.make_dir("remote").join("beach"), "sand").unwrap();

    let page = include_str!("../../../src/docs/guide/moving-in.md");
    let addresses = [
        ("restic -r", format!("{restic} -r")),
        ("1a2b3c4d", earlier),
        ("dropbox:photos", world.text("remote")),
    ];
    let blocks = tested_blocks(&world, page, &addresses);
    let mut guide = Guide { world: &world, blocks, folder: "Archive" };
    for command in ["cairn adopt", "restore latest", "rclone copy", "cairn pin verify"] {
        guide.step(command);
    }

    for (path, text) in
        [("latest/notes/plan", "later"), ("2025/notes/plan", "earlier"), ("photos/beach", "sand")]
    {
        assert_eq!(fs::read_to_string(guide.path().join(path)).unwrap(), text);
    }
    guide.finish();
}
