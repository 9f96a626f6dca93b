//! `daemon.log`, which a daemon in the background has as its standard error.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::stdio::{dup2_stderr, stderr};

use crate::runtime::Worker;
use crate::volume::Volume;

/// A larger log replaces `daemon.log.1`.
const MAX_BYTES: u64 = 16 << 20;
const CHECK_INTERVAL: Duration = Duration::from_secs(20);

pub(crate) fn path_in(volume_dir: &Path) -> PathBuf {
    volume_dir.join("daemon.log")
}

/// Opens the log for appending, after rotating it if it is large.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    if fs::metadata(path).is_ok_and(|meta| meta.len() > MAX_BYTES) {
        fs::rename(path, path.with_extension("log.1"))?;
    }
    File::options().create(true).append(true).custom_flags(libc::O_NOFOLLOW).open(path)
}

/// Rotates the log while the volume is open, unless standard error goes elsewhere.
pub(super) fn start_rotation(volume: &Volume) -> io::Result<()> {
    let path = path_in(&volume.dir);
    let identity = |stat: rustix::fs::Stat| (stat.st_dev, stat.st_ino);
    let log = rustix::fs::stat(&path).map(identity);
    if log.is_err() || log != rustix::fs::fstat(stderr()).map(identity) {
        return Ok(());
    }

    let shutdown = volume.shutdown.clone();
    Worker::new("cairn-log").run(move || {
        while !shutdown.wait(CHECK_INTERVAL) {
            if let Err(error) = rotate_if_large(&path) {
                tracing::warn!(%error, log = %path.display(), "cannot rotate the log");
            }
        }
    })
}

fn rotate_if_large(path: &Path) -> io::Result<()> {
    if rustix::fs::fstat(stderr())?.st_size.unsigned_abs() > MAX_BYTES {
        dup2_stderr(open(path)?)?;
    }
    Ok(())
}
