//! Directory operations: lookup, create, link, unlink, rename and listing.

use std::sync::atomic::Ordering;

use crate::metadata::{Created, DentryRecord, InodeRecord, MetadataError, NewNode, RenameMode};
use crate::types::{FileKind, Ino, Name};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;

/// Cookies of `.` and `..`; real entries start at 16.
const DOT: u64 = 1;
const DOT_DOT: u64 = 2;
/// Entries read per page: slightly more than the 128 short names that fit in a page of the kernel's
/// buffer.
const PAGE_ENTRIES: usize = 130;
/// Entries in the first page, which is smaller because the first reply may end early.
const FIRST_PAGE_ENTRIES: usize = 16;

/// A directory entry as returned by `readdir`.
#[derive(Debug, Clone)]
pub struct DirEntry {
    /// The entry's name as raw bytes.
    pub name: Vec<u8>,
    /// The inode that the entry refers to.
    pub ino: Ino,
    /// The inode's file type.
    pub kind: FileKind,
    /// The offset at which a listing resumes after this entry.
    pub cookie: u64,
}

impl Vfs {
    /// Looks up `name` in `parent`, and returns its inode number and attributes.
    ///
    /// # Errors
    /// `NotFound` if there is no such entry.
    pub fn lookup(&self, parent: Ino, name: &Name) -> Result<(Ino, InodeRecord), VfsError> {
        let dentry = self.namespace.lookup(parent, name)?;
        Ok((dentry.ino, self.attributes(dentry.ino)?))
    }

    /// Creates a file, directory, symlink or special file.
    ///
    /// # Errors
    /// `Exists` if the name is taken, `NotFound` if the parent is missing, `EROFS` or `ENOSPC`.
    pub fn create(&self, parent: Ino, name: &Name, node: &NewNode) -> Result<Created, VfsError> {
        self.refuse_read_only(&[parent])?;
        let _stripe = self.stripe(parent);
        let ino = self.namespace.next_ino()?;
        let [seen, child_seen] = [parent, ino].map(|ino| self.inodes.version(ino));
        let created = self.namespace.create_as(ino, parent, name, node)?;
        if node.kind == FileKind::File {
            self.cuts.bursts.note_new_file();
            // Cache the record, because an open usually follows.
            self.inodes.insert(ino, created.inode.clone(), child_seen);
        }
        match &created.directory {
            // The kernel requests the directory's attributes next.
            Some(row) if self.nodes.get(parent).is_none() => {
                self.inodes.replace(parent, row.clone(), seen);
            }
            _ => self.reload(&[parent])?,
        }
        self.invalidate_directory_cids(parent)?;
        Ok(created)
    }

    /// Creates an inode with the current time and exactly the given mode.
    ///
    /// # Errors
    /// See [`Vfs::create`].
    pub fn make(
        &self,
        parent: Ino,
        name: &Name,
        kind: FileKind,
        (mode, rdev): (u32, u32),
        (uid, gid): (u32, u32),
        target: &[u8],
    ) -> Result<Created, VfsError> {
        let target = target.to_vec();
        let now = self.now();
        let node = NewNode { kind, mode, umask: None, uid, gid, rdev, target, now };
        self.create(parent, name, &node)
    }

    /// Creates an inode on behalf of a process, restricting the mode by its umask or by the
    /// directory's default ACL.
    ///
    /// # Errors
    /// See [`Vfs::create`].
    pub fn make_masked(
        &self,
        parent: Ino,
        name: &Name,
        kind: FileKind,
        (mode, umask, rdev): (u32, u32, u32),
        (uid, gid): (u32, u32),
        target: &[u8],
    ) -> Result<Created, VfsError> {
        let (umask, target, now) = (Some(umask), target.to_vec(), self.now());
        let node = NewNode { kind, mode, umask, uid, gid, rdev, target, now };
        self.create(parent, name, &node)
    }

    /// Returns the target of a symlink.
    ///
    /// # Errors
    /// `EINVAL` if the inode is not a symlink.
    pub fn read_link(&self, ino: Ino) -> Result<Vec<u8>, VfsError> {
        let record = self.record(ino)?;
        match record.kind {
            FileKind::Symlink => {
                self.note_access(ino, &record);
                Ok(record.target)
            }
            _ => Err(rustix::io::Errno::INVAL.into()),
        }
    }

    /// Creates a hard link.
    ///
    /// # Errors
    /// `Exists`, `NotPermitted` or `TooManyLinks`.
    pub fn link(&self, ino: Ino, parent: Ino, name: &Name) -> Result<InodeRecord, VfsError> {
        self.refuse_read_only(&[ino, parent])?;
        self.refuse_busy(ino)?;
        let _stripe = self.stripe(parent);
        let other = self.record(ino)?.parent;
        self.namespace.link(ino, parent, name, self.now())?;
        self.reload(&[ino, parent])?;
        // A file from `O_TMPFILE` that was closed without a name has not been committed.
        if let Some(node) = self.nodes.get(ino)
            && node.linkable.swap(false, Ordering::AcqRel)
            && node.opens.load(Ordering::Acquire) == 0
        {
            self.commit_later(&node);
        }
        self.reapply_policy_after_move(&[ino], (other, parent), false)?;
        self.invalidate_directory_cids(parent)?;
        self.attributes(ino)
    }

    /// Removes a directory entry that is not a directory.
    ///
    /// # Errors
    /// `NotFound` or `IsADirectory`.
    pub fn unlink(&self, parent: Ino, name: &Name) -> Result<(), VfsError> {
        self.refuse_read_only(&[parent])?;
        self.refuse_busy_name(parent, name)?;
        self.make_room_for_removal();
        self.before_unlink(parent, name);
        let _stripe = self.stripe(parent);
        // Hold the version lock, so that a concurrent open sees the change and reloads the record.
        let mut held = None;
        let unused = &mut |ino| {
            held = None;
            held = Some(self.inodes.lock(ino));
            self.nodes.get(ino).is_none() && !self.references.in_use()
        };
        let unlinked = self.namespace.unlink_unused(parent, name, self.now(), unused);
        if let (Some(mut guard), Ok((removed, _))) = (held, &unlinked) {
            guard.invalidate(removed.ino);
        }
        let (removed, reaped) = unlinked?;
        self.reload(&[parent])?;
        self.invalidate_directory_cids(parent)?;
        if reaped {
            return Ok(());
        }
        self.after_unlink(removed)
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// `NotFound`, `NotADirectory`, `NotEmpty`.
    pub fn remove_directory(&self, parent: Ino, name: &Name) -> Result<(), VfsError> {
        self.refuse_read_only(&[parent])?;
        self.make_room_for_removal();
        self.before_unlink(parent, name);
        let _stripe = self.stripe(parent);
        let removed = self.namespace.rmdir(parent, name, self.now())?;
        self.reload(&[parent])?;
        self.invalidate_directory_cids(parent)?;
        self.directory_cids.remove(removed.ino);
        self.after_unlink(removed)
    }

    /// Implements `renameat2`.
    ///
    /// # Errors
    /// The POSIX errors of [`crate::metadata::Namespace::rename`].
    pub fn rename(
        &self,
        from: (Ino, &Name),
        to: (Ino, &Name),
        mode: RenameMode,
    ) -> Result<(), VfsError> {
        self.refuse_read_only(&[from.0, to.0])?;
        self.refuse_busy_name(from.0, from.1)?;
        self.refuse_busy_name(to.0, to.1)?;
        if matches!(mode, RenameMode::Replace) {
            self.commit_replacement(from, to)?;
            self.before_unlink(to.0, to.1);
        }
        let _stripes = self.two_stripes(from.0, to.0);
        let walk = self.have_different_rules(from.0, to.0)?;
        let removed = self.namespace.rename_and_walk(from, to, mode, self.now(), walk)?;
        let mut changed = vec![from.0, to.0];
        for (parent, name) in [from, to] {
            match self.namespace.lookup(parent, name) {
                Err(MetadataError::NotFound) => {}
                dentry => changed.push(dentry?.ino),
            }
        }
        self.reload(&changed)?;
        self.reapply_policy_after_move(&changed[2..], (from.0, to.0), walk)?;
        self.invalidate_directory_cids(from.0)?;
        self.invalidate_directory_cids(to.0)?;
        match removed {
            Some(removed) => self.after_unlink(removed),
            None => Ok(()),
        }
    }

    /// Commits a file that is about to replace a non-empty one, as `auto_da_alloc` does on ext4.
    /// Otherwise the rename could become durable first, and a crash would leave an empty file.
    /// If the commit fails, so does the rename, and the target keeps its content.
    fn commit_replacement(&self, from: (Ino, &Name), to: (Ino, &Name)) -> Result<(), VfsError> {
        let ino = |(parent, name)| match self.namespace.lookup(parent, name) {
            Err(MetadataError::NotFound) => Ok(None),
            entry => entry.map(|entry| Some(entry.ino)),
        };
        let Some(node) = ino(from)?.and_then(|source| self.nodes.get(source)) else {
            return Ok(());
        };
        if node.pending.get().is_none_or(|changes| changes.journaled) {
            return Ok(());
        }
        match ino(to)? {
            Some(target) if self.record(target)?.size > 0 => {
                self.replicator.block_on(self.begin_commit(&node))
            }
            _ => Ok(()),
        }
    }

    /// Passes the entries after `cookie` to `is_full` until it returns true or the directory ends.
    ///
    /// # Errors
    /// `NotADirectory` if `ino` is not a directory.
    pub fn list_until(
        &self,
        ino: Ino,
        mut cookie: u64,
        mut is_full: impl FnMut(DirEntry) -> bool,
    ) -> Result<(), VfsError> {
        loop {
            let limit = if cookie == 0 { FIRST_PAGE_ENTRIES } else { PAGE_ENTRIES };
            let page = self.read_directory(ino, cookie, limit)?;
            cookie = page.last().map_or(cookie, |entry| entry.cookie);
            let last = page.len() < limit;
            if page.into_iter().any(&mut is_full) || last {
                return Ok(());
            }
        }
    }

    /// Returns up to `limit` entries after `cookie`. An empty page marks the end of the directory.
    ///
    /// # Errors
    /// `NotADirectory` if `ino` is not a directory.
    pub fn read_directory(
        &self,
        ino: Ino,
        cookie: u64,
        limit: usize,
    ) -> Result<Vec<DirEntry>, VfsError> {
        let mut entries = Vec::new();
        if cookie < DOT_DOT {
            let record = self.record(ino)?;
            if record.kind != FileKind::Directory {
                return Err(rustix::io::Errno::NOTDIR.into());
            }
            self.note_access(ino, &record);
            let kind = FileKind::Directory;
            if cookie < DOT {
                entries.push(DirEntry { name: b".".to_vec(), ino, kind, cookie: DOT });
            }
            entries.push(DirEntry {
                name: b"..".to_vec(),
                ino: record.parent,
                kind,
                cookie: DOT_DOT,
            });
        }
        let page = self.namespace.read_directory(ino, cookie.max(DOT_DOT), limit)?;
        entries.extend(page.entries.into_iter().map(
            |(name, DentryRecord { ino, kind, cookie })| DirEntry {
                name: name.into_bytes(),
                ino,
                kind,
                cookie,
            },
        ));
        Ok(entries)
    }
}
