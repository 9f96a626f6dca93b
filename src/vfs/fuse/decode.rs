//! Converts the arguments of kernel requests into the types of `vfs`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use cairnfs_base::types::{FileKind, Ino, Name, Timestamp};
use cairnfs_metadata::{NewNode, RenameMode};
use fuser::{
    Errno, FileHandle, INodeNo, OpenAccMode, OpenFlags, Owner, RenameFlags, Request, WriteFlags,
};

use super::reply::errno;
use crate::caller::Caller;
use crate::interface::{Position, WriteMode, parse_name};
use crate::{HandleId, OpenOptions};

pub(super) fn name(name: &OsStr) -> Result<Name, Errno> {
    parse_name(name.as_bytes()).map_err(|error| errno(&error))
}

pub(super) fn caller(request: &Request) -> Caller {
    Caller::new(request.uid(), request.gid(), request.pid())
}

pub(super) fn inode(INodeNo(number): INodeNo) -> Ino {
    Ino(number)
}

pub(super) fn handle_id(FileHandle(number): FileHandle) -> HandleId {
    HandleId(number)
}

pub(super) fn position(ino: INodeNo, handle: FileHandle, offset: u64) -> Position {
    Position { ino: inode(ino), handle: handle_id(handle), offset }
}

/// Describes an inode to create. Its time is a placeholder, which the filesystem replaces.
pub(super) fn new_node(kind: FileKind, mode: u32, umask: u32, owner: Owner) -> NewNode {
    let Owner { uid, gid } = owner;
    let now = Timestamp::default();
    NewNode { kind, mode, umask: Some(umask), uid, gid, rdev: 0, target: Vec::new(), now }
}

pub(super) fn open_options(flags: OpenFlags) -> OpenOptions {
    let OpenFlags(bits) = flags;
    OpenOptions {
        write: flags.acc_mode() != OpenAccMode::O_RDONLY,
        truncate: bits & libc::O_TRUNC != 0,
        append: bits & libc::O_APPEND != 0,
        no_access_time: bits & libc::O_NOATIME != 0,
    }
}

/// The options for a file that has just been created, and is empty.
pub(super) fn create_options(flags: i32) -> OpenOptions {
    OpenOptions { truncate: false, ..open_options(OpenFlags(flags)) }
}

/// Converts the flags of a write request. `is_shared` says that other machines may write to the
/// file too.
pub(super) fn write_mode(flags: WriteFlags, open_flags: OpenFlags, is_shared: bool) -> WriteMode {
    let OpenFlags(open_bits) = open_flags;
    let appends = open_bits & libc::O_APPEND != 0;
    WriteMode {
        is_mapped: flags.contains(WriteFlags::FUSE_WRITE_CACHE),
        revokes_privileges: flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID),
        // `None` keeps the append mode of the open. That is enough for an append, because the
        // kernel knows where the file ends, unless other machines write to it too.
        appends: (!appends || is_shared).then_some(appends),
    }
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
