//! Converts lock requests, which the kernel sends only to a mount that forwards its calls.

use fuser::{Errno, INodeNo, LockOwner, ReplyLock};

use super::decode::inode;
use crate::forward::{Lock, LockMode};

/// Converts a request for a POSIX lock on the bytes `first..=last`.
pub(super) fn decode_lock(
    ino: INodeNo,
    LockOwner(owner): LockOwner,
    first: u64,
    last: u64,
    kind: i32,
    pid: u32,
) -> Result<Lock, Errno> {
    let mode = match kind {
        libc::F_RDLCK => LockMode::Shared,
        libc::F_WRLCK => LockMode::Exclusive,
        libc::F_UNLCK => LockMode::Unlocked,
        _ => return Err(Errno::EINVAL),
    };
    Ok(Lock { ino: inode(ino), owner, is_flock: false, mode, first, last, pid })
}

/// Replies to `F_GETLK` with the conflicting lock, or with `F_UNLCK` if there is none.
pub(super) fn send_conflict(reply: ReplyLock, conflict: Option<Lock>) {
    let Some(lock) = conflict else { return reply.locked(0, 0, libc::F_UNLCK, 0) };
    let kind = if lock.mode == LockMode::Shared { libc::F_RDLCK } else { libc::F_WRLCK };
    reply.locked(lock.first, lock.last, kind, lock.pid);
}
