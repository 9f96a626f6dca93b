//! *Provisional* files, which get their final name before they are synced.
//!
//! The data and the name of such a file are synced at the same time, so that a filesystem with a
//! journal commits only once. A power cut can then leave a torn file under its final name. The file
//! therefore has the sticky bit, which means nothing else on a regular file, from its creation until
//! both syncs have ended. Whoever finds that bit must verify the content before relying on it.
//!
//! The removal of the bit is not synced. If a power cut undoes it, the file is verified once more.

use std::fs::File;
use std::os::fd::BorrowedFd;

use cairnfs_base::runtime::{Writeback, side_by_side};
use rustix::fs::{AtFlags, FileType, FlockOperation, Mode, OFlags, Stat};
use rustix::io::{Errno, retry_on_intr};

use super::errno::errno_of;
use super::root::{FileIdentity, evict_from_page_cache};

/// The bit of a file's mode that marks it as provisional.
pub(super) const MARK: Mode = Mode::SVTX;

pub(super) fn is_provisional(stat: &Stat) -> bool {
    FileType::from_raw_mode(stat.st_mode).is_file()
        && Mode::from_raw_mode(stat.st_mode).contains(MARK)
}

/// Opens and locks the file `name`, if it is provisional and still is once it has been locked.
fn lock_if_provisional(dir: BorrowedFd<'_>, name: &str) -> Result<Option<File>, Errno> {
    let mut locked: Option<File> = None;
    loop {
        let named = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
        if !is_provisional(&named) {
            return Ok(None);
        }
        // Another file may have taken the name during the wait for the lock.
        if let Some(file) = locked.take()
            && FileIdentity::from(&named) == FileIdentity::from(&rustix::fs::fstat(&file)?)
        {
            return Ok(Some(file));
        }

        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let file = File::from(rustix::fs::openat(dir, name, flags, Mode::empty())?);
        // A network share may refuse the lock. The file is verified in any case.
        if let Err(errno) =
            retry_on_intr(|| rustix::fs::flock(&file, FlockOperation::LockExclusive))
        {
            tracing::debug!(%errno, file = name, "cannot lock a provisional file");
            return Ok(Some(file));
        }
        locked = Some(file);
    }
}

/// A provisional file under its final name, with a lock that keeps others from judging it.
pub(super) struct Provisional<'d> {
    file: File,
    dir: BorrowedFd<'d>,
    name: &'d str,
}

impl<'d> Provisional<'d> {
    /// Wraps a locked `file` that has just been renamed to `name` in `dir`.
    pub fn new(file: File, dir: BorrowedFd<'d>, name: &'d str) -> Self {
        Self { file, dir, name }
    }

    /// Waits for the writer of the file `name`, if it has one. Returns the file if it is still
    /// provisional then. Later reads of it come from the disk, and not from the page cache.
    pub fn find(dir: BorrowedFd<'d>, name: &'d str) -> Result<Option<Self>, Errno> {
        let file = match lock_if_provisional(dir, name) {
            Ok(Some(file)) => file,
            Ok(None) | Err(Errno::NOENT) => return Ok(None),
            Err(errno) => return Err(errno),
        };

        match rustix::fs::fsync(&file) {
            // A read-only filesystem has nothing to sync.
            Ok(()) | Err(Errno::ROFS | Errno::INVAL) => evict_from_page_cache(&file)?,
            Err(errno) => return Err(errno),
        }
        Ok(Some(Self { file, dir, name }))
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    /// Syncs the file while `sync_name` syncs its directory, and then confirms it. After a failure
    /// the file stays provisional.
    pub fn sync(self, sync_name: impl FnOnce() -> Result<(), Errno> + Send) -> Result<(), Errno> {
        // Writing the data changes the inode. That has to be in the commit that both syncs wait for.
        Writeback::complete(&self.file).map_err(|error| errno_of(&error))?;
        let (data, name) = side_by_side(|| rustix::fs::fsync(&self.file), sync_name)
            .map_err(|error| errno_of(&error))?;
        data.and(name)?;
        self.confirm();
        Ok(())
    }

    /// Removes the mark from a file that is durable and intact. A failure only costs another
    /// verification.
    pub fn confirm(self) {
        let unmark = |stat: Stat| {
            rustix::fs::fchmod(&self.file, Mode::from_raw_mode(stat.st_mode).difference(MARK))
        };
        if let Err(errno) = rustix::fs::fstat(&self.file).and_then(unmark) {
            tracing::debug!(%errno, file = self.name, "cannot confirm a provisional file");
        }
    }

    /// Gives a torn file a name that readers ignore.
    pub fn set_aside(self) -> Result<(), Errno> {
        let new_name = format!("{}.torn", self.name);
        match rustix::fs::renameat(self.dir, self.name, self.dir, new_name) {
            Err(Errno::NOENT) => Ok(()),
            renamed => renamed,
        }
    }
}
