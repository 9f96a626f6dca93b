//! Finds out whether this process may mount on a directory, by mounting an empty filesystem there.

use std::io;
use std::path::Path;

use fuser::{Config, Filesystem, MountOption};
use rustix::mount::UnmountFlags;

use super::root_mount;
use super::session::MountOptions;

struct EmptyFs;

impl Filesystem for EmptyFs {}

/// Mounts on an empty directory, and unmounts. A container or a security module can refuse that
/// even where `/dev/fuse` opens.
pub fn rehearse_mount(directory: &Path) -> io::Result<()> {
    if rustix::process::geteuid().is_root() {
        // Without its device the mount is dead, so no process can wait for it.
        drop(root_mount::mount(directory, &MountOptions::default())?);
        return root_mount::unmount(directory, UnmountFlags::DETACH);
    }

    let mut config = Config::default();
    config.mount_options =
        vec![MountOption::FSName("cairn".into()), MountOption::Subtype("cairn".into())];
    // The end of a session unmounts it.
    fuser::Session::new(EmptyFs, directory, &config).map(drop)
}
