//! Converts the errors of fjall, the embedded key-value store, and of I/O to [`MetadataError`].
//!
//! The conversion separates damaged files, which need a repair, from external causes such as a full
//! disk or a denied permission. After a failed write the engine is *poisoned*: it refuses further
//! writes until it is opened again.

use std::io;
use std::path::Path;

use crate::error::MetadataError;

/// Returns the error for every commit and sync that follows a failed one.
pub(super) fn poisoned_error(reason: &str) -> MetadataError {
    MetadataError::Storage(format!(
        "{reason}; further writes are refused; check the log, free space or repair the disk, then \
         unmount and mount again"
    ))
}

/// Converts an error from an open engine. A full disk has its own variant, since it maps to ENOSPC.
pub(super) fn storage_error(error: &fjall::Error) -> MetadataError {
    if let fjall::Error::Io(io) | fjall::Error::Storage(fjall::LsmError::Io(io)) = error
        && io.kind() == std::io::ErrorKind::StorageFull
    {
        return MetadataError::NoSpace;
    }

    let message = match error {
        fjall::Error::Locked => "the metadata is in use by another process".into(),
        fjall::Error::Poisoned => return poisoned_error("a write or sync failed earlier"),
        fjall::Error::Io(io) => io.to_string(),
        fjall::Error::InvalidVersion(version) => {
            format!("unsupported file format ({version:?}); use a newer cairn")
        }
        fjall::Error::JournalRecovery(reason) => format!("the journal is damaged ({reason})"),
        other => other.to_string(),
    };
    MetadataError::Storage(message)
}

/// Returns whether a read has failed because a table is damaged.
pub(super) fn is_damage(error: &fjall::Error) -> bool {
    match error {
        fjall::Error::Io(io) | fjall::Error::Storage(fjall::LsmError::Io(io)) => {
            io.raw_os_error() == Some(libc::EIO)
                || matches!(io.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData)
        }
        fjall::Error::Storage(_) | fjall::Error::Decompress(_) => true,
        _ => false,
    }
}

/// Converts an error from opening the engine. It counts as corruption unless it has an external
/// cause.
pub(super) fn open_error(error: &fjall::Error) -> MetadataError {
    match error {
        fjall::Error::Locked | fjall::Error::Poisoned | fjall::Error::InvalidVersion(Some(_)) => {
            storage_error(error)
        }
        fjall::Error::Io(io) if !indicates_damaged_files(io) => storage_error(error),
        other => MetadataError::Unopenable(other.to_string()),
    }
}

/// Returns whether an I/O error means that the engine's files are missing, unexpected, truncated
/// or malformed. Other errors, such as a denied permission, say nothing about the files.
fn indicates_damaged_files(error: &io::Error) -> bool {
    use std::io::ErrorKind::{AlreadyExists, InvalidData, NotFound, UnexpectedEof};

    matches!(error.kind(), NotFound | AlreadyExists | UnexpectedEof | InvalidData)
}

/// Converts an I/O error in the same way as [`storage_error`].
pub(super) fn io_error(error: io::Error) -> MetadataError {
    storage_error(&error.into())
}

/// Returns the error for a file whose synced bytes are corrupt from `offset` on.
pub(super) fn damaged(path: &Path, offset: u64) -> MetadataError {
    MetadataError::Unopenable(format!(
        "{} is damaged at byte {offset}: synced data from this offset on differs from what was \
         written",
        path.display()
    ))
}
