//! Answers the FUSE requests of a mounted target.
//!
//! A backup never changes, so the kernel may cache everything, and needs no `open`.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use cairnfs_archive::backup::error::BackupError;
use cairnfs_archive::copy::node::Node;
use cairnfs_base::types::{FileKind, Timestamp};
use cairnfs_vfs::fuse::{file_type, send_xattr};
use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    KernelConfig, LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyDirectory, ReplyDirectoryPlus,
    ReplyEmpty, ReplyEntry, ReplyOpen, ReplyXattr, Request,
};
use parking_lot::Mutex;

use super::inodes::{Inodes, OpenDirectory, REFRESH_INTERVAL, ROOT};

const CACHE_TIME: Duration = Duration::from_hours(24);
const GENERATION: Generation = Generation(0);
const IO_BYTES: u32 = 128 << 10;
const STAT_BLOCK_BYTES: u64 = 512;
/// The entries that precede the stored ones in every directory.
const DOTS: [&str; 2] = [".", ".."];

fn attributes(ino: u64, node: &Node) -> FileAttr {
    let mtime = node.mtime.unwrap_or_default().to_system();
    let size = if node.kind == FileKind::Symlink { node.target.len() as u64 } else { node.size() };
    FileAttr {
        ino: INodeNo(ino),
        size,
        blocks: size.div_ceil(STAT_BLOCK_BYTES),
        atime: node.atime.map_or(mtime, Timestamp::to_system),
        mtime,
        ctime: mtime,
        crtime: mtime,
        kind: file_type(node.kind),
        perm: node.mode.unwrap_or_else(|| node.default_mode()) as u16,
        // A backup records only that a file has several names, which is what `tar` and `cp` ask.
        nlink: if node.link.is_some() { 2 } else { 1 },
        uid: node.uid.unwrap_or_default(),
        gid: node.gid.unwrap_or_default(),
        rdev: node.rdev,
        blksize: IO_BYTES,
        flags: 0,
    }
}

/// Returns how long the kernel may cache the names in a directory.
fn entry_cache_time(directory: INodeNo) -> Duration {
    if directory.0 == ROOT { REFRESH_INTERVAL } else { CACHE_TIME }
}

pub(super) struct BackupFs {
    inodes: Inodes,
    directories: Mutex<HashMap<u64, OpenDirectory>>,
    next_handle: AtomicU64,
    damage: SyncSender<()>,
}

impl BackupFs {
    pub fn new(inodes: Inodes, damage: SyncSender<()>) -> Self {
        Self { inodes, directories: Mutex::default(), next_handle: AtomicU64::new(1), damage }
    }

    /// Logs why a request fails, and reports damage. The caller learns only that it has failed.
    fn io_error(&self, error: &BackupError) -> Errno {
        tracing::warn!(%error, "cannot read from the backups");
        if matches!(error, BackupError::Damaged(_)) {
            // If the channel is full, a report is waiting already.
            self.damage.try_send(()).unwrap_or_default();
        }
        Errno::EIO
    }

    fn directory_of(&self, handle: FileHandle) -> Option<OpenDirectory> {
        self.directories.lock().get(&handle.0).cloned()
    }
}

impl Filesystem for BackupFs {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        for wanted in [
            InitFlags::FUSE_DO_READDIRPLUS,
            InitFlags::FUSE_PARALLEL_DIROPS,
            InitFlags::FUSE_CACHE_SYMLINKS,
        ] {
            if config.add_capabilities(wanted).is_err() {
                tracing::debug!(?wanted, "the kernel lacks a capability");
            }
        }
        Ok(())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let directory = match self.inodes.open_directory(parent.0) {
            Ok(directory) => directory,
            Err(error) => return reply.error(self.io_error(&error)),
        };
        let found =
            directory.entries.binary_search_by(|(own, _)| own.as_bytes().cmp(name.as_bytes()));
        let Ok(position) = found else { return reply.error(Errno::ENOENT) };

        let ino = directory.ino_at(position);
        self.inodes.add_lookup(&directory, position, ino);
        let attributes = attributes(ino, &directory.entries[position].1);
        reply.entry(&entry_cache_time(parent), &attributes, GENERATION);
    }

    fn forget(&self, _: &Request, ino: INodeNo, lookups: u64) {
        self.inodes.forget(ino.0, lookups);
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.inodes.with_node(ino.0, |node| attributes(ino.0, node)) {
            Ok(attributes) => reply.attr(&CACHE_TIME, &attributes),
            Err(error) => reply.error(self.io_error(&error)),
        }
    }

    fn readlink(&self, _: &Request, ino: INodeNo, reply: ReplyData) {
        match self.inodes.with_node(ino.0, |node| node.target.clone()) {
            Ok(target) => reply.data(&target),
            Err(error) => reply.error(self.io_error(&error)),
        }
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        // The kernel takes this for a success, and sends no further `open` or `release`.
        reply.error(Errno::ENOSYS);
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.error(Errno::ENOSYS);
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let range = offset..offset.saturating_add(size.into());
        let read = |node: &Node| match node.data() {
            Some(content) => self.inodes.target.read(content, range),
            None => Ok(Vec::new()),
        };
        match self.inodes.with_node(ino.0, read).flatten() {
            Ok(data) => reply.data(&data),
            Err(error) => reply.error(self.io_error(&error)),
        }
    }

    fn opendir(&self, _: &Request, ino: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        match self.inodes.open_directory(ino.0) {
            Ok(directory) => {
                let handle = self.next_handle.fetch_add(1, Ordering::Relaxed);
                self.directories.lock().insert(handle, directory);
                let mut flags = FopenFlags::FOPEN_CACHE_DIR | FopenFlags::FOPEN_KEEP_CACHE;
                if ino.0 == ROOT {
                    flags = FopenFlags::empty();
                }
                reply.opened(FileHandle(handle), flags);
            }
            Err(error) => reply.error(self.io_error(&error)),
        }
    }

    fn readdir(
        &self,
        _: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let Some(directory) = self.directory_of(handle) else { return reply.error(Errno::EBADF) };
        for index in offset as usize..DOTS.len() + directory.entries.len() {
            let next_offset = index as u64 + 1;
            let is_full = if let Some(dot) = DOTS.get(index) {
                reply.add(ino, next_offset, FileType::Directory, dot)
            } else {
                let position = index - DOTS.len();
                let (name, node) = &directory.entries[position];
                let name = OsStr::from_bytes(name.as_bytes());
                reply.add(
                    INodeNo(directory.ino_at(position)),
                    next_offset,
                    file_type(node.kind),
                    name,
                )
            };
            if is_full {
                break;
            }
        }
        reply.ok();
    }

    fn readdirplus(
        &self,
        _: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let Some(directory) = self.directory_of(handle) else { return reply.error(Errno::EBADF) };
        let cache_time = entry_cache_time(ino);
        for index in offset as usize..DOTS.len() + directory.entries.len() {
            let next_offset = index as u64 + 1;
            if let Some(name) = DOTS.get(index) {
                // The kernel ignores the attributes of these two, and counts no lookup.
                let dot = attributes(ino.0, &Node::of_kind(FileKind::Directory));
                if reply.add(ino, next_offset, name, &cache_time, &dot, GENERATION) {
                    break;
                }
                continue;
            }

            let position = index - DOTS.len();
            let (name, node) = &directory.entries[position];
            let name = OsStr::from_bytes(name.as_bytes());
            let child = attributes(directory.ino_at(position), node);
            if reply.add(child.ino, next_offset, name, &cache_time, &child, GENERATION) {
                break;
            }
            self.inodes.add_lookup(&directory, position, child.ino.0);
        }
        reply.ok();
    }

    fn releasedir(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.directories.lock().remove(&handle.0);
        reply.ok();
    }

    fn getxattr(&self, _: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let value_of = |node: &Node| {
            let found = node.ordinary_xattrs().find(|(own, _)| own == name.as_bytes());
            found.map(|(_, value)| value.clone())
        };
        match self.inodes.with_node(ino.0, value_of) {
            Ok(Some(value)) => send_xattr(reply, size, &value),
            Ok(None) => reply.error(Errno::ENODATA),
            Err(error) => reply.error(self.io_error(&error)),
        }
    }

    fn listxattr(&self, _: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let names_of = |node: &Node| -> Vec<u8> {
            node.ordinary_xattrs().flat_map(|(name, _)| name.iter().copied().chain([0])).collect()
        };
        match self.inodes.with_node(ino.0, names_of) {
            Ok(names) => send_xattr(reply, size, &names),
            Err(error) => reply.error(self.io_error(&error)),
        }
    }
}
