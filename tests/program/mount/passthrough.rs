//! Tests of `-o passthrough=unverified`, with which the kernel reads large immutable files
//! directly.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use crate::posix::kernel::counted;
use crate::support::{Mount, Random, Volume, World, cannot_run, detach, run, wait_until};

const OPTION: &str = "passthrough=unverified";
const LEAF: usize = 1 << 20;

/// A mount with the file `large` and a snapshot of it.
struct SnapshotFixture<'w> {
    mount: Mount<'w>,
    volume: Volume<'w>,
    bytes: Vec<u8>,
    frozen: PathBuf,
}

impl SnapshotFixture<'_> {
    fn read_requests(&self) -> u64 {
        counted(&self.volume).get("read").copied().unwrap_or(0)
    }

    fn segment(&self) -> PathBuf {
        let below = |dir: PathBuf| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        below(self.volume.dir.join("store/segments")).flat_map(below).next().unwrap()
    }

    #[track_caller]
    fn assert_read_by_requests(&self) {
        assert!(fs::read(&self.frozen).unwrap() == self.bytes);
        assert!(self.read_requests() > 0);
        let mark = rustix::fs::getxattr(self.segment(), "user.cairn.lent.1", &mut [0; 64]);
        assert!(mark.is_err(), "an unused segment should not be protected from GC");
    }

    fn change(&self) -> File {
        File::options().write(true).open(self.mount.path("large")).unwrap()
    }

    fn snapshot(&self, name: &str) -> PathBuf {
        self.mount.world.cairn(&["snapshot", "create", name, "--path", &self.mount.text("")]).ok();
        self.mount.path(&format!(".snapshots/{name}/large"))
    }
}

fn with_passthrough(body: impl FnOnce(SnapshotFixture<'_>)) {
    let world = World::mountable();
    if !rustix::process::geteuid().is_root() {
        cannot_run("passthrough needs root");
    }

    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount_with(&["-o", OPTION]);
    if fs::read_to_string(volume.dir.join("daemon.log"))
        .unwrap()
        .contains("passthrough is unavailable")
    {
        cannot_run("this kernel has no passthrough");
    }

    let bytes = Random::new(30).bytes(4 * LEAF + 77);
    // Use cp to get a single commit: another test's child would inherit our descriptor and commit
    // on close.
    fs::write(world.path("large"), &bytes).unwrap();
    assert!(world.command("cp").arg("large").arg(&mount.at).status().unwrap().success());

    let mut kept = SnapshotFixture { mount, volume, bytes, frozen: PathBuf::new() };
    kept.frozen = kept.snapshot("first");
    body(kept);
}

#[test]
fn large_read_only_files_use_passthrough() {
    with_passthrough(|mut kept| {
        // Race opens and releases of the same inode.
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| (0..200).for_each(|_| drop(File::open(&kept.frozen).unwrap())));
            }
            assert!(fs::read(&kept.frozen).unwrap() == kept.bytes);
        });
        assert_eq!(kept.read_requests(), 0);

        kept.mount.umount().ok();
        kept.mount = kept.volume.mount_with(&["-o", "ro", "-o", OPTION]);
        assert!(fs::read(kept.mount.path("large")).unwrap() == kept.bytes);
        assert_eq!(kept.read_requests(), 0);
    });
}

#[test]
fn passthrough_allows_writers_and_shows_changes() {
    with_passthrough(|kept| {
        let mut reader = File::open(kept.mount.path("large")).unwrap();
        let mut bytes = kept.bytes.clone();
        bytes[LEAF..][..3].copy_from_slice(b"new");
        kept.change().write_all_at(b"new", LEAF as u64).unwrap();
        let mut seen = Vec::new();
        reader.read_to_end(&mut seen).unwrap();
        assert!(seen == bytes);
        assert!(fs::read(kept.snapshot("changed")).unwrap() == bytes);
        assert!(fs::read(&kept.frozen).unwrap() == kept.bytes);
    });
}

#[test]
fn mapping_survives_daemon_snapshot_and_leaf_removal() {
    const MAP: &str = "import mmap, sys
mapped = mmap.mmap((file := open(sys.argv[1])).fileno(), 0, prot=mmap.PROT_READ)
print(flush=True); sys.stdin.read(); sys.stdout.buffer.write(mapped)";

    with_passthrough(|mut kept| {
        let world = kept.mount.world;
        let mut command = world.command("python3");
        command.args(["-c", MAP]).arg(&kept.frozen).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut program = command.spawn().unwrap();
        let mut output = BufReader::new(program.stdout.take().unwrap());
        output.read_line(&mut String::new()).unwrap();

        kept.mount.kill();
        kept.mount = kept.volume.mount();
        // One leaf keeps the segment alive, and GC would punch out the others.
        kept.change().set_len(LEAF as u64).unwrap();
        world.cairn(&["snapshot", "rm", "first", &kept.mount.text("")]).ok();
        kept.mount.umount().ok();
        kept.volume.cairn(&["gc", "--run", "--no-grace"]).ok();

        drop(program.stdin.take());
        let mut seen = Vec::new();
        output.read_to_end(&mut seen).unwrap();
        assert!(program.wait().unwrap().success() && seen == kept.bytes);
    });
}

#[test]
fn passthrough_serves_corruption_until_verified() {
    with_passthrough(|kept| {
        File::options().write(true).open(kept.segment()).unwrap().write_all_at(b"rot", 0).unwrap();
        assert_eq!(&fs::read(&kept.frozen).unwrap()[..3], b"rot");

        kept.mount.world.cairn(&["pin", "verify", &kept.mount.text("large"), "--wait"]).ok();
        wait_until("reads return the repaired data", || {
            fs::read(&kept.frozen).unwrap() == kept.bytes
        });
        assert!(kept.read_requests() > 0);
    });
}

/// A mountpoint that is detached on drop.
struct DetachOnDrop(PathBuf);

impl Drop for DetachOnDrop {
    fn drop(&mut self) {
        detach(&self.0);
    }
}

#[test]
fn unsupported_disk_falls_back_and_warns_once() {
    // The kernel rejects backing files on overlayfs, and ramfs has no extended attributes.
    for disk in [
        "mkdir up work && mount -t overlay -o lowerdir=old,upperdir=up,workdir=work none $0",
        "mount -t ramfs none $0 && cp -r old/. $0",
    ] {
        with_passthrough(|mut kept| {
            kept.mount.umount().ok();
            let segments = DetachOnDrop(kept.volume.dir.join("store/segments"));
            let mut command = kept.volume.world.command("sh");
            command.args(["-c", &format!("cp -r $0 old && {disk}")]).arg(&segments.0);
            run(command, Duration::from_mins(1)).ok();
            kept.mount = kept.volume.mount_with(&["-o", "ro", "-o", OPTION]);
            kept.assert_read_by_requests();
            assert!(fs::read(kept.mount.path("large")).unwrap() == kept.bytes);

            let log = fs::read_to_string(kept.volume.dir.join("daemon.log")).unwrap();
            assert_eq!(
                log.matches("reading a file without passthrough").count(),
                1,
                "{disk}: {log}"
            );
        });
    }
}

#[test]
fn cache_role_disables_passthrough() {
    with_passthrough(|mut kept| {
        kept.mount.umount().ok();
        let path = kept.volume.dir.join("cairn.toml");
        let settings = fs::read_to_string(&path).unwrap();
        fs::write(path, settings.replace("role = \"replica\"", "role = \"cache\"")).unwrap();
        kept.mount = kept.volume.mount_with(&["-o", "min=1,target=1", "-o", OPTION]);
        kept.assert_read_by_requests();
    });
}

#[test]
fn passthrough_requires_explicit_opt_in() {
    let refused = World::new().cairn(&["mount", "anywhere", "-o", "passthrough"]);
    assert!(refused.code == 2 && refused.stderr.contains(OPTION), "{refused:?}");
}
