//! Directory operations: lookup, create, link, unlink, rename and listing.
//!
//! A change of a name is a metadata transaction under its directory's lock. Before the lock is
//! released, the cached records of the inodes involved are refreshed, and the cached CIDs (content
//! hashes) of the directory and its ancestors are invalidated. An inode that loses its last name
//! goes to [`Orphans`], which deletes it once nothing refers to it.
//!
//! A request that would have to wait for the lock of a busy file fails early (`refuse_busy`), and
//! is repeated later.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairnfs_base::runtime::Clock;
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{
    Checks, Created, Database, DentryRecord, Entries, EntryName, InodeRecord, MetadataError,
    NewNode, PolicyEffects, RenameMode, Renamer, Tree,
};
use cairnfs_replication::Replicator;
use serde::{Deserialize, Serialize};

use super::attr::Attributes;
use super::orphans::Orphans;
use crate::base::Base;
use crate::base::access::WriteAccess;
use crate::base::ignoring::Ignoring;
use crate::base::inodes::Inodes;
use crate::base::locks::FileLocks;
use crate::base::policies::Policies;
use crate::base::read_times::ReadTimes;
use crate::base::rule_transfers::RuleTransfers;
use crate::cache::directory_cids::DirectoryCidCache;
use crate::cache::inodes::InodeCache;
use crate::cut::bursts::Bursts;
use crate::cut::restore_point::PointMaker;
use crate::error::Result;
use crate::node::NodeTable;
use crate::shared::Shared;
use crate::write::WritePath;
use crate::write::commit::Committer;

/// The time for which a removal waits for the commit of its file, which may have to download.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The cookies of `.` and `..`. A *cookie* is the offset at which a listing resumes after an entry.
/// Those of stored entries start at 16.
const DOT_COOKIE: u64 = 1;
const DOT_DOT_COOKIE: u64 = 2;
/// Entries read per page: slightly more than the 128 short names that fit in a page of the kernel's
/// buffer.
const PAGE_ENTRIES: usize = 130;
/// Entries in the first page, which is smaller because the first reply may end early.
const FIRST_PAGE_ENTRIES: usize = 16;

/// A directory entry as returned by `readdir`.
#[derive(Debug, Clone, Serialize, Deserialize)]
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

impl DirEntry {
    pub(crate) fn is_dot(&self) -> bool {
        matches!(self.name.as_slice(), b"." | b"..")
    }
}

/// The ignored files that a call has protected, by giving them a new name. The call is complete once
/// it has waited for them as a `close` would.
pub(crate) type NewlyProtected = Vec<Ino>;

component! {
    /// Changes names, each under its directory's lock.
    pub(crate) struct Directories(
        shared: &Shared,
        base: &Base,
        write: &WritePath,
        restore_points: &Arc<PointMaker>,
        attributes: &Arc<Attributes>,
        orphans: &Arc<Orphans>,
    ) {
        db: Arc<Database> = Arc::clone(&shared.namespace.db),
        entries: Arc<Entries> = Arc::clone(&shared.namespace.entries),
        renamer: Arc<Renamer> = Arc::clone(&shared.namespace.renamer),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        inode_cache: Arc<InodeCache> = Arc::clone(&shared.inode_cache),
        directory_cids: Arc<DirectoryCidCache> = Arc::clone(&shared.directory_cids),
        bursts: Arc<Bursts> = Arc::clone(&shared.bursts),
        locks: Arc<FileLocks> = Arc::clone(&base.locks),
        access: Arc<WriteAccess> = Arc::clone(&base.access),
        inodes: Arc<Inodes> = Arc::clone(&base.inodes),
        read_times: Arc<ReadTimes> = Arc::clone(&base.read_times),
        policies: Arc<Policies> = Arc::clone(&base.policies),
        ignoring: Arc<Ignoring> = Arc::clone(&base.ignoring),
        rule_transfers: Arc<RuleTransfers> = Arc::clone(&base.rule_transfers),
        committer: Arc<Committer> = Arc::clone(&write.committer),
        restore_points: Arc<PointMaker> = Arc::clone(restore_points),
        attributes: Arc<Attributes> = Arc::clone(attributes),
        orphans: Arc<Orphans> = Arc::clone(orphans),
    }
}

impl Directories {
    /// Returns the inode number and the attributes of `name` in `parent`.
    pub fn lookup(&self, parent: Ino, name: &Name) -> Result<(Ino, InodeRecord)> {
        let dentry = self.tree.lookup(parent, name)?;
        Ok((dentry.ino, self.attributes.get(dentry.ino)?))
    }

    /// Returns the inode that has `name` in `parent`, if any.
    fn find(&self, parent: Ino, name: &Name) -> Result<Option<Ino>> {
        match self.tree.lookup(parent, name) {
            Ok(dentry) => Ok(Some(dentry.ino)),
            Err(MetadataError::NotFound) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Creates a file, directory, symlink or special file under a new inode number.
    pub fn create(&self, parent: Ino, name: &Name, node: &NewNode) -> Result<Created> {
        self.access.refuse_read_only(&[parent])?;
        let created = self.create_as(self.db.next_ino()?, parent, name, node, Checks::All)?;
        self.ignoring.return_exemptions(EntryName { parent, name });
        Ok(created)
    }

    /// Repeats a creation that the cluster's previous leader had not replicated, under the same
    /// inode number. `name` is `None` for a file from `O_TMPFILE`. No flag or quota refuses it.
    pub fn create_again(
        &self,
        ino: Ino,
        parent: Ino,
        name: Option<&Name>,
        node: &NewNode,
    ) -> Result<Created> {
        self.access.refuse_read_only(&[parent])?;
        self.db.reserve_ino(ino)?;
        if let Some(name) = name {
            return self.create_as(ino, parent, name, node, Checks::Replay);
        }

        // A file without a name does not keep its directory from being removed, so the directory
        // may be gone. The root then takes its place.
        let has_parent = self.tree.linked_inode(parent)?.is_some();
        let parent = if has_parent { parent } else { Ino::ROOT };
        Ok(self.entries.with_checks(Checks::Replay).create_unnamed_as(ino, parent, node)?)
    }

    fn create_as(
        &self,
        ino: Ino,
        parent: Ino,
        name: &Name,
        node: &NewNode,
        checks: Checks,
    ) -> Result<Created> {
        let _directory_lock = self.inodes.lock_directory(parent);
        // Read the cache's versions first, so that a record is not cached if it changes meanwhile.
        let parent_version = self.inode_cache.version(parent);
        let child_version = self.inode_cache.version(ino);
        let mut created = self.entries.with_checks(checks).create_as(ino, parent, name, node)?;
        if node.kind == FileKind::File {
            self.bursts.note_new_file();
            // Cache the record, because an open usually follows.
            self.inode_cache.insert(ino, created.inode.clone(), child_version);
        }

        match &created.directory {
            // The kernel requests the directory's attributes next.
            Some(directory) if self.nodes.get(parent).is_none() => {
                self.inode_cache.replace(parent, directory.clone(), parent_version);
            }
            _ => self.inodes.reload(&[parent])?,
        }
        self.inodes.invalidate_directory_cids(parent)?;

        if let Some(inode) = self.rule_transfers.note_creation(ino, EntryName { parent, name })? {
            created.inode = inode;
        }
        Ok(created)
    }

    pub fn read_link(&self, ino: Ino) -> Result<Vec<u8>> {
        let record = self.inodes.record(ino)?;
        match record.kind {
            FileKind::Symlink => {
                self.read_times.atimes.note_read(ino, &record);
                Ok(record.target)
            }
            _ => Err(rustix::io::Errno::INVAL.into()),
        }
    }

    /// Gives an inode another name.
    pub fn link(
        &self,
        ino: Ino,
        parent: Ino,
        name: &Name,
        checks: Checks,
    ) -> Result<NewlyProtected> {
        let entry = EntryName { parent, name };
        self.access.refuse_read_only(&[ino, parent])?;
        self.locks.refuse_busy(ino)?;
        self.refuse_unprotectable(ino, entry)?;

        let _directory_lock = self.inodes.lock_directory(parent);
        let before = self.inodes.record(ino)?;
        let old_parent = before.parent;
        let policies = self.policies_if_protected(Some(ino), parent)?;
        self.entries.with_checks(checks).link_under(ino, entry, self.clock.now(), &policies)?;
        self.inodes.reload(&[ino, parent])?;

        // A file from `O_TMPFILE` that was closed without a name has not been committed.
        if let Some(node) = self.nodes.get(ino)
            && node.linkable.swap(false, Ordering::AcqRel)
            && node.opens.load(Ordering::Acquire) == 0
        {
            self.committer.commit_later(&node);
        }

        let is_walk_requested = false;
        self.policies.reapply_policy_after_move(&[ino], old_parent, parent, is_walk_requested)?;
        self.inodes.invalidate_directory_cids(parent)?;
        self.ignoring.note_name_change()?;
        self.newly_protected(before.is_ignored.then_some(ino))
    }

    /// Returns the policy numbers that an inode needs in case its name in `directory` ends its being
    /// ignored.
    fn policies_if_protected(&self, ino: Option<Ino>, directory: Ino) -> Result<Vec<u32>> {
        match ino.filter(|_| self.ignoring.is_in_use()) {
            Some(ino) => self.ignoring.policies_in(directory, ino, &self.inodes.record(ino)?),
            None => Ok(Vec::new()),
        }
    }

    /// Fails if `entry` would protect an ignored file, but its policy fails writes during the present
    /// outage. The kernel takes an error to mean that no name has changed, so this must come first.
    fn refuse_unprotectable(&self, ino: Ino, entry: EntryName<'_>) -> Result<()> {
        let inode = self.inodes.record(ino)?;
        if !inode.is_ignored
            || inode.kind != FileKind::File
            || self.ignoring.is_ignored_name(entry, inode.kind)?
            || !self.ignoring.fails_when_degraded(entry.parent, &inode)?
        {
            return Ok(());
        }

        if let Some(node) = self.nodes.get(ino) {
            self.replicator.block_on(self.committer.begin_commit(&node))?;
        }
        self.ignoring.refuse_outage(entry.parent, &self.inodes.record(ino)?)
    }

    /// Returns the files among the inodes that `were_ignored` that no longer are, and has their
    /// replication begin.
    fn newly_protected(
        &self,
        were_ignored: impl IntoIterator<Item = Ino>,
    ) -> Result<NewlyProtected> {
        let mut files = Vec::new();
        for ino in were_ignored {
            let inode = self.inodes.record(ino)?;
            if inode.kind == FileKind::File && !inode.is_ignored {
                self.replicator.submit(inode.content.as_slice());
                self.ignoring.note_unsynced(ino);
                files.push(ino);
            }
        }
        Ok(files)
    }

    /// Prepares the move of whatever has the name `from`, which may take it across an ignore rule.
    /// Returns its inode, if the volume has had a rule.
    fn before_move(&self, from: EntryName<'_>, to: EntryName<'_>) -> Result<Option<Ino>> {
        if !self.ignoring.is_in_use() {
            return Ok(None);
        }
        let Some(ino) = self.find(from.parent, from.name)? else { return Ok(None) };

        let inode = self.inodes.record(ino)?;
        if inode.is_ignored {
            self.refuse_unprotectable(ino, to)?;
        } else if self.ignoring.is_ignored_name(to, inode.kind)? {
            // To history, this is a deletion.
            self.restore_points.before_removal(&inode);
        }
        Ok(Some(ino))
    }

    /// Removes a name that is not a directory's. An inode that is left unused is deleted with it.
    pub fn unlink(&self, parent: Ino, name: &Name, checks: Checks) -> Result<()> {
        self.access.refuse_read_only(&[parent])?;
        self.locks.refuse_busy_name(parent, name)?;
        self.orphans.release_reserve_if_full();
        self.commit_before_removal(parent, name)?;
        self.restore_points.before_unlink(parent, name);
        let _directory_lock = self.inodes.lock_directory(parent);

        // The transaction deletes the inode together with its name if `is_unused` says so. That
        // callback locks the inode's cache version until the transaction has ended, so that a
        // concurrent open either is seen by it, or sees the change and reloads the record.
        let mut version_guard = None;
        let is_unused = &mut |ino| {
            // The callback may be called again, and must then release its earlier lock first.
            version_guard = None;
            version_guard = Some(self.inode_cache.lock(ino));
            self.nodes.get(ino).is_none() && !self.orphans.has_ever_had_references()
        };
        let entries = self.entries.with_checks(checks);
        let unlinked = entries.unlink_unused(parent, name, self.clock.now(), is_unused);
        if let Some(mut guard) = version_guard.take()
            && let Ok((removed, _)) = &unlinked
        {
            guard.invalidate(removed.ino);
        }

        let (removed, is_deleted) = unlinked?;
        self.inodes.reload(&[parent])?;
        self.inodes.invalidate_directory_cids(parent)?;
        if is_deleted {
            return Ok(());
        }
        if removed.inode.nlink > 0 {
            self.ignoring.note_name_change()?;
        }
        self.orphans.after_unlink(removed)
    }

    pub fn remove_directory(&self, parent: Ino, name: &Name, checks: Checks) -> Result<()> {
        self.access.refuse_read_only(&[parent])?;
        self.orphans.release_reserve_if_full();
        self.restore_points.before_unlink(parent, name);
        self.ignoring.keep_exemptions(EntryName { parent, name })?;
        let _directory_lock = self.inodes.lock_directory(parent);
        let removed = self.entries.with_checks(checks).rmdir(parent, name, self.clock.now())?;
        self.inodes.reload(&[parent])?;
        self.inodes.invalidate_directory_cids(parent)?;
        self.directory_cids.remove(removed.ino);
        self.orphans.after_unlink(removed)
    }

    /// Implements `renameat2`.
    pub fn rename(
        &self,
        from: EntryName<'_>,
        to: EntryName<'_>,
        mode: RenameMode,
        checks: Checks,
    ) -> Result<NewlyProtected> {
        let EntryName { parent: old_parent, name: old_name } = from;
        let EntryName { parent: new_parent, name: new_name } = to;
        self.access.refuse_read_only(&[old_parent, new_parent])?;
        self.locks.refuse_busy_name(old_parent, old_name)?;
        self.locks.refuse_busy_name(new_parent, new_name)?;
        if matches!(mode, RenameMode::Replace) {
            self.commit_before_replacing(old_parent, old_name, new_parent, new_name)?;
            self.commit_before_removal(new_parent, new_name)?;
            self.restore_points.before_unlink(new_parent, new_name);
            self.ignoring.keep_exemptions(to)?;
        }

        let source = self.before_move(from, to)?;
        let exchanged =
            if mode == RenameMode::Exchange { self.before_move(to, from)? } else { None };

        let directory_locks = self.inodes.lock_two_directories(old_parent, new_parent);
        // If the two directories have different replication rules, a background walk has to apply
        // the new policy to everything that is moved.
        let effects = PolicyEffects {
            walk: self.policies.have_different_rules(old_parent, new_parent)?,
            transfer: self.rule_transfers.plan(from, to, mode)?,
            policies: self.policies_if_protected(source, new_parent)?,
            exchanged_policies: self.policies_if_protected(exchanged, old_parent)?,
        };
        let mut were_ignored = Vec::new();
        for ino in source.into_iter().chain(exchanged) {
            were_ignored.extend(self.tree.inode(ino)?.is_ignored.then_some(ino));
        }
        let renamer = self.renamer.with_checks(checks);
        let removed = renamer.rename(from, to, mode, self.clock.now(), &effects)?;

        // An exchange has moved two inodes, and any other rename one.
        let at_old_name = self.find(old_parent, old_name)?;
        let at_new_name = self.find(new_parent, new_name)?;
        let moved: Vec<Ino> = at_old_name.into_iter().chain(at_new_name).collect();

        self.inodes.reload(&[old_parent, new_parent])?;
        self.inodes.reload(&moved)?;
        self.policies.reapply_policy_after_move(&moved, old_parent, new_parent, effects.walk)?;
        let has_replaced_rule = removed.as_ref().is_some_and(|old| !old.inode.policy.is_empty());
        if effects.transfer.is_some() || has_replaced_rule {
            self.policies.definitions_changed();
        }
        if let (None, Some(ino)) = (at_old_name, at_new_name) {
            self.rule_transfers.note_rename(ino, from, to)?;
        }
        self.inodes.invalidate_directory_cids(old_parent)?;
        self.inodes.invalidate_directory_cids(new_parent)?;

        self.ignoring.note_name_change()?;
        removed.map(|removed| self.orphans.after_unlink(removed)).transpose()?;
        let protected = self.newly_protected(were_ignored);
        drop(directory_locks);
        self.ignoring.return_exemptions(to);
        protected
    }

    /// Commits a closed file whose changes have stayed in the journal, before it loses a name. The
    /// trash would otherwise get an older version. A failure does not prevent the removal.
    fn commit_before_removal(&self, parent: Ino, name: &Name) -> Result<()> {
        let Some(node) = self.find(parent, name)?.and_then(|ino| self.nodes.get(ino)) else {
            return Ok(());
        };
        let is_due = node.pending.get().is_some_and(|changes| {
            changes.closed.is_some() && changes.stays_in_journal(self.clock.instant())
        });
        if !is_due {
            return Ok(());
        }

        let committed = self.committer.begin_commit(&node);
        if !matches!(self.replicator.bridge().wait(COMMIT_TIMEOUT, committed), Ok(Ok(()))) {
            tracing::warn!(ino = %node.ino, "cannot commit a file before its removal");
        }
        Ok(())
    }

    /// Commits a file that is about to replace a non-empty one, as `auto_da_alloc` does on ext4.
    /// Otherwise the rename could become durable first, and a crash would leave an empty file.
    /// If the commit fails, so does the rename, and the target keeps its content.
    fn commit_before_replacing(
        &self,
        old_parent: Ino,
        old_name: &Name,
        new_parent: Ino,
        new_name: &Name,
    ) -> Result<()> {
        let Some(source) = self.find(old_parent, old_name)? else { return Ok(()) };
        let Some(node) = self.nodes.get(source) else { return Ok(()) };
        if node.pending.get().is_none_or(|changes| changes.journaled) {
            return Ok(());
        }

        match self.find(new_parent, new_name)? {
            Some(target) if self.inodes.record(target)?.size > 0 => {
                self.replicator.block_on(self.committer.begin_commit(&node))
            }
            _ => Ok(()),
        }
    }

    /// Passes the entries after `cookie` to `add_entry`, until the directory ends or `add_entry`
    /// returns true, which means that the reply is full.
    pub fn list_until(
        &self,
        ino: Ino,
        mut cookie: u64,
        mut add_entry: impl FnMut(DirEntry) -> bool,
    ) -> Result<()> {
        loop {
            let limit = if cookie == 0 { FIRST_PAGE_ENTRIES } else { PAGE_ENTRIES };
            let page = self.read_directory(ino, cookie, limit)?;
            cookie = page.last().map_or(cookie, |entry| entry.cookie);
            let is_last = page.len() < limit;
            if page.into_iter().any(&mut add_entry) || is_last {
                return Ok(());
            }
        }
    }

    /// Returns up to `limit` stored entries after `cookie`. At the start of the directory, `.` and
    /// `..` precede them.
    pub fn read_directory(&self, ino: Ino, cookie: u64, limit: usize) -> Result<Vec<DirEntry>> {
        let mut entries = Vec::new();
        if cookie < DOT_DOT_COOKIE {
            let record = self.inodes.record(ino)?;
            if record.kind != FileKind::Directory {
                return Err(rustix::io::Errno::NOTDIR.into());
            }

            self.read_times.atimes.note_read(ino, &record);
            let kind = FileKind::Directory;
            if cookie < DOT_COOKIE {
                entries.push(DirEntry { name: b".".to_vec(), ino, kind, cookie: DOT_COOKIE });
            }

            entries.push(DirEntry {
                name: b"..".to_vec(),
                ino: record.parent,
                kind,
                cookie: DOT_DOT_COOKIE,
            });
        }

        let page = self.tree.read_directory(ino, cookie.max(DOT_DOT_COOKIE), limit)?;
        for (name, DentryRecord { ino, kind, cookie }) in page.entries {
            entries.push(DirEntry { name: name.into_bytes(), ino, kind, cookie });
        }
        Ok(entries)
    }

    /// Resolves a path from the root without following symlinks.
    pub fn resolve(&self, path: &[Name]) -> Result<Ino> {
        let mut ino = Ino::ROOT;
        for name in path {
            ino = self.tree.lookup(ino, name)?.ino;
        }
        Ok(ino)
    }

    /// Removes a file or an empty directory without a kernel request. The kernel's references to
    /// the inode are dropped too. It would otherwise keep them, and with them the inode, until it
    /// needs the memory.
    pub fn remove_unannounced(&self, parent: Ino, name: &Name, checks: Checks) -> Result<()> {
        let entry = self.tree.lookup(parent, name)?;
        match entry.kind {
            FileKind::Directory => self.remove_directory(parent, name, checks)?,
            _ => self.unlink(parent, name, checks)?,
        }
        self.orphans.forget(entry.ino, u64::MAX);
        Ok(())
    }
}
