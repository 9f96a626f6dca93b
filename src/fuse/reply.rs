//! Converts inode records and errors into FUSE replies.

use std::time::SystemTime;

use fuser::{
    Errno, FileAttr, FileHandle, FileType, FopenFlags, Generation, INodeNo, ReplyCreate,
    ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyXattr, TimeOrNow,
};

use crate::metadata::InodeRecord;
use crate::types::{FileKind, Ino, Timestamp};
use crate::vfs::{ActiveVfs, CacheTimes, HIDDEN, HandleId, StatFs, VfsError};

/// Inode numbers are never reused, so one generation is enough.
pub(super) const GENERATION: Generation = Generation(0);

/// An entry with inode number 0 is an `ENOENT` that the kernel may cache (`fuse_lookup_name`,
/// fs/fuse/dir.c).
pub(super) const NEGATIVE_ENTRY: FileAttr = FileAttr {
    ino: INodeNo(0),
    size: 0,
    blocks: 0,
    atime: SystemTime::UNIX_EPOCH,
    mtime: SystemTime::UNIX_EPOCH,
    ctime: SystemTime::UNIX_EPOCH,
    crtime: SystemTime::UNIX_EPOCH,
    kind: FileType::RegularFile,
    perm: 0,
    nlink: 0,
    uid: 0,
    gid: 0,
    rdev: 0,
    blksize: 0,
    flags: 0,
};

pub(super) fn errno(error: &VfsError) -> Errno {
    Errno::from_i32(error.errno().0)
}

pub(super) fn file_type(kind: FileKind) -> FileType {
    match kind {
        FileKind::File => FileType::RegularFile,
        FileKind::Directory => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::Socket => FileType::Socket,
        FileKind::CharDevice => FileType::CharDevice,
        FileKind::BlockDevice => FileType::BlockDevice,
    }
}

/// Returns the file type in a mode. `mknod` without type bits creates a regular file.
pub(super) fn kind_of_mode(mode: u32) -> Option<FileKind> {
    use rustix::fs::FileType as F;
    match F::from_raw_mode(mode) {
        F::RegularFile => Some(FileKind::File),
        F::Fifo => Some(FileKind::Fifo),
        F::Socket => Some(FileKind::Socket),
        F::CharacterDevice => Some(FileKind::CharDevice),
        F::BlockDevice => Some(FileKind::BlockDevice),
        F::Unknown if mode & 0o170_000 == 0 => Some(FileKind::File),
        _ => None,
    }
}

pub(super) fn attributes(ino: Ino, row: &InodeRecord) -> FileAttr {
    let time = |at: Timestamp| -> SystemTime { at.to_system() };
    FileAttr {
        ino: INodeNo(ino.0),
        size: row.size,
        blocks: match row.kind {
            FileKind::File => row.size.saturating_sub(row.holes).div_ceil(512),
            _ => 0,
        },
        atime: time(row.atime),
        mtime: time(row.mtime),
        ctime: time(row.ctime),
        crtime: time(row.btime),
        kind: file_type(row.kind),
        perm: (row.mode & 0o7777) as u16,
        nlink: row.nlink,
        uid: row.uid,
        gid: row.gid,
        rdev: row.rdev,
        blksize: 4096,
        flags: 0,
    }
}

/// Converts a `setattr` time. `Some(None)` means the current time by the daemon's clock.
#[expect(clippy::option_option, reason = "unset, now, or a time")]
pub(super) fn set_time(time: Option<TimeOrNow>) -> Option<Option<Timestamp>> {
    time.map(|time| match time {
        TimeOrNow::SpecificTime(at) => Some(Timestamp::from_system(at)),
        TimeOrNow::Now => None,
    })
}

/// Whether the kernel may cache a name. Imports, snapshots and restore points are removed without
/// its knowledge.
pub(super) fn is_cacheable(directory: Ino, name: &[u8]) -> bool {
    !matches!(directory, Ino::SNAPSHOTS | Ino::RESTORE_POINTS | Ino::POINTS_BY_TIME)
        && !name.starts_with(HIDDEN.as_bytes())
}

/// Returns the flags for an open reply. The kernel sends FLUSH on close only if the close may have
/// to wait.
pub(super) fn open_flags(active: &ActiveVfs, id: HandleId) -> FopenFlags {
    let mut flags = FopenFlags::empty();
    flags.set(FopenFlags::FOPEN_KEEP_CACHE, active.keeps_pages(id));
    let vfs = active.get();
    flags.set(FopenFlags::FOPEN_NOFLUSH, !vfs.close_waits(id));
    // This makes the kernel refuse a shared mapping, through which a program could overwrite.
    flags.set(FopenFlags::FOPEN_DIRECT_IO, vfs.files.may_only_append(id));
    flags
}

pub(super) fn send_created(
    reply: ReplyCreate,
    active: &ActiveVfs,
    result: Result<(Ino, InodeRecord, HandleId), Errno>,
) {
    match result {
        Ok((ino, row, id)) => {
            let flags = open_flags(active, id);
            let ttl = active.cache_times(true).entry;
            reply.created(&ttl, &attributes(ino, &row), GENERATION, FileHandle(id.0), flags);
        }
        Err(error) => reply.error(error),
    }
}

pub(super) fn send_statfs(reply: ReplyStatfs, result: Result<StatFs, Errno>) {
    const BLOCK: u32 = 4096;
    let blocks = |bytes| bytes / u64::from(BLOCK);
    match result {
        Ok(stat) => reply.statfs(
            blocks(stat.capacity),
            blocks(stat.free),
            blocks(stat.available),
            stat.inodes + stat.free_inodes,
            stat.free_inodes,
            BLOCK,
            255,
            BLOCK,
        ),
        Err(error) => reply.error(error),
    }
}

/// The caller must have taken a kernel reference to the inode.
pub(super) fn send_entry(
    reply: ReplyEntry,
    times: CacheTimes,
    result: Result<(Ino, InodeRecord), Errno>,
) {
    match result {
        Ok((ino, row)) => reply.entry_with_ttls(
            &times.attributes,
            &times.entry,
            &attributes(ino, &row),
            GENERATION,
        ),
        Err(error) => reply.error(error),
    }
}

pub(super) fn send_empty(reply: ReplyEmpty, result: Result<(), Errno>) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

/// Replies to the open of a file that cannot be written.
pub(super) fn send_opened(reply: ReplyOpen, result: Result<HandleId, Errno>) {
    match result {
        Ok(id) => reply.opened(FileHandle(id.0), FopenFlags::FOPEN_NOFLUSH),
        Err(error) => reply.error(error),
    }
}

/// A `size` of zero asks for the length of the value.
pub(super) fn send_xattr(reply: ReplyXattr, size: u32, result: Result<Vec<u8>, Errno>) {
    match result {
        Ok(value) if size == 0 => reply.size(value.len() as u32),
        Ok(value) if value.len() > size as usize => reply.error(Errno::ERANGE),
        Ok(value) => reply.data(&value),
        Err(error) => reply.error(error),
    }
}
