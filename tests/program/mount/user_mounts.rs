//! Mounts that an ordinary user makes through `fusermount3`.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::fs::FlockOperation;

use crate::support::{World, cannot_run, detach, run, wait_until};

const USER: u32 = 65534;

/// Detaches the mount on drop, which stops its daemon.
struct Detached<'a>(&'a std::path::Path);

impl Drop for Detached<'_> {
    fn drop(&mut self) {
        detach(self.0);
    }
}

#[test]
fn an_exiting_daemon_leaves_the_next_mount_alone() {
    let world = World::mountable();
    let is_open = fs::metadata("/dev/fuse").unwrap().permissions().mode() & 0o006 == 0o006;
    if !rustix::process::geteuid().is_root() || !is_open {
        cannot_run("needs root, and /dev/fuse open to ordinary users");
    }

    let home = world.path("");
    let at = world.make_dir("mnt");

    // The build directory may be closed to other users.
    fs::copy(env!("CARGO_BIN_EXE_cairn"), world.path("cairn")).unwrap();
    [&home, &at].into_iter().for_each(|path| chown(path, Some(USER), Some(USER)).unwrap());
    let as_user = |script: &str| -> Command {
        let mut command = world.command("setpriv");
        command.args([format!("--reuid={USER}"), format!("--regid={USER}")]);
        command.args(["--clear-groups", "sh", "-c", script]).current_dir(&home);
        command
    };
    let sh = |script: &str| run(as_user(script), Duration::from_mins(1)).ok().stdout;

    // Another test may have forked while the copy was open for writing.
    wait_until("the copied binary runs", || {
        as_user("./cairn --version").output().unwrap().status.success()
    });

    let _unmount = Detached(&at);

    // A comma in the volume's path must not be taken for the next mount option.
    sh("./cairn mount mnt --volume first,volume");
    let mut holder = as_user("cd mnt && touch ../held && read line");
    let mut holder = holder.stdin(Stdio::piped()).spawn().unwrap();
    wait_until("a shell holds the mount", || world.path("held").exists());
    sh("fusermount3 -uz mnt && ./cairn mount mnt --volume second");
    drop(holder.stdin.take());
    holder.wait().unwrap();
    let lock = fs::File::open(world.path("first,volume/lock")).unwrap();
    wait_until("the first daemon has exited", || {
        rustix::fs::flock(&lock, FlockOperation::NonBlockingLockShared).is_ok()
    });

    sh("echo kept >mnt/file && ./cairn umount mnt");
    assert_eq!(
        fs::read_dir(&at).unwrap().count(),
        0,
        "nothing should be written beneath the mountpoint"
    );
    let script = "./cairn mount -q mnt --volume second && cat mnt/file && ./cairn umount mnt";
    assert!(sh(script).contains("kept\n"));
}
