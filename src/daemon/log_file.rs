//! `daemon.log`, which a daemon in the background has as its standard error.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairnfs_base::runtime::Worker;
use cairnfs_volume::Volume;
use rustix::stdio::{dup2_stderr, stderr};

/// A log above this size is rotated: it is renamed to `daemon.log.1`, replacing the previous one.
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
    if !is_standard_error(&path) {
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

/// Returns whether the standard error of this process is the file at `path`.
fn is_standard_error(path: &Path) -> bool {
    let Ok(file) = rustix::fs::stat(path) else { return false };
    let Ok(stream) = rustix::fs::fstat(stderr()) else { return false };
    file.st_dev == stream.st_dev && file.st_ino == stream.st_ino
}

fn rotate_if_large(path: &Path) -> io::Result<()> {
    if rustix::fs::fstat(stderr())?.st_size.unsigned_abs() > MAX_BYTES {
        dup2_stderr(open(path)?)?;
    }
    Ok(())
}
