//! Converts the arguments of kernel requests into the types of `vfs`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use fuser::{Errno, OpenAccMode, OpenFlags, Owner, RenameFlags};

use crate::metadata::RenameMode;
use crate::types::{InvalidName, Name};
use crate::vfs::OpenOptions;

pub(super) fn name(name: &OsStr) -> Result<Name, Errno> {
    Name::new(name.as_bytes()).map_err(|error| match error {
        InvalidName::TooLong => Errno::ENAMETOOLONG,
        InvalidName::Malformed => Errno::EINVAL,
    })
}

pub(super) fn open_options(flags: OpenFlags) -> OpenOptions {
    OpenOptions {
        write: flags.acc_mode() != OpenAccMode::O_RDONLY,
        truncate: flags.0 & libc::O_TRUNC != 0,
        append: flags.0 & libc::O_APPEND != 0,
        no_access_time: flags.0 & libc::O_NOATIME != 0,
    }
}

/// The options for a file that has just been created, and is empty.
pub(super) fn create_options(flags: i32) -> OpenOptions {
    OpenOptions { truncate: false, ..open_options(OpenFlags(flags)) }
}

/// Converts the flags of `renameat2`. `owner` is the owner of the whiteout, if one is requested.
pub(super) fn rename_mode(flags: RenameFlags, owner: Option<Owner>) -> Result<RenameMode, Errno> {
    match (flags, owner) {
        _ if flags.is_empty() => Ok(RenameMode::Replace),
        (RenameFlags::RENAME_NOREPLACE, _) => Ok(RenameMode::NoReplace),
        (RenameFlags::RENAME_EXCHANGE, _) => Ok(RenameMode::Exchange),
        (RenameFlags::RENAME_WHITEOUT, Some(Owner { uid, gid })) => {
            Ok(RenameMode::Whiteout { uid, gid })
        }
        _ => Err(Errno::EINVAL),
    }
}
