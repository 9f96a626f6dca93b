//! Converts the arguments of kernel requests into the types of `vfs`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use fuser::{Errno, FileHandle, INodeNo, OpenAccMode, OpenFlags, Owner, RenameFlags, Request};

use super::reply::errno;
use crate::metadata::{NewNode, RenameMode};
use crate::types::{FileKind, Ino, Name, Timestamp};
use crate::vfs::caller::Caller;
use crate::vfs::interface::{Position, parse_name};
use crate::vfs::{HandleId, OpenOptions};

pub(super) fn name(name: &OsStr) -> Result<Name, Errno> {
    parse_name(name.as_bytes()).map_err(|error| errno(&error))
}

pub(super) fn caller(request: &Request) -> Caller {
    Caller::new(request.uid(), request.gid(), request.pid())
}

pub(super) fn position(ino: INodeNo, handle: FileHandle, offset: u64) -> Position {
    Position { ino: Ino(ino.0), handle: HandleId(handle.0), offset }
}

pub(super) fn new_node(kind: FileKind, mode: u32, umask: u32, owner: Owner) -> NewNode {
    let Owner { uid, gid } = owner;
    let now = Timestamp::default();
    NewNode { kind, mode, umask: Some(umask), uid, gid, rdev: 0, target: Vec::new(), now }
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
