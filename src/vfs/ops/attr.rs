//! Attribute operations: `getattr`, `setattr` and `statfs`.

use std::sync::atomic::Ordering;

use crate::metadata::{InodeRecord, MetadataError};
use crate::types::{FileKind, Ino, Timestamp};
use crate::vfs::cache::pending_atimes::overlay_atime;
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::handle::HandleId;

const SETUID: u32 = 0o4000;
const SETGID: u32 = 0o2000;
const GROUP_EXEC: u32 = 0o010;

/// Returns the mode bits that a write or a change of owner clears. Setgid without group execute
/// marks mandatory locking and grants no privilege, so it is kept (chown(2)).
const fn privileges(mode: u32) -> u32 {
    let group = if mode & GROUP_EXEC == 0 { 0 } else { SETGID };
    mode & (SETUID | group)
}

/// A `setattr` request. Fields that are `None` stay unchanged.
#[derive(Debug, Clone, Copy, Default)]
pub struct SetAttr {
    /// Permission bits.
    pub mode: Option<u32>,
    /// The owner's user ID.
    pub uid: Option<u32>,
    /// The group ID.
    pub gid: Option<u32>,
    /// The file size in bytes.
    pub size: Option<u64>,
    /// The handle through which the size is set, as by `ftruncate`.
    pub handle: Option<HandleId>,
    /// The access time. `Some(None)` means the current time.
    pub atime: Option<Option<Timestamp>>,
    /// The modification time. `Some(None)` means the current time.
    pub mtime: Option<Option<Timestamp>>,
    /// Clears setuid and setgid, because the caller modifies the file without the right to keep
    /// them.
    pub no_privileges: bool,
}

impl SetAttr {
    /// Returns whether it changes no more than a write does, as `touch` without a date.
    fn is_touch(&self) -> bool {
        (self.mode, self.uid, self.gid, self.size) == (None, None, None, None)
            && matches!((self.atime, self.mtime), (None, None) | (Some(None), Some(None)))
    }
}

/// The result of `statfs`. Sizes are in bytes.
#[derive(Debug, Clone, Copy)]
pub struct StatFs {
    /// Total size of the filesystem.
    pub capacity: u64,
    /// Unused space.
    pub free: u64,
    /// Space available for writes.
    pub available: u64,
    /// Inodes in use.
    pub inodes: u64,
    /// Number of inodes that can still be created.
    pub free_inodes: u64,
}

impl Vfs {
    /// Returns the attributes as readers see them, including uncommitted changes.
    ///
    /// # Errors
    /// `NotFound` if the inode does not exist.
    pub fn attributes(&self, ino: Ino) -> Result<InodeRecord, VfsError> {
        let Some(_view) = self.stable_view() else { return self.own_attributes(ino) };
        let mut record = self.own_attributes(ino)?;
        self.apply_patches(ino, &mut record);
        Ok(record)
    }

    fn own_attributes(&self, ino: Ino) -> Result<InodeRecord, VfsError> {
        // Fetch the pending atime first: if it is written in between, the record has it.
        let waiting = self.pending_atimes.get(ino);
        if let Some(node) = self.nodes.get(ino) {
            let mut record = match node.read_or_snapshot() {
                Ok(state) => {
                    let mut record = state.record.clone();
                    if let Some(staging) = &state.staging {
                        // Until the commit counts the zero leaves, report the allocation on the
                        // local disk.
                        let data = staging.data_bytes(record.holes)?;
                        record.holes = record.size.saturating_sub(data);
                        node.reported_holes.store(record.holes, Ordering::Release);
                    }
                    record
                }
                Err(snapshot) => {
                    node.reported_holes.store(snapshot.holes, Ordering::Release);
                    snapshot
                }
            };
            overlay_atime(waiting, &mut record);
            return Ok(record);
        }
        let mut record = self.record(ino)?;
        overlay_atime(waiting, &mut record);
        Ok(record)
    }

    /// Looks up a linked inode by its number.
    ///
    /// # Errors
    /// `NotFound` if the inode does not exist or has been unlinked.
    pub fn by_number(&self, ino: Ino) -> Result<(Ino, InodeRecord), VfsError> {
        let record = self.record(ino)?;
        if record.nlink == 0 {
            return Err(MetadataError::NotFound.into());
        }
        Ok((ino, record))
    }

    /// Implements `chmod`, `chown`, `truncate` and `utimens`. The kernel has already checked
    /// permissions.
    ///
    /// # Errors
    /// `EISDIR` or `EINVAL` for a size change of anything but a regular file; `ENOSPC` or `EFBIG`
    /// if the file cannot grow.
    pub fn set_attributes(&self, ino: Ino, set: &SetAttr) -> Result<InodeRecord, VfsError> {
        self.refuse_read_only(&[ino])?;
        let flags = self.flags(ino)?;
        if set.is_touch() {
            flags.permit_addition()?;
        } else {
            flags.permit_change()?;
        }
        if let Some(size) = set.size {
            let node = self.node(ino)?;
            match node.row().kind {
                FileKind::File => {}
                FileKind::Directory => return Err(rustix::io::Errno::ISDIR.into()),
                _ => return Err(rustix::io::Errno::INVAL.into()),
            }
            self.truncate_node(&node, size, None)?;
            if let Some(id) = set.handle {
                self.handle(id)?.note_write();
            }
            if node.opens.load(Ordering::Acquire) == 0 {
                self.commit_later(&node);
            }
        }
        let now = self.now();
        let time = |time: Option<Option<Timestamp>>| time.map(|time| time.unwrap_or(now));
        let (atime, mtime) = (time(set.atime), time(set.mtime));
        let owner_changes = set.uid.is_some() || set.gid.is_some();
        let rows = set.mode.is_some()
            || owner_changes
            || set.no_privileges
            || atime.is_some()
            || mtime.is_some();
        if !rows {
            return self.attributes(ino);
        }
        // Hold the state lock. A concurrent commit would overwrite this mtime, and its content
        // would be missing from the record applied below.
        let node = self.nodes.get(ino);
        let mut state = node.as_ref().map(|node| self.write_node(node)).transpose()?;
        if atime.is_some() {
            self.pending_atimes.forget(ino);
        }
        let row = self.namespace.update_inode(ino, &mut |inode| {
            if let Some(mode) = set.mode {
                inode.mode = mode & 0o7777;
            }
            inode.uid = set.uid.unwrap_or(inode.uid);
            inode.gid = set.gid.unwrap_or(inode.gid);
            // Linux clears the bits even for root (chown(2)).
            let revoked = set.no_privileges || (owner_changes && set.mode.is_none());
            if revoked && inode.kind == FileKind::File {
                inode.mode &= !privileges(inode.mode);
            }
            inode.atime = atime.unwrap_or(inode.atime);
            inode.mtime = mtime.unwrap_or(inode.mtime);
            inode.ctime = now;
            Ok(())
        })?;
        self.inodes.invalidate(ino);
        if let (Some(node), Some(mut state)) = (&node, state.take()) {
            state.apply_stored_record(row);
            if let Some(mtime) = mtime {
                state.record.mtime = mtime;
                if node.pending.is_journaled() {
                    self.namespace.set_chain_mtime(ino, mtime)?;
                } else if state.dirty {
                    // The staged record has an mtime of its own.
                    node.pending.changed();
                }
            }
        } else {
            // It may have been opened meanwhile.
            self.reload(&[ino])?;
        }
        self.attributes(ino)
    }

    /// Returns whether a write or a change of owner would clear setuid or setgid.
    ///
    /// # Errors
    /// `NotFound` if the inode does not exist.
    pub fn has_privileges(&self, ino: Ino) -> Result<bool, VfsError> {
        let file = |row: &InodeRecord| row.kind == FileKind::File && privileges(row.mode) != 0;
        if let Some(node) = self.nodes.get(ino) {
            return Ok(node
                .read_or_snapshot()
                .map_or_else(|snapshot| file(&snapshot), |state| file(&state.record)));
        }
        Ok(file(&self.record(ino)?))
    }

    /// Clears setuid and setgid before an unprivileged write, and invalidates the kernel's cached
    /// attributes.
    ///
    /// # Errors
    /// Fails if the metadata cannot be updated.
    pub fn revoke_privileges(&self, ino: Ino) -> Result<(), VfsError> {
        if self.has_privileges(ino)? {
            self.set_attributes(ino, &SetAttr { no_privileges: true, ..SetAttr::default() })?;
            self.changed_behind(ino);
        }
        Ok(())
    }

    /// Returns the space at an inode: that of the local disk, or of the smallest enclosing quota if
    /// that is smaller. Never contacts a backend.
    ///
    /// # Errors
    /// `EIO` if the usage cannot be read.
    pub fn stat_fs(&self, ino: Ino) -> Result<StatFs, VfsError> {
        let usage = self.store.usage()?;
        let stats = self.namespace.stats();
        // Dirty data in memory will need disk space too.
        let owed = self.owed_bytes.load(std::sync::atomic::Ordering::Relaxed);
        let available = usage.available_bytes.saturating_sub(owed);
        let places = self.replicator.registry().places();
        let on_backends = places.storable_bytes(self.replicator.policies().base().min);
        let (capacity, available) = match on_backends.filter(|_| places.is_local_cache()) {
            Some(free) => (stats.bytes.saturating_add(free), free),
            None => (usage.capacity_bytes, available),
        };
        let mut stat = StatFs {
            capacity,
            free: available,
            available,
            inodes: stats.files + stats.directories,
            free_inodes: u64::from(u32::MAX),
        };
        let quotas = match self.namespace.quotas_at(ino) {
            Err(MetadataError::NotFound) => Vec::new(),
            other => other?,
        };
        for quota in quotas.iter().rev() {
            if let Some(limit) = quota.limits.bytes {
                let left = limit.saturating_sub(quota.bytes);
                stat.available = stat.available.min(left);
                if limit < stat.capacity {
                    (stat.capacity, stat.free) = (limit, left);
                }
            }
            if let Some(limit) = quota.limits.inodes {
                stat.inodes = quota.inodes;
                stat.free_inodes = stat.free_inodes.min(limit.saturating_sub(quota.inodes));
            }
        }
        Ok(stat)
    }
}
