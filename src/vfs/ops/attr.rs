//! Attribute operations: `getattr`, `setattr`, `statfs`, the flags of chattr(1), and quotas.
//!
//! The attributes that a program sees are the stored record, overlaid with what is still in memory:
//! the size and times of uncommitted writes, and a pending access time. A change of size goes to
//! the file's staging, like a write. Any other change is stored in the metadata, and then applied
//! to the open file.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cairnfs_base::runtime::{Clock, SavedAttributes};
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{FileKind, Ino, Timestamp, acl};
use cairnfs_metadata::{
    Chains, Checks, Database, InodeEditor, InodeFlags, InodeRecord, MetadataError, QuotaLimits,
    QuotaManager, QuotaMeter, QuotaUsage, SetAttributes, Tree, XattrEditor, XattrFlags,
};
use cairnfs_replication::Replicator;
use cairnfs_store::LocalStore;
use serde::{Deserialize, Serialize};

use super::write::FileWriter;
use crate::base::Base;
use crate::base::access::WriteAccess;
use crate::base::budget::DirtyBudget;
use crate::base::following::FollowedTree;
use crate::base::inodes::Inodes;
use crate::base::locks::FileLocks;
use crate::base::policies::Policies;
use crate::base::read_times::ReadTimes;
use crate::cache::inodes::InodeCache;
use crate::cache::kernel::KernelCaches;
use crate::cache::pending_atimes::overlay_atime;
use crate::error::Result;
use crate::handle::{HandleId, HandleTable};
use crate::node::{Node, NodeTable};
use crate::node_state::NodeState;
use crate::shared::Shared;
use crate::write::WritePath;
use crate::write::commit::Committer;

const SETUID: u32 = 0o4000;
const SETGID: u32 = 0o2000;
const GROUP_EXEC: u32 = 0o010;
const GROUP_AND_OTHERS: u32 = 0o077;
const PERMISSION_BITS: u32 = 0o7777;

/// Returns the mode bits that a write or a change of owner clears. Setgid without group execute
/// marks mandatory locking and grants no privilege, so it is kept (chown(2)).
const fn privilege_bits(mode: u32) -> u32 {
    let group = if mode & GROUP_EXEC == 0 { 0 } else { SETGID };
    mode & (SETUID | group)
}

/// A `setattr` request. Fields that are `None` stay unchanged.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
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
    /// Returns whether the request changes no more than a write would, like `touch` without a date.
    fn is_touch(&self) -> bool {
        let changes_only_times =
            self.mode.is_none() && !self.changes_owner() && self.size.is_none();
        changes_only_times
            && matches!((self.atime, self.mtime), (None, None) | (Some(None), Some(None)))
    }

    fn changes_owner(&self) -> bool {
        self.uid.is_some() || self.gid.is_some()
    }

    /// Returns whether the request changes anything but the size.
    fn changes_record(&self) -> bool {
        self.mode.is_some()
            || self.changes_owner()
            || self.no_privileges
            || self.atime.is_some()
            || self.mtime.is_some()
    }

    /// Applies the mode, owner and times to a record, as a change at the time `now`.
    fn apply_to(&self, inode: &mut InodeRecord, now: Timestamp) {
        if let Some(mode) = self.mode {
            inode.mode = mode & PERMISSION_BITS;
        }
        inode.uid = self.uid.unwrap_or(inode.uid);
        inode.gid = self.gid.unwrap_or(inode.gid);

        // Linux clears the bits even for root (chown(2)).
        let clears_privileges = self.no_privileges || (self.changes_owner() && self.mode.is_none());
        if clears_privileges && inode.kind == FileKind::File {
            inode.mode &= !privilege_bits(inode.mode);
        }

        if let Some(atime) = self.atime {
            inode.atime = atime.unwrap_or(now);
        }
        if let Some(mtime) = self.mtime {
            inode.mtime = mtime.unwrap_or(now);
        }
        inode.ctime = now;
    }
}

/// The result of `statfs`. Sizes are in bytes.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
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

impl StatFs {
    /// Reduces the figures to what a quota allows.
    fn limit_to(&mut self, quota: &QuotaUsage) {
        if let Some(limit) = quota.limits.bytes {
            let remaining = limit.saturating_sub(quota.bytes);
            self.available = self.available.min(remaining);
            if limit < self.capacity {
                self.capacity = limit;
                self.free = remaining;
            }
        }

        if let Some(limit) = quota.limits.inodes {
            self.inodes = quota.inodes;
            self.free_inodes = self.free_inodes.min(limit.saturating_sub(quota.inodes));
        }
    }
}

component! {
    /// Reads and changes the attributes of inodes.
    pub(crate) struct Attributes(
        shared: &Shared,
        base: &Base,
        write: &WritePath,
        writer: &Arc<FileWriter>,
    ) {
        chains: Arc<Chains> = Arc::clone(&shared.namespace.chains),
        db: Arc<Database> = Arc::clone(&shared.namespace.db),
        inode_editor: Arc<InodeEditor> = Arc::clone(&shared.namespace.inodes),
        quota: Arc<QuotaManager> = Arc::clone(&shared.namespace.quota),
        quota_meter: Arc<QuotaMeter> = Arc::clone(&shared.namespace.quota_meter),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        xattr_editor: Arc<XattrEditor> = Arc::clone(&shared.namespace.xattrs),
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        handles: Arc<HandleTable> = Arc::clone(&shared.handles),
        inode_cache: Arc<InodeCache> = Arc::clone(&shared.inode_cache),
        kernel: Arc<KernelCaches> = Arc::clone(&base.kernel),
        budget: Arc<DirtyBudget> = Arc::clone(&base.budget),
        locks: Arc<FileLocks> = Arc::clone(&base.locks),
        following: Arc<FollowedTree> = Arc::clone(&base.following),
        access: Arc<WriteAccess> = Arc::clone(&base.access),
        inodes: Arc<Inodes> = Arc::clone(&base.inodes),
        read_times: Arc<ReadTimes> = Arc::clone(&base.read_times),
        policies: Arc<Policies> = Arc::clone(&base.policies),
        committer: Arc<Committer> = Arc::clone(&write.committer),
        writer: Arc<FileWriter> = Arc::clone(writer),
    }
}

impl Attributes {
    /// Returns the attributes as readers see them, including uncommitted changes.
    pub fn get(&self, ino: Ino) -> Result<InodeRecord> {
        // Only a follower, which shows another machine's changes, has a view to hold still. It also
        // shows the small changes (patches) that the other machine has not committed yet.
        let Some(_view) = self.following.stable_view() else { return self.own_attributes(ino) };
        let mut record = self.own_attributes(ino)?;
        self.following.apply_patches(ino, &mut record);
        Ok(record)
    }

    /// Returns the attributes with this mount's own uncommitted changes, but without the patches
    /// that a follower has received.
    fn own_attributes(&self, ino: Ino) -> Result<InodeRecord> {
        // Fetch the pending atime first: if it is written in between, the record has it.
        let pending_atime = self.read_times.atimes.pending(ino);
        let mut record = match self.nodes.get(ino) {
            Some(node) => Self::node_attributes(&node)?,
            None => self.inodes.record(ino)?,
        };
        overlay_atime(pending_atime, &mut record);
        Ok(record)
    }

    /// Returns the attributes of an open or dirty file, and remembers the holes that they report.
    fn node_attributes(node: &Node) -> Result<InodeRecord> {
        let state = match node.read_or_snapshot() {
            Ok(state) => state,
            Err(snapshot) => {
                node.reported_holes.store(snapshot.holes, Ordering::Release);
                return Ok(snapshot);
            }
        };

        let mut record = state.record().clone();
        if let Some(staging) = state.staging() {
            // Only the commit finds out which blocks are all zeros. Until then, report the
            // allocation on the local disk.
            let data_bytes = staging.data_bytes(record.holes)?;
            record.holes = record.size.saturating_sub(data_bytes);
            node.reported_holes.store(record.holes, Ordering::Release);
        }
        Ok(record)
    }

    /// Implements `chmod`, `chown`, `truncate` and `utimens`. The kernel has already checked
    /// permissions.
    pub fn set_attributes(&self, ino: Ino, set: &SetAttr, checks: Checks) -> Result<InodeRecord> {
        self.access.refuse_read_only(&[ino])?;
        let flags = self.inodes.flags(ino)?.in_force(checks);
        if set.is_touch() {
            flags.permit_addition()?;
        } else {
            flags.permit_change()?;
        }

        if let Some(size) = set.size {
            self.set_size(ino, size, set.handle, checks)?;
        }
        self.update_record(ino, set)?;
        self.get(ino)
    }

    fn set_size(
        &self,
        ino: Ino,
        size: u64,
        handle: Option<HandleId>,
        checks: Checks,
    ) -> Result<()> {
        let node = self.inodes.node(ino)?;
        match node.row().kind {
            FileKind::File => {}
            FileKind::Directory => return Err(rustix::io::Errno::ISDIR.into()),
            _ => return Err(rustix::io::Errno::INVAL.into()),
        }

        self.writer.truncate_node(&node, size, None, checks)?;
        if let Some(id) = handle {
            self.handles.get(id)?.note_write();
        }

        // No close will commit a file that is not open.
        if node.opens.load(Ordering::Acquire) == 0 {
            self.committer.commit_later(&node);
        }
        Ok(())
    }

    /// Applies the mode, owner and times of `set` to the stored record and to the open file.
    fn update_record(&self, ino: Ino, set: &SetAttr) -> Result<()> {
        let now = self.clock.now();
        if !set.changes_record() {
            return Ok(());
        }

        // Hold the state lock. A concurrent commit would overwrite this mtime, and its content
        // would be missing from the record applied below.
        let node = self.nodes.get(ino);
        let mut state = node.as_ref().map(|node| self.locks.write_node(node)).transpose()?;
        if set.atime.is_some() {
            self.read_times.atimes.forget(ino);
        }

        let record = self.inode_editor.update_inode(ino, &mut |inode| {
            set.apply_to(inode, now);
            Ok(())
        })?;

        self.inode_cache.invalidate(ino);
        if let Some(node) = &node
            && let Some(mut state) = state.take()
        {
            state.apply_stored_record(record);
            if let Some(mtime) = set.mtime {
                self.set_mtime_of_open_file(node, &mut state, mtime.unwrap_or(now))?;
            }
        } else {
            // The file may have been opened since its node was looked up.
            self.inodes.reload(&[ino])?;
        }

        Ok(())
    }

    /// Gives an open file its new mtime. Its journal patches and the record of its staged data each
    /// store an mtime of their own, which must be updated too.
    fn set_mtime_of_open_file(
        &self,
        node: &Node,
        state: &mut NodeState,
        mtime: Timestamp,
    ) -> Result<()> {
        state.set_mtime(mtime);
        if node.pending.is_journaled() {
            self.chains.set_mtime(node.ino, mtime)?;
        } else if state.is_dirty() {
            // Count this as a change, so that the record of the staged data is written again.
            node.pending.note_change(self.clock.instant());
        }
        Ok(())
    }

    /// Returns whether a write or a change of owner would clear setuid or setgid.
    pub fn has_privileges(&self, ino: Ino) -> Result<bool> {
        let is_privileged = |record: &InodeRecord| {
            record.kind == FileKind::File && privilege_bits(record.mode) != 0
        };
        let Some(node) = self.nodes.get(ino) else {
            return Ok(is_privileged(&self.inodes.record(ino)?));
        };
        match node.read_or_snapshot() {
            Ok(state) => Ok(is_privileged(state.record())),
            Err(snapshot) => Ok(is_privileged(&snapshot)),
        }
    }

    /// Clears setuid and setgid before an unprivileged write, and invalidates the kernel's cached
    /// attributes.
    pub fn revoke_privileges(&self, ino: Ino, checks: Checks) -> Result<()> {
        if self.has_privileges(ino)? {
            let set = SetAttr { no_privileges: true, ..SetAttr::default() };
            self.set_attributes(ino, &set, checks)?;
            self.kernel.invalidate_attributes(ino);
        }
        Ok(())
    }

    /// Returns the space that is available at an inode. This is the space of the local disk, unless
    /// [`Self::remote_free_bytes`] applies, and is limited by any enclosing quotas. Never contacts
    /// a backend.
    pub fn stat_fs(&self, ino: Ino) -> Result<StatFs> {
        let usage = self.store.usage()?;
        let stats = self.db.stats();

        // Dirty data in memory will need disk space too.
        let free_locally = usage.available_bytes.saturating_sub(self.budget.owed_bytes());
        let (capacity, available) = match self.remote_free_bytes(free_locally) {
            Some(free) => ((stats.bytes + stats.ignored_bytes).saturating_add(free), free),
            None => (usage.capacity_bytes, free_locally),
        };

        let mut stat = StatFs {
            capacity,
            free: available,
            available,
            inodes: stats.files + stats.ignored_files + stats.directories,
            free_inodes: u64::from(u32::MAX),
        };

        let quotas = match self.quota_meter.quotas_at(ino) {
            Err(MetadataError::NotFound) => Vec::new(),
            other => other?,
        };
        for quota in quotas.iter().rev() {
            stat.limit_to(quota);
        }

        Ok(stat)
    }

    /// Returns the free space elsewhere, if that limits writes instead of the local disk.
    ///
    /// When the local store is only a cache, the backends' space takes the place of its own. In a
    /// cluster, writes must also fit on the voting stores, which are the nodes' own disks.
    fn remote_free_bytes(&self, free_locally: u64) -> Option<u64> {
        let locations = self.replicator.registry().locations();
        let free_on_backends = if locations.is_local_cache() {
            locations.storable_bytes(&self.replicator.policies().base())
        } else {
            None
        };

        match self.replicator.voter_space().free_space() {
            Some(free) if free < free_on_backends.unwrap_or(free_locally) => Some(free),
            _ => free_on_backends,
        }
    }

    /// Replaces the flags of chattr(1), which are stored as an extended attribute. The caller has
    /// checked the privilege.
    pub fn set_flags(&self, ino: Ino, flags: InodeFlags) -> Result<()> {
        if self.inodes.flags(ino)? == flags {
            return Ok(());
        }

        self.access.refuse_read_only(&[ino])?;
        self.locks.refuse_busy(ino)?;
        let name = InodeFlags::ATTRIBUTE.as_bytes();
        if flags.is_empty() {
            self.xattr_editor.remove_xattr(ino, name, self.clock.now())?;
        } else {
            self.xattr_editor.set_xattr(
                ino,
                name,
                &flags.letters(),
                XattrFlags::CREATE_OR_REPLACE,
                self.clock.now(),
            )?;
        }

        self.inodes.invalidate_attributes(ino)
    }

    /// Sets a directory's quota. Returns its usage, including uncommitted writes, once the quota is
    /// enforced.
    pub fn set_quota(&self, ino: Ino, limits: QuotaLimits) -> Result<QuotaUsage> {
        self.access.refuse_read_only(&[ino])?;
        self.quota.set_quota(ino, limits, self.clock.now(), &mut || self.charge_dirty_files())?;

        self.inodes.reload(&[ino])?;
        let quotas = self.quota_meter.quotas_at(ino)?;
        let own = quotas.into_iter().find(|quota| quota.ino == ino);
        own.ok_or_else(|| MetadataError::NotFound.into())
    }

    /// Charges the quotas for the changes of size that have not been committed yet.
    fn charge_dirty_files(&self) -> Result<(), MetadataError> {
        for node in self.nodes.all() {
            let state = node.state.write();
            let growth = state.growth_at(state.record().size);
            if state.is_dirty() && growth != 0 {
                // The file has grown already, so a quota cannot refuse it.
                let forced = true;
                self.quota_meter.stage_growth(node.ino, growth, forced)?;
            }
        }
        Ok(())
    }

    pub fn remove_quota(&self, ino: Ino) -> Result<()> {
        self.access.refuse_read_only(&[ino])?;
        self.quota.remove_quota(ino, self.clock.now())?;
        self.inodes.reload(&[ino])
    }

    /// Sets the times of a directory that an import has filled, and invalidates the kernel's
    /// listing of it.
    pub fn set_times(&self, ino: Ino, times: &SetAttributes) -> Result<()> {
        self.inode_editor.set_attributes(ino, times)?;
        self.kernel.invalidate_listing(ino);
        self.inodes.reload(&[ino])
    }

    /// Prepares a directory to be restored to the state `old`, so that nobody gains access
    /// meanwhile. Removes the permissions of the group and of others that `old` does not grant, or
    /// all of them if the owner, group or ACL differs. Returns whether the mode has changed.
    pub fn restrict_to(&self, ino: Ino, old: &SavedAttributes) -> Result<bool> {
        let current = self.inodes.record(ino)?;
        let has_acl = self.tree.list_xattrs(ino)?.iter().any(|name| name == acl::ACCESS);
        let current_acl = if has_acl { Some(self.tree.get_xattr(ino, acl::ACCESS)?) } else { None };
        let old_acl = old.xattrs.iter().find(|(name, _)| name == acl::ACCESS).map(|(_, list)| list);
        let has_same_users =
            current.uid == old.uid && current.gid == old.gid && current_acl.as_ref() == old_acl;

        let bits_to_clear =
            if has_same_users { GROUP_AND_OTHERS & !old.mode } else { GROUP_AND_OTHERS };
        if current.mode & bits_to_clear == 0 {
            return Ok(false);
        }
        self.access.refuse_read_only(&[ino])?;
        let mode =
            SetAttributes { mode: Some(current.mode & !bits_to_clear), ..SetAttributes::default() };
        self.inode_editor.set_attributes(ino, &mode)?;
        self.inodes.invalidate_attributes(ino)?;
        Ok(true)
    }

    /// Gives a directory the mode, owner, extended attributes, policy rule and modification time of
    /// an earlier state. `old` must lack the flags, which would keep its entries from being restored.
    pub fn restore_attributes(&self, ino: Ino, old: &SavedAttributes, rule: &str) -> Result<()> {
        self.access.refuse_read_only(&[ino])?;
        self.inodes.flags(ino)?.permit_change()?;
        if self.inodes.record(ino)?.policy != rule {
            self.policies.restore_rule(ino, rule)?;
        }
        self.restrict_to(ino, old)?;
        let owner =
            SetAttributes { uid: Some(old.uid), gid: Some(old.gid), ..SetAttributes::default() };
        self.inode_editor.set_attributes(ino, &owner)?;

        let now = self.clock.now();
        for name in self.tree.list_xattrs(ino)? {
            if old.xattrs.iter().all(|(kept, _)| *kept != name) {
                self.xattr_editor.remove_xattr(ino, &name, now)?;
            }
        }

        for (name, value) in &old.xattrs {
            self.xattr_editor.set_xattr(ino, name, value, XattrFlags::CREATE_OR_REPLACE, now)?;
        }

        let attributes = SetAttributes {
            mode: Some(old.mode),
            mtime: Some(old.mtime),
            ctime: Some(now),
            ..SetAttributes::default()
        };
        self.inode_editor.set_attributes(ino, &attributes)?;
        self.inodes.invalidate_attributes(ino)
    }
}
