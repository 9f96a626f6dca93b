//! Finds out whether a filesystem can hold a mounted volume's folder, by trying each call that the
//! daemon needs in a temporary directory.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixListener;
use std::path::Path;

use rustix::fs::FlockOperation;

use crate::protocol::failure::{ErrorCode, Failure};

/// The error for a volume folder whose filesystem lacks `feature`.
pub(crate) fn unsupported(volume: &Path, feature: &str, error: impl std::fmt::Display) -> Failure {
    let text = format!(
        "cannot use {} as a volume folder: its filesystem does not support {feature}: {error}\n\
         hint: keep the volume folder on a local Linux filesystem such as ext4, XFS or btrfs, and \
         use this disk as a backend (--backend DIR)",
        volume.display()
    );
    Failure::new(ErrorCode::Failed, text)
}

/// Fails if the filesystem of `volume` lacks a call. The folder need not exist yet.
///
/// A full or unwritable disk passes: that is no missing feature, and the caller reports it better.
pub(crate) fn check_folder(volume: &Path) -> Result<(), Failure> {
    let existing = volume.ancestors().find(|path| path.is_dir()).unwrap_or(volume);
    let Ok(scratch) = tempfile::Builder::new().prefix(".cairn-check-").tempdir_in(existing) else {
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

/// The error names the feature that failed.
fn try_calls(scratch: &Path) -> Result<(), (&'static str, io::Error)> {
    let of = |feature| move |error| (feature, error);
    let (first, second) = (scratch.join("first"), scratch.join("second"));
    let dir = File::open(scratch).map_err(of("opening directories"))?;
    // As for the control socket: a socket address is too short for many paths.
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
