//! Checks that a filesystem can hold the folder of a mounted volume, by running each required
//! system call in a temporary directory.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::Path;

use cairnfs_base::runtime::Directory;
use cairnfs_base::types::error::{Error, Result, failed};
use rustix::fs::FlockOperation;

/// The prefix of the temporary directory's name. A power cut can leave that directory behind.
pub(super) const SCRATCH_PREFIX: &str = ".cairn-check-";

/// Builds the error for a volume folder whose filesystem lacks `feature`.
pub(crate) fn unsupported(volume: &Path, feature: &str, error: impl std::fmt::Display) -> Error {
    failed(format!(
        "cannot use {} as a volume folder: its filesystem does not support {feature}: {error}",
        volume.display()
    ))
    .with_hint(
        "keep the volume folder on a local Linux filesystem such as ext4, XFS or btrfs, and use \
         this disk as a backend (--backend DIR)",
    )
}

/// Fails if the filesystem of `volume` lacks a required feature. The folder need not exist yet.
///
/// A full or unwritable disk passes: it does not indicate a missing feature, and the caller reports
/// it more precisely.
pub fn check_folder(volume: &Path) -> Result<()> {
    let existing = volume.ancestors().find(|path| path.is_dir()).unwrap_or(volume);

    // Another user may own `existing`, and must not be able to redirect the calls by renaming
    // directories. All paths below therefore lead through open descriptors.
    let Ok(parent) = Directory::open(existing) else { return Ok(()) };
    let mut builder = tempfile::Builder::new();
    builder.prefix(SCRATCH_PREFIX).permissions(fs::Permissions::from_mode(0o700));
    let Ok(temporary) = builder.tempdir_in(parent.itself()) else { return Ok(()) };
    let Ok(scratch) = parent.private(temporary.path().file_name().unwrap_or_default()) else {
        return Ok(());
    };

    let is_full = |error: &io::Error| {
        matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
    };
    match probe_features(&scratch.itself()) {
        Err(FailedFeature { feature, error }) if !is_full(&error) => {
            Err(unsupported(volume, feature, error))
        }
        _ => Ok(()),
    }
}

/// A required feature whose system call has failed.
struct FailedFeature {
    feature: &'static str,
    error: io::Error,
}

/// Exercises each required feature in `scratch`, whose path must fit a socket address. The error
/// names the first one that failed.
fn probe_features(scratch: &Path) -> Result<(), FailedFeature> {
    let lacks = |feature| move |error| FailedFeature { feature, error };
    let first = scratch.join("first");
    let second = scratch.join("second");
    let dir = File::open(scratch).map_err(lacks("opening directories"))?;
    UnixListener::bind(scratch.join("socket")).map_err(lacks("Unix sockets"))?;

    let file = File::create_new(&first).map_err(lacks("creating files"))?;
    rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)
        .map_err(io::Error::from)
        .map_err(lacks("file locks"))?;
    file.set_len(2).and_then(|()| file.write_all_at(b"x", 1)).map_err(lacks("random writes"))?;
    file.sync_all().map_err(lacks("fsync"))?;
    File::create_new(&second).map_err(lacks("creating files"))?;
    fs::rename(&first, &second).map_err(lacks("replacing files by rename"))?;
    dir.sync_all().map_err(lacks("fsync of directories"))
}

/// The number of free inodes below which a large write or a checkpoint can fail.
const MIN_FREE_INODES: u64 = 32;

/// Describes the shortage, if the disk of a volume has run out of inodes.
pub fn inode_shortage(dir: &Path) -> Option<String> {
    let free = cairnfs_base::runtime::free_inodes(dir).filter(|free| *free < MIN_FREE_INODES)?;
    Some(format!("the volume's disk has too few free inodes ({free}), so writes can fail"))
}
