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

/// The bits of a file that a change of its bytes or its owner takes from it. Setgid
/// without execution by the group is no privilege but a mark for locking (chown(2)).
const fn privileges(mode: u32) -> u32 {
    let group = if mode & GROUP_EXEC == 0 { 0 } else { SETGID };
    mode & (SETUID | group)
}

/// A setattr request; `None` keeps.
#[derive(Debug, Clone, Copy, Default)]
pub struct SetAttr {
    /// Permission bits.
    pub mode: Option<u32>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Length of a file.
    pub size: Option<u64>,
    /// The descriptor that the length is set by.
    pub handle: Option<HandleId>,
    /// Access time; `Some(None)` is now.
    pub atime: Option<Option<Timestamp>>,
    /// Modification time; `Some(None)` is now.
    pub mtime: Option<Option<Timestamp>>,
    /// Takes setuid and setgid from a file: who changes its bytes may not set them.
    pub no_privileges: bool,
}

/// statfs. Sizes in bytes.
#[derive(Debug, Clone, Copy)]
pub struct StatFs {
    /// In all.
    pub capacity: u64,
    /// Not in use.
    pub free: u64,
    /// What can be written.
    pub available: u64,
    /// Inodes in use.
    pub inodes: u64,
    /// Inodes that may be made.
    pub free_inodes: u64,
}

impl Vfs {
    /// The attributes as readers see them.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn attributes(&self, ino: Ino) -> Result<InodeRecord, VfsError> {
        // Before the row: a time that is written in between is in the row.
        let waiting = self.pending_atimes.get(ino);
        if let Some(node) = self.nodes.get(ino) {
            let mut record = match node.read_or_snapshot() {
                Ok(state) => {
                    let mut record = state.record.clone();
                    if let Some(staging) = &state.staging {
                        // Until the commit counts leaves: what the disk below has.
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

    /// An inode that has a name, by its number.
    ///
    /// # Errors
    /// `NotFound`: there is none, or it is removed.
    pub fn by_number(&self, ino: Ino) -> Result<(Ino, InodeRecord), VfsError> {
        let record = self.record(ino)?;
        if record.nlink == 0 {
            return Err(MetadataError::NotFound.into());
        }
        Ok((ino, record))
    }

    /// chmod, chown, truncate, utimens. The kernel has checked permissions.
    ///
    /// # Errors
    /// EINVAL, EISDIR for a size of something else; ENOSPC, EFBIG.
    pub fn set_attributes(&self, ino: Ino, set: &SetAttr) -> Result<InodeRecord, VfsError> {
        self.refuse_read_only(&[ino])?;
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
        // Under the state's lock: a commit beside would put its own mtime over
        // this one, and its content would not be in the row that we take.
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
            // Linux does so for root, too (chown(2)).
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
                if state.dirty {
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

    /// Whether a change of its bytes or its owner takes setuid or setgid from it.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn has_privileges(&self, ino: Ino) -> Result<bool, VfsError> {
        let file = |row: &InodeRecord| row.kind == FileKind::File && privileges(row.mode) != 0;
        if let Some(node) = self.nodes.get(ino) {
            return Ok(node
                .read_or_snapshot()
                .map_or_else(|snapshot| file(&snapshot), |state| file(&state.record)));
        }
        Ok(file(&self.record(ino)?))
    }

    /// Before a write of somebody who may not set them: takes setuid and setgid from the
    /// file, and the kernel learns of it.
    ///
    /// # Errors
    /// Of the metadata.
    pub fn revoke_privileges(&self, ino: Ino) -> Result<(), VfsError> {
        if self.has_privileges(ino)? {
            self.set_attributes(ino, &SetAttr { no_privileges: true, ..SetAttr::default() })?;
            self.changed_behind(ino);
        }
        Ok(())
    }

    /// Space at an inode: of the disk below, or of the smallest quota above it if
    /// that is smaller. Never asks a backend.
    ///
    /// # Errors
    /// EIO.
    pub fn stat_fs(&self, ino: Ino) -> Result<StatFs, VfsError> {
        let usage = self.store.usage()?;
        let stats = self.namespace.stats();
        // What is in memory will be on the disk.
        let owed = self.owed_bytes.load(std::sync::atomic::Ordering::Relaxed);
        let available = usage.available_bytes.saturating_sub(owed);
        let mut stat = StatFs {
            capacity: usage.capacity_bytes,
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
