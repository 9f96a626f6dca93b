//! Checks that a filesystem can hold the folder of a mounted volume, by running each required
//! system call in a temporary directory.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixListener;
use std::path::Path;

use rustix::fs::FlockOperation;

use crate::types::error::{Error, Result, failed};

/// Starts the name of the temporary directory, which a power cut can leave behind.
pub(super) const SCRATCH_PREFIX: &str = ".cairn-check-";

/// Builds the error for a volume folder whose filesystem lacks `feature`.
pub(crate) fn unsupported(volume: &Path, feature: &str, error: impl std::fmt::Display) -> Error {
    failed(format!(
        "cannot use {} as a volume folder: its filesystem does not support {feature}: {error}\n\
         hint: keep the volume folder on a local Linux filesystem such as ext4, XFS or btrfs, and \
         use this disk as a backend (--backend DIR)",
        volume.display()
    ))
}

/// Fails if the filesystem of `volume` lacks a required feature. The folder need not exist yet.
///
/// A full or unwritable disk passes: it does not indicate a missing feature, and the caller reports
/// it more precisely.
pub(crate) fn check_folder(volume: &Path) -> Result<()> {
    let existing = volume.ancestors().find(|path| path.is_dir()).unwrap_or(volume);
    let Ok(scratch) = tempfile::Builder::new().prefix(SCRATCH_PREFIX).tempdir_in(existing) else {
        return Ok(());
    };
    let is_full = |error: &io::Error| {
        matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
    };
    match try_calls(scratch.path()) {
        Err((feature, error)) if !is_full(&error) => Err(unsupported(volume, feature, error)),
        _ => Ok(()),
    }
}

/// Exercises each required feature in `scratch`. The error names the first one that failed.
fn try_calls(scratch: &Path) -> Result<(), (&'static str, io::Error)> {
    let of = |feature| move |error| (feature, error);
    let (first, second) = (scratch.join("first"), scratch.join("second"));
    let dir = File::open(scratch).map_err(of("opening directories"))?;
    // Bind through `/proc`, as the control socket does: many paths exceed the socket address limit.
    let socket = format!("/proc/self/fd/{}/socket", dir.as_raw_fd());
    UnixListener::bind(socket).map_err(of("Unix sockets"))?;
    let file = File::create_new(&first).map_err(of("creating files"))?;
    rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)
        .map_err(|errno| ("file locks", errno.into()))?;
    file.set_len(2).and_then(|()| file.write_all_at(b"x", 1)).map_err(of("random writes"))?;
    file.sync_all().map_err(of("fsync"))?;
    File::create_new(&second).map_err(of("creating files"))?;
    fs::rename(&first, &second).map_err(of("replacing files by rename"))?;
    dir.sync_all().map_err(of("fsync of directories"))
}
