//! Converts inode records and errors into FUSE replies.
//!
//! Each `send_*` function completes one kind of request with its result. The handlers pass these
//! functions on as callbacks, because a result may arrive later and on another thread.

use std::time::SystemTime;

use cairnfs_base::types::{FileKind, Ino, Timestamp};
use fuser::{
    Errno, FileAttr, FileHandle, FileType, FopenFlags, Generation, INodeNo, ReplyAttr, ReplyCreate,
    ReplyEmpty, ReplyEntry, ReplyStatfs, ReplyXattr, TimeOrNow,
};

use crate::interface::{Entry, Opened};
use crate::{HandleId, StatFs, VfsError};

/// The unit of `st_blocks`, in bytes.
const STAT_BLOCK_BYTES: u64 = 512;
/// The usual value of `st_blksize`, by which programs size their buffers.
const DEFAULT_IO_BYTES: u32 = 4096;
/// The value of `st_blksize` for a file whose small reads and writes are slow.
const LARGE_IO_BYTES: u32 = 128 << 10;
const MAX_NAME_BYTES: u32 = 255;
/// The bits of a mode that hold the file type (`S_IFMT`).
const FILE_TYPE_MASK: u32 = 0o170_000;
/// The permission bits of a mode, with setuid, setgid and the sticky bit.
const PERMISSION_MASK: u32 = 0o7777;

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
    Errno::from_i32(error.raw_errno())
}

pub(super) fn inode_number(Ino(number): Ino) -> INodeNo {
    INodeNo(number)
}

pub(super) fn file_handle(HandleId(number): HandleId) -> FileHandle {
    FileHandle(number)
}

pub fn file_type(kind: FileKind) -> FileType {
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
    use rustix::fs::FileType as RawType;

    match RawType::from_raw_mode(mode) {
        RawType::RegularFile => Some(FileKind::File),
        RawType::Fifo => Some(FileKind::Fifo),
        RawType::Socket => Some(FileKind::Socket),
        RawType::CharacterDevice => Some(FileKind::CharDevice),
        RawType::BlockDevice => Some(FileKind::BlockDevice),
        RawType::Unknown if mode & FILE_TYPE_MASK == 0 => Some(FileKind::File),
        _ => None,
    }
}

/// Converts an entry into the attributes that `stat` reports.
pub(super) fn attributes(entry: &Entry) -> FileAttr {
    let record = &entry.record;
    let is_file = record.kind == FileKind::File;
    let allocated_bytes = if is_file { record.size.saturating_sub(record.holes) } else { 0 };
    let io_bytes =
        if entry.prefers_large_io && is_file { LARGE_IO_BYTES } else { DEFAULT_IO_BYTES };

    FileAttr {
        ino: inode_number(entry.ino),
        size: record.size,
        blocks: allocated_bytes.div_ceil(STAT_BLOCK_BYTES),
        atime: record.atime.to_system(),
        mtime: record.mtime.to_system(),
        ctime: record.ctime.to_system(),
        crtime: record.btime.to_system(),
        kind: file_type(record.kind),
        perm: (record.mode & PERMISSION_MASK) as u16,
        nlink: record.nlink,
        uid: record.uid,
        gid: record.gid,
        rdev: record.rdev,
        blksize: io_bytes,
        flags: 0,
    }
}

/// Converts a `setattr` time. `Some(None)` means the current time by the daemon's clock.
#[expect(clippy::option_option, reason = "unset, now, or a time")]
pub(super) fn set_time(time: Option<TimeOrNow>) -> Option<Option<Timestamp>> {
    time.map(|time| match time {
        TimeOrNow::SpecificTime(time) => Some(Timestamp::from_system(time)),
        TimeOrNow::Now => None,
    })
}

pub(super) fn open_flags(opened: Opened) -> FopenFlags {
    let mut flags = FopenFlags::empty();
    flags.set(FopenFlags::FOPEN_KEEP_CACHE, opened.keeps_pages);
    flags.set(FopenFlags::FOPEN_NOFLUSH, !opened.needs_flush);
    flags.set(FopenFlags::FOPEN_DIRECT_IO, opened.is_direct);
    flags
}

/// A reply that can carry an error.
pub(super) trait Reply: Send + 'static {
    fn fail(self, error: Errno);
}

macro_rules! replies {
    ($($kind:ident)*) => {$(
        impl Reply for fuser::$kind {
            fn fail(self, error: Errno) {
                self.error(error);
            }
        }
    )*};
}

replies!(ReplyAttr ReplyCreate ReplyData ReplyEmpty ReplyEntry ReplyIoctl ReplyLseek ReplyOpen);
replies!(ReplyDirectory ReplyLock ReplyStatfs ReplyStatx ReplyWrite ReplyXattr);

pub(super) fn send_created(reply: ReplyCreate, entry: &Entry, opened: Opened) {
    reply.created(
        &entry.times.entry,
        &attributes(entry),
        GENERATION,
        file_handle(opened.id),
        open_flags(opened),
    );
}

/// Sends the capacity and usage of the filesystem.
///
/// Every count must fit in 32 bits, or `statvfs` fails in programs without large-file support. The
/// block size is therefore the smallest power of two that makes them fit: 4 KiB up to 16 TiB.
pub(super) fn send_statfs(reply: ReplyStatfs, stat: StatFs) {
    const MAX_COUNT: u64 = u32::MAX as u64;
    const UNITS: std::ops::RangeInclusive<u64> = 4096..=1 << 30;

    let largest = stat.capacity.max(stat.free).max(stat.available);
    let unit = largest.div_ceil(MAX_COUNT).next_power_of_two().clamp(*UNITS.start(), *UNITS.end());
    let in_units = |bytes: u64| (bytes / unit).min(MAX_COUNT);
    let capacity = in_units(stat.capacity);
    let free = in_units(stat.free);
    let available = in_units(stat.available);

    let used_inodes = stat.inodes.min(MAX_COUNT - 1);
    let free_inodes = stat.free_inodes.min(MAX_COUNT - used_inodes);
    let inodes = used_inodes + free_inodes;
    let unit = unit as u32;
    reply.statfs(capacity, free, available, inodes, free_inodes, unit, MAX_NAME_BYTES, unit);
}

pub(super) fn send_entry(reply: ReplyEntry, entry: Entry) {
    let times = entry.times;
    reply.entry_with_ttls(&times.attributes, &times.entry, &attributes(&entry), GENERATION);
}

pub(super) fn send_attributes(reply: ReplyAttr, entry: Entry) {
    reply.attr(&entry.times.attributes, &attributes(&entry));
}

pub(super) fn send_empty(reply: ReplyEmpty, (): ()) {
    reply.ok();
}

/// Sends a value that fits in `size` bytes. A `size` of zero requests only its length.
pub fn send_xattr(reply: ReplyXattr, size: u32, value: &[u8]) {
    match size {
        0 => reply.size(value.len() as u32),
        _ if value.len() > size as usize => reply.error(Errno::ERANGE),
        _ => reply.data(value),
    }
}
