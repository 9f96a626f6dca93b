//! A minimal FUSE filesystem that measures the cost of kernel requests alone.
//!
//! It serves a directory through `fuser` with Cairn's settings and does no other work.
//! `scripts/bench` uses it as a baseline, so it implements only the calls that the `stream`,
//! `small`, `synced` and `walk` benchmarks need. With `xattr`, it supports extended attributes, so
//! the kernel queries them even though no file has any. With `xattr-direct`, writes to new files
//! also bypass the page cache.
//!
//!     bare_loop DIRECTORY MOUNTPOINT [passthrough | writeback | xattr | xattr-direct]

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirEntryExt, FileExt, MetadataExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use fuser::{
    BackingId, BsdFileFlags, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, InitFlags, KernelConfig, LockOwner, MountOption, OpenFlags, Owner,
    RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry,
    ReplyOpen, ReplyWrite, ReplyXattr, Request, TimeOrNow, WriteFlags,
};
use parking_lot::Mutex;

const TTL: Duration = Duration::from_hours(1);
const CACHED: FopenFlags = FopenFlags::FOPEN_KEEP_CACHE.union(FopenFlags::FOPEN_NOFLUSH);

struct Bare {
    more: InitFlags,
    /// Open flags for newly created files.
    created: FopenFlags,
    /// Paths keyed by inode number in the underlying filesystem.
    paths: Mutex<HashMap<INodeNo, PathBuf>>,
    files: Mutex<HashMap<u64, Arc<Open>>>,
    opened: AtomicU64,
}

struct Open {
    file: File,
    backing: Option<BackingId>,
}

/// Unwraps a result, or replies with its error and returns.
macro_rules! or_reply {
    ($reply:ident, $result:expr) => {
        match $result {
            Ok(value) => value,
            Err(error) => return $reply.error(error.into()),
        }
    };
}

fn kind(of: fs::FileType) -> FileType {
    if of.is_dir() { FileType::Directory } else { FileType::RegularFile }
}

impl Bare {
    fn path(&self, ino: INodeNo) -> PathBuf {
        self.paths.lock().get(&ino).cloned().unwrap_or_default()
    }

    fn stat(&self, path: PathBuf) -> io::Result<FileAttr> {
        let meta = fs::metadata(&path)?;
        let ino = INodeNo(meta.ino());
        let time = meta.modified()?;
        self.paths.lock().insert(ino, path);
        Ok(FileAttr {
            ino,
            size: meta.len(),
            blocks: meta.blocks(),
            atime: time,
            mtime: time,
            ctime: time,
            crtime: time,
            kind: kind(meta.file_type()),
            perm: (meta.mode() & 0o777) as u16,
            nlink: meta.nlink() as u32,
            uid: meta.uid(),
            gid: meta.gid(),
            rdev: 0,
            blksize: 4096,
            flags: 0,
        })
    }

    fn open_at(
        &self,
        path: &PathBuf,
        back: impl FnOnce(&File) -> io::Result<BackingId>,
    ) -> io::Result<(FileHandle, Arc<Open>)> {
        let file =
            File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        let backing =
            (self.more == InitFlags::FUSE_PASSTHROUGH).then(|| back(&file)).transpose()?;
        let handle = self.opened.fetch_add(1, Ordering::Relaxed);
        let open = Arc::new(Open { file, backing });
        self.files.lock().insert(handle, Arc::clone(&open));
        Ok((FileHandle(handle), open))
    }

    fn with<T>(
        &self,
        handle: FileHandle,
        work: impl FnOnce(&File) -> io::Result<T>,
    ) -> io::Result<T> {
        let open = self.files.lock().get(&handle.0).cloned();
        work(&open.ok_or(rustix::io::Errno::BADF)?.file)
    }
}

impl Filesystem for Bare {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let wanted =
            InitFlags::FUSE_PARALLEL_DIROPS | InitFlags::FUSE_HANDLE_KILLPRIV_V2 | self.more;
        let agreed = config.add_capabilities(wanted).is_ok()
            && config.set_max_write(1 << 20).is_ok()
            && config.set_max_stack_depth(1).is_ok();
        if agreed { Ok(()) } else { Err(rustix::io::Errno::OPNOTSUPP.into()) }
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = or_reply!(reply, self.stat(self.path(parent).join(name)));
        reply.entry(&TTL, &found, Generation(0));
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let found = or_reply!(reply, self.stat(self.path(ino)));
        reply.attr(&TTL, &found);
    }

    /// Ignores the change. With the writeback cache, the kernel sends timestamp updates here.
    fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        _: Option<u32>,
        _: Option<u32>,
        _: Option<u32>,
        _: Option<u64>,
        _: Option<TimeOrNow>,
        _: Option<TimeOrNow>,
        _: Option<SystemTime>,
        _: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        _: bool,
        reply: ReplyAttr,
    ) {
        self.getattr(request, ino, None, reply);
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: u32,
        _: u32,
        _: Owner,
        reply: ReplyEntry,
    ) {
        or_reply!(reply, fs::create_dir(self.path(parent).join(name)));
        self.lookup(request, parent, name, reply);
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        or_reply!(reply, fs::remove_file(self.path(parent).join(name)));
        reply.ok();
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        or_reply!(reply, fs::remove_dir(self.path(parent).join(name)));
        reply.ok();
    }

    fn rename(
        &self,
        _: &Request,
        from: INodeNo,
        old: &OsStr,
        to: INodeNo,
        new: &OsStr,
        _: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let new = self.path(to).join(new);
        or_reply!(reply, fs::rename(self.path(from).join(old), &new).and_then(|()| self.stat(new)));
        reply.ok();
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: u32,
        _: u32,
        _: i32,
        _: bool,
        _: Owner,
        reply: ReplyCreate,
    ) {
        let path = self.path(parent).join(name);
        let (handle, open) = or_reply!(reply, self.open_at(&path, |file| reply.open_backing(file)));
        let made = or_reply!(reply, self.stat(path));
        let first = Generation(0);
        match &open.backing {
            Some(id) => {
                reply.created_passthrough(
                    &TTL,
                    &made,
                    first,
                    handle,
                    FopenFlags::FOPEN_NOFLUSH,
                    id,
                );
            }
            None => reply.created(&TTL, &made, first, handle, self.created),
        }
    }

    fn open(&self, _: &Request, ino: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        let (handle, open) =
            or_reply!(reply, self.open_at(&self.path(ino), |file| reply.open_backing(file)));
        match &open.backing {
            Some(id) => reply.opened_passthrough(handle, FopenFlags::FOPEN_NOFLUSH, id),
            None => reply.opened(handle, CACHED),
        }
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let mut bytes = vec![0; size as usize];
        let read = or_reply!(reply, self.with(handle, |file| file.read_at(&mut bytes, offset)));
        reply.data(&bytes[..read]);
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        or_reply!(reply, self.with(handle, |file| file.write_all_at(data, offset)));
        reply.written(data.len() as u32);
    }

    fn fsync(&self, _: &Request, _: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        or_reply!(reply, self.with(handle, File::sync_all));
        reply.ok();
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.files.lock().remove(&handle.0);
        reply.ok();
    }

    fn getxattr(&self, _: &Request, _: INodeNo, _: &OsStr, _: u32, reply: ReplyXattr) {
        let has_them = self.more == InitFlags::FUSE_POSIX_ACL;
        reply.error(if has_them { Errno::NO_XATTR } else { Errno::ENOSYS });
    }

    /// Returns `ENOSYS`, so that the kernel stops sending `opendir` and caches listings.
    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        reply.error(Errno::ENOSYS);
    }

    fn readdir(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let entries = or_reply!(reply, fs::read_dir(self.path(ino)));
        for (next, entry) in (1..).zip(entries).skip(offset as usize) {
            let entry = or_reply!(reply, entry);
            let of = kind(or_reply!(reply, entry.file_type()));
            if reply.add(INodeNo(entry.ino()), next, of, entry.file_name()) {
                break;
            }
        }
        reply.ok();
    }
}

fn main() -> anyhow::Result<()> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let (directory, mountpoint, more) = match words.iter().map(String::as_str).collect::<Vec<_>>()[..]
    {
        [from, at] => (from, at, InitFlags::empty()),
        [from, at, "passthrough"] => (from, at, InitFlags::FUSE_PASSTHROUGH),
        [from, at, "writeback"] => (from, at, InitFlags::FUSE_WRITEBACK_CACHE),
        [from, at, "xattr" | "xattr-direct"] => (from, at, InitFlags::FUSE_POSIX_ACL),
        _ => anyhow::bail!(
            "usage: bare_loop DIRECTORY MOUNTPOINT [passthrough | writeback | xattr | xattr-direct]"
        ),
    };

    let mut config = Config::default();
    (config.n_threads, config.clone_fd) = (Some(4), true);
    config.mount_options = vec![MountOption::DefaultPermissions];
    let paths = Mutex::new([(INodeNo::ROOT, directory.into())].into());
    let mut created = CACHED;
    created
        .set(FopenFlags::FOPEN_DIRECT_IO, words.get(2).is_some_and(|word| word == "xattr-direct"));
    let bare = Bare { more, created, paths, files: Mutex::default(), opened: AtomicU64::new(0) };
    Ok(fuser::mount(bare, mountpoint, &config)?)
}
