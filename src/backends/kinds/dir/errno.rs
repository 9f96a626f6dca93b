//! Maps errno values to backend errors.
//!
//! The error kind tells callers how to react, and the message tells the operator what to check. A
//! failed read needs more than its errno, because one bad sector and a dead disk both yield `EIO`.

use std::path::Path;

use rustix::io::Errno;

use crate::error::{BackendError, ErrorKind};

/// Converts an errno to a backend error with a hint for the operator.
///
/// `NOENT` is taken to mean that the backend itself is missing. Callers must handle a missing block
/// or name before calling this.
pub(super) fn explain(path: &Path, action: &str, errno: Errno) -> BackendError {
    let (kind, hint) = match errno {
        Errno::ACCESS | Errno::PERM => {
            (ErrorKind::Denied, "check the owner and the mode of the directory")
        }
        Errno::ROFS => (ErrorKind::ReadOnly, "its filesystem is mounted read-only"),
        Errno::NOSPC | Errno::DQUOT => (ErrorKind::Full, "free space there, or add a backend"),
        Errno::NOENT
        | Errno::NOTDIR
        | Errno::STALE
        | Errno::NODEV
        | Errno::NXIO
        | Errno::NOTCONN
        | Errno::HOSTDOWN
        | Errno::HOSTUNREACH => {
            (ErrorKind::Unavailable, "the directory is gone: is the disk mounted?")
        }
        Errno::TIMEDOUT => (ErrorKind::Timeout, "the filesystem timed out"),
        Errno::ISDIR | Errno::NAMETOOLONG | Errno::LOOP | Errno::INVAL => {
            (ErrorKind::Invalid, "the name is already in use")
        }
        Errno::MFILE | Errno::NFILE => {
            (ErrorKind::Other, "too many files are open: raise the limit (`ulimit -n`)")
        }
        Errno::OPNOTSUPP | Errno::NOSYS => {
            (ErrorKind::Other, "its filesystem does not support this call")
        }
        Errno::IO => (ErrorKind::Other, "the disk failed: check the kernel log (`dmesg`)"),
        _ => (ErrorKind::Other, "check the disk and the kernel log (`dmesg`)"),
    };
    let message = format!("cannot {action} {}: {errno}; {hint}", path.display());
    BackendError::new(kind, message).caused_by(errno)
}

/// Returns the errno of an I/O error, or `EIO` if it has none (such as a short write).
pub(super) fn errno_of(error: &std::io::Error) -> Errno {
    error.raw_os_error().map_or(Errno::IO, Errno::from_raw_os_error)
}

/// Classifies a failed block read as either a corrupt replica or a failed backend.
///
/// A bad sector yields `EIO`; ext4 and XFS report damaged metadata as `EBADMSG` or `EUCLEAN`. For
/// these errors, `probe` tests the backend with a small write or read. If the disk responds, the
/// replica is `Corrupt`; otherwise the probe's error is returned.
pub(super) fn classify_read_error(
    error: BackendError,
    probe: impl FnOnce() -> Result<(), BackendError>,
) -> BackendError {
    if !matches!(error.source_as(), Some(&(Errno::IO | Errno::BADMSG | Errno::UCLEAN))) {
        return error;
    }

    if let Err(probe_error) = probe() {
        // A backend that only rejects writes is still readable, so it does not count as failed.
        let only_rejects_writes =
            matches!(probe_error.kind, ErrorKind::Full | ErrorKind::ReadOnly | ErrorKind::Denied);
        if !only_rejects_writes {
            return probe_error;
        }
    }
    BackendError { kind: ErrorKind::Corrupt, ..error }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_error_is_corruption_unless_disk_failed() {
        let path = Path::new("/disk");
        for errno in [Errno::IO, Errno::BADMSG, Errno::UCLEAN] {
            let read = || explain(path, "read a block in", errno);
            assert_eq!(classify_read_error(read(), || Ok(())).kind, ErrorKind::Corrupt);
            let full = || Err(explain(path, "write in", Errno::NOSPC));
            assert_eq!(classify_read_error(read(), full).kind, ErrorKind::Corrupt);
            let read_only = || Err(explain(path, "write in", Errno::ROFS));
            assert_eq!(classify_read_error(read(), read_only).kind, ErrorKind::Corrupt);
            let disk_error =
                classify_read_error(read(), || Err(explain(path, "write in", Errno::IO)));
            assert_eq!(disk_error.kind, ErrorKind::Other);
            assert!(disk_error.message.contains("write in"), "{disk_error}");
        }

        let other = classify_read_error(explain(path, "read a block in", Errno::MFILE), || Ok(()));
        assert_eq!(other.kind, ErrorKind::Other);
    }
}
