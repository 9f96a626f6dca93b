//! The store's interface to the operating system. Crash tests substitute a simulated disk that
//! drops, reorders and tears unsynced writes.
//!
//! The store assumes that:
//! - `sync_data` returns only once the file's data and length are on stable storage, and `sync_dir`
//!   does the same for directory entries;
//! - a crash during a rename leaves the old name, the new name or both, never neither;
//! - synced data is not lost.

use std::fmt::Debug;
use std::fs::{File, OpenOptions};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

use cairnfs_base::runtime::{DiskSpace, Writeback};
use parking_lot::Mutex;
use rustix::fs::{Advice, CWD, FallocateFlags, RenameFlags, SeekFrom, XattrFlags};
use rustix::io::Errno;

use super::staging::page_map::PAGE;

/// The extended attribute that holds [`DiskFile::tag`].
const TAG_XATTR: &str = "user.cairn.tag";
/// The longest tag that can be read back.
const MAX_TAG_BYTES: usize = 64;

/// The access with which a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file read-only.
    Read,
    /// Opens an existing file for reading and writing.
    ReadWrite,
    /// Creates a file, failing if it exists.
    CreateNew,
}

/// The kind of region that a seek in a sparse file looks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Region {
    Data,
    Hole,
}

/// Size and link count of a file.
#[derive(Debug, Clone, Copy)]
pub struct FileStat {
    /// Logical length in bytes.
    pub len: u64,
    /// Allocated bytes: at least one page unless the file is entirely sparse.
    pub allocated: u64,
    /// Number of hard links.
    pub links: u64,
}

/// Path and directory operations.
pub trait Disk: Send + Sync + Debug + 'static {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>>;
    /// Renames without replacing. Fails with `AlreadyExists` if `to` exists.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Creates a directory and its parents. Succeeds if it already exists.
    fn make_dir(&self, path: &Path) -> io::Result<()>;
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Lists a directory, skipping names that are not UTF-8. The store creates no such names.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;
    fn space(&self, path: &Path) -> io::Result<DiskSpace>;
}

/// One open file. All offsets are absolute; there is no cursor.
pub trait DiskFile: Send + Sync + Debug {
    /// Fills `buf`, stopping at the end of the file. Returns the number of bytes read.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize>;
    /// Writes all of `data`. On error, any part of it may have been written.
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;
    fn set_len(&self, len: u64) -> io::Result<()>;
    fn stat(&self) -> io::Result<FileStat>;
    /// Preallocates space without changing the file's data or length.
    fn reserve(&self, offset: u64, len: u64) -> io::Result<()>;
    /// Zeroes a range and frees its space without changing the file's length.
    fn punch(&self, offset: u64, len: u64) -> io::Result<()>;
    /// Returns the offset of the next `region` at or after `offset`, if any.
    fn seek(&self, offset: u64, region: Region) -> io::Result<Option<u64>>;
    /// Returns the offset of the first data at or after `offset`, if any.
    fn next_data(&self, offset: u64) -> io::Result<Option<u64>> {
        self.seek(offset, Region::Data)
    }

    /// Returns the offset of the first hole at or after `offset`, if any.
    fn next_hole(&self, offset: u64) -> io::Result<Option<u64>> {
        self.seek(offset, Region::Hole)
    }

    fn sync_data(&self) -> io::Result<()>;
    /// Like [`DiskFile::sync_data`], but also makes the file's tag durable.
    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }

    /// Starts writing the dirty pages. Makes nothing durable, and leaves errors to the next sync.
    fn start_writeback(&self) {}
    /// Advises the kernel to drop a range from the page cache.
    fn uncache(&self, offset: u64, len: u64) -> io::Result<()>;
    /// Returns whether any sync of this file failed, including an implicit one. Writes since the
    /// last successful sync may then be lost.
    fn is_lost(&self) -> bool {
        false
    }

    /// Attaches a few bytes to the file, without a sync. Crash recovery uses them to tell where a
    /// file was overwritten after its checksums were recorded.
    fn set_tag(&self, _tag: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the bytes that [`DiskFile::set_tag`] has attached, or `None` if they are unknown.
    fn tag(&self) -> Option<Vec<u8>> {
        None
    }

    /// Records the file's new path, for implementations that reopen it.
    fn renamed(&self, _to: &Path) {}
    /// Returns a handle that stays usable after the file is removed, or `None` if this handle
    /// already does. A pooled handle does not, because it reopens its file by path.
    fn pin(&self) -> io::Result<Option<Arc<dyn DiskFile>>> {
        Ok(None)
    }
}

/// The host filesystem, with one descriptor per file handle. See [`super::file_pool::system_disk`]
/// for the pooled version.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RealDisk;

impl Disk for RealDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(mode != OpenMode::Read).create_new(mode == OpenMode::CreateNew);
        Ok(Arc::new(RealFile { file: options.open(path)?, writeback: Mutex::default() }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        match rustix::fs::renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
            // The filesystem does not support NOREPLACE. The store's file names contain unique ids,
            // so a plain rename is safe.
            Err(Errno::INVAL | Errno::NOSYS) if !to.exists() => std::fs::rename(from, to),
            other => Ok(other?),
        }
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn make_dir(&self, path: &Path) -> io::Result<()> {
        std::fs::create_dir_all(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        File::open(path)?.sync_all()
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(path)? {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        Ok(DiskSpace::at(path)?)
    }
}

/// An open file of the host filesystem.
#[derive(Debug)]
struct RealFile {
    file: File,
    writeback: Mutex<Writeback>,
}

impl DiskFile for RealFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buf.len() {
            match self.file.read_at(&mut buf[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }

        Ok(filled)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write_all_at(data, offset)?;
        self.writeback.lock().wrote(&self.file, offset, data.len());
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn stat(&self) -> io::Result<FileStat> {
        let meta = self.file.metadata()?;
        // st_blocks is in units of 512 bytes, regardless of the block size (stat(2)).
        let reported_bytes = meta.blocks() * 512;
        // Some filesystems store tiny files inline in the inode and report no blocks.
        let has_data = reported_bytes > 0 || (meta.len() > 0 && self.next_data(0)?.is_some());
        let allocated = reported_bytes.max(if has_data { PAGE } else { 0 });
        Ok(FileStat { len: meta.len(), allocated, links: meta.nlink() })
    }

    fn reserve(&self, offset: u64, len: u64) -> io::Result<()> {
        Ok(rustix::fs::fallocate(&self.file, FallocateFlags::KEEP_SIZE, offset, len)?)
    }

    fn punch(&self, offset: u64, len: u64) -> io::Result<()> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        match rustix::fs::fallocate(&self.file, flags, offset, len) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => self.write_zeros(offset, len),
            other => Ok(other?),
        }
    }

    fn seek(&self, offset: u64, region: Region) -> io::Result<Option<u64>> {
        let from = match region {
            Region::Data => SeekFrom::Data(offset),
            Region::Hole => SeekFrom::Hole(offset),
        };
        match rustix::fs::seek(&self.file, from) {
            Ok(found) => Ok(Some(found)),
            Err(Errno::NXIO) => Ok(None),
            // The filesystem does not support holes, so the whole file is data.
            Err(Errno::INVAL | Errno::OPNOTSUPP) => {
                let len = self.file.metadata()?.len();
                let found = if region == Region::Hole { len } else { offset };
                Ok((offset < len).then_some(found))
            }
            Err(error) => Err(error.into()),
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    fn start_writeback(&self) {
        Writeback::all(&self.file);
    }

    fn uncache(&self, offset: u64, len: u64) -> io::Result<()> {
        Ok(rustix::fs::fadvise(&self.file, offset, NonZeroU64::new(len), Advice::DontNeed)?)
    }

    fn set_tag(&self, tag: &[u8]) -> io::Result<()> {
        Ok(rustix::fs::fsetxattr(&self.file, TAG_XATTR, tag, XattrFlags::empty())?)
    }

    fn tag(&self) -> Option<Vec<u8>> {
        let mut bytes = [0; MAX_TAG_BYTES];
        let len = rustix::fs::fgetxattr(&self.file, TAG_XATTR, &mut bytes[..]).ok()?;
        Some(bytes[..len].to_vec())
    }
}

impl RealFile {
    /// Fallback for filesystems without hole punching, where the range must still read as zeros.
    fn write_zeros(&self, offset: u64, len: u64) -> io::Result<()> {
        let zeros = vec![0; 64 * 1024];
        let end = (offset + len).min(self.file.metadata()?.len());
        let mut position = offset;
        while position < end {
            let step = (end - position).min(zeros.len() as u64);
            self.file.write_all_at(&zeros[..step as usize], position)?;
            position += step;
        }
        Ok(())
    }
}
