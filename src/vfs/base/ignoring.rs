//! Brings the tree in line with the ignore rules, after they have changed or a directory has moved.
//!
//! The transaction that gives an inode a name decides whether that inode is ignored. What lies below
//! a directory is left to an *ignore walk*, which runs in the background, or in a caller that must
//! not act on outdated verdicts.

use std::collections::BTreeSet;
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Cid, FileKind, Ino, Name};
use cairnfs_metadata::{
    Candidate, Database, DentryRecord, EntryName, IgnoreRows, IgnoreRule, InodeRecord,
    MetadataError, Tree,
};
use cairnfs_replication::{Journal, OnDegraded, ReplicationError, Replicator};
use cairnfs_store::LocalStore;
use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;

use super::access::WriteAccess;
use super::inodes::Inodes;
use super::policies::Policies;
use crate::error::{Result, VfsError};
use crate::shared::Shared;

/// The number of files that are downloaded together.
const FETCH_BATCH: usize = 64;
/// Maximum number of newly protected trees that are remembered. Beyond it, the root stands for all.
const MAX_UNSYNCED: usize = 1024;

component! {
    /// Applies the ignore rules.
    pub struct Ignoring(
        shared: &Shared,
        access: &Arc<WriteAccess>,
        inodes: &Arc<Inodes>,
        policies: &Arc<Policies>,
    ) {
        /// Held from the reading of the rules to their replacement.
        editing: Mutex<()> = Mutex::default(),
        /// Held while walks run.
        walking: Mutex<()> = Mutex::default(),
        /// The files and directories that have become protected, and that no call has waited for.
        /// An `fsync` while they were ignored has reached only the local disk.
        unsynced: Mutex<BTreeSet<Ino>> = Mutex::default(),
        db: Arc<Database> = Arc::clone(&shared.namespace.db),
        rows: Arc<IgnoreRows> = Arc::clone(&shared.namespace.ignored),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        journal: Arc<Journal> = Arc::clone(&shared.journal),
        access: Arc<WriteAccess> = Arc::clone(access),
        inodes: Arc<Inodes> = Arc::clone(inodes),
        policies: Arc<Policies> = Arc::clone(policies),
    }
}

impl Ignoring {
    /// Returns whether the volume has ever had a rule. If not, no inode is ignored.
    pub(crate) fn is_in_use(&self) -> bool {
        self.rows.is_in_use()
    }

    pub(crate) fn lock_rules(&self) -> MutexGuard<'_, ()> {
        self.editing.lock()
    }

    /// Replaces the rules, and applies them below `top`, which must cover all that differ.
    pub fn set_rules(&self, rules: Vec<IgnoreRule>, top: Ino) -> Result<()> {
        self.access.refuse_read_only(&[top])?;
        self.rows.set_rules(rules, top)?;
        let settled = self.settle();
        if settled.is_err() || self.fetch_pending().is_err() {
            // The walker's thread retries, and reports a failure.
            self.policies.resume_walks();
        }
        settled
    }

    /// Prepares the removal of `entry`. If it is a directory, its exemptions pass to its parent.
    /// A checkout or a restore may create it again, and its files must then still be protected.
    pub(crate) fn keep_exemptions(&self, entry: EntryName<'_>) -> Result<()> {
        if !self.is_in_use() {
            return Ok(());
        }
        let Some((directory, exemptions)) = self.rows.exemptions_to_keep(entry)? else {
            return Ok(());
        };

        let _exclusive = self.lock_rules();
        let mut rules = self.rows.rules()?;
        rules.retain(|rule| !exemptions.contains(rule));
        rules.extend(exemptions);
        self.rows.set_rules(rules, directory)?;
        self.note_name_change()
    }

    /// Gives a directory that has just got the name `entry` the exemptions that were kept for that
    /// name. After a failure they stay with the parent, where they have the same effect. No
    /// directory may be locked.
    pub(crate) fn return_exemptions(&self, entry: EntryName<'_>) {
        if self.is_in_use()
            && self.rows.keeps_exemptions_for(entry)
            && let Err(error) = self.move_exemptions_down(entry)
        {
            tracing::warn!(%error, "cannot give a folder its ignore rules back");
        }
    }

    fn move_exemptions_down(&self, entry: EntryName<'_>) -> Result<()> {
        let _exclusive = self.lock_rules();
        let DentryRecord { ino, kind, .. } = self.tree.lookup(entry.parent, entry.name)?;
        if kind != FileKind::Directory {
            return Ok(());
        }

        let mut rules = Vec::new();
        let mut returned = Vec::new();
        for rule in self.rows.rules()? {
            match rule.returned_to(entry, ino) {
                Some(rule) => returned.push(rule),
                None => rules.push(rule),
            }
        }
        rules.retain(|rule| !returned.contains(rule));
        rules.extend(returned);
        self.rows.set_rules(rules, ino)?;
        self.note_name_change()
    }

    /// Has the walker's thread look for the work that a change of names may have requested.
    pub(crate) fn note_name_change(&self) -> Result<()> {
        if self.is_in_use()
            && !(self.rows.pending_walks()?.is_empty()
                && self.rows.pending_fetches(Ino(0), 1)?.is_empty())
        {
            self.policies.resume_walks();
        }
        Ok(())
    }

    /// Returns whether an inode would have an ignored name as `entry`.
    pub(crate) fn is_ignored_name(&self, entry: EntryName<'_>, kind: FileKind) -> Result<bool> {
        Ok(self.is_in_use() && self.rows.is_ignored_name(entry, kind)?)
    }

    /// Returns the policy numbers that an inode gets if it becomes protected in `directory`.
    pub(crate) fn policies_in(
        &self,
        directory: Ino,
        ino: Ino,
        inode: &InodeRecord,
    ) -> Result<Vec<u32>> {
        let moved = InodeRecord { parent: directory, nlink: 1, ..inode.clone() };
        self.policies.policy_numbers(ino, &moved)
    }

    /// Returns whether the policy that an inode would have in `directory` fails a write that lacks
    /// its replicas.
    pub(crate) fn fails_when_degraded(&self, directory: Ino, inode: &InodeRecord) -> Result<bool> {
        let policy = self.policies.policy_in_directory(Some(directory), &inode.policy)?;
        Ok(policy.on_degraded == OnDegraded::Fail)
    }

    /// Fails if too few backends are reachable for the level that a file would have in `directory`.
    pub(crate) fn refuse_outage(&self, directory: Ino, inode: &InodeRecord) -> Result<()> {
        let Some(root) = inode.content else { return Ok(()) };
        let policy = self.policies.policy_in_directory(Some(directory), &inode.policy)?;
        match self.journal.progress(&root, &policy)? {
            Some(copies) if copies.reachable < copies.want => {
                let text = "too few backends are reachable to protect the file";
                Err(ReplicationError::Io(std::io::Error::other(text)).into())
            }
            _ => Ok(()),
        }
    }

    /// Runs the pending walks, after which every inode's verdict is that of the present rules. Only
    /// a file that awaits its download can still be protected needlessly.
    pub fn settle(&self) -> Result<()> {
        // A walk stays pending until it has ended.
        if self.rows.pending_walks()?.is_empty() || self.access.refuse_read_only(&[]).is_err() {
            return Ok(());
        }

        let _exclusive = self.walking.lock();
        for walk in self.rows.pending_walks()? {
            self.walk(walk.top)?;
            self.rows.end_walk(walk)?;
        }
        // The walks may have requested downloads.
        self.note_name_change()
    }

    fn walk(&self, top: Ino) -> Result<()> {
        let mut pending = vec![top];
        while let Some(directory) = pending.pop() {
            let walked = self.rows.each_page(directory, &mut |page| {
                if self.policies.are_walks_stopped() {
                    return Err(Errno::SHUTDOWN.into());
                }
                let subdirectories =
                    page.iter().filter(|(_, entry)| entry.kind == FileKind::Directory);
                pending.extend(subdirectories.map(|(_, entry)| entry.ino));
                self.reclassify(top, directory, page)
            });
            match walked {
                // The directory has been removed.
                Err(VfsError::Metadata(MetadataError::NotFound)) => {}
                walked => walked?,
            }
        }
        Ok(())
    }

    /// Corrects the verdicts on some entries of `directory`, for a walk from `top`.
    fn reclassify(&self, top: Ino, directory: Ino, page: Vec<(Name, DentryRecord)>) -> Result<()> {
        let mut candidates = Vec::new();
        let mut protected: Vec<Cid> = Vec::new();
        for (name, DentryRecord { ino, kind, .. }) in page {
            let Some(inode) = self.tree.linked_inode(ino)? else { continue };
            let entry = EntryName { parent: directory, name: &name };
            if inode.is_ignored == self.rows.is_ignored_name(entry, kind)? {
                continue;
            }

            if inode.is_ignored {
                self.note_unsynced(top);
                protected.extend(inode.ignored_content());
            }
            let policies = self.policies_in(directory, ino, &inode)?;
            candidates.push(Candidate { name, ino, policies });
        }
        if candidates.is_empty() {
            return Ok(());
        }

        self.rows.reclassify(directory, &candidates)?;
        let changed: Vec<Ino> = candidates.iter().map(|candidate| candidate.ino).collect();
        self.inodes.reload(&changed)?;
        self.replicator.submit(&protected);
        Ok(())
    }

    pub(crate) fn note_unsynced(&self, top: Ino) {
        let mut unsynced = self.unsynced.lock();
        if unsynced.len() == MAX_UNSYNCED {
            *unsynced = [Ino::ROOT].into();
        }
        unsynced.insert(top);
    }

    /// Returns the trees with newly protected files that an `fsync` of `directory` must wait for:
    /// those of its entries, or its own.
    pub(crate) fn unsynced_trees(&self, directory: Ino) -> Result<Vec<Ino>> {
        let mut trees = Vec::new();
        let tops = self.unsynced.lock().clone();
        for top in tops {
            // Nothing else would end the wait for the root, which every directory is below.
            if top == Ino::ROOT && self.db.stats().queued == 0 {
                self.note_synced(top);
                continue;
            }

            match self.tree.linked_inode(top)? {
                None => self.note_synced(top),
                Some(_) if self.is_at_or_below(directory, top)? => return Ok(vec![directory]),
                Some(inode)
                    if inode.parent == directory
                        || inode.kind == FileKind::File && inode.nlink > 1 =>
                {
                    trees.push(top);
                }
                Some(_) => {}
            }
        }
        Ok(trees)
    }

    pub(crate) fn note_synced(&self, top: Ino) {
        self.unsynced.lock().remove(&top);
    }

    fn is_at_or_below(&self, mut directory: Ino, top: Ino) -> Result<bool> {
        while directory != top && directory != Ino::ROOT {
            let Some(inode) = self.tree.linked_inode(directory)? else { return Ok(false) };
            directory = inode.parent;
        }
        Ok(directory == top)
    }

    /// Does the background work: the pending walks, and then the downloads.
    pub(crate) fn catch_up(&self) -> Result<()> {
        if !self.is_in_use() {
            return Ok(());
        }
        self.settle()?;
        self.fetch_pending()
    }

    /// Downloads the files that are to be ignored, and ignores them. One that cannot be downloaded
    /// stays protected, and does not stop the others.
    fn fetch_pending(&self) -> Result<()> {
        let mut outcome = Ok(());
        let mut after = Ino(0);
        loop {
            let batch = self.rows.pending_fetches(after, FETCH_BATCH)?;
            let Some(last) = batch.last() else { return outcome };
            after = *last;
            if self.policies.are_walks_stopped() {
                return Err(Errno::SHUTDOWN.into());
            }

            if self.fetch(&batch).is_err() {
                for ino in batch {
                    outcome = outcome.and(self.fetch(&[ino]));
                }
            }
            self.settle()?;
        }
    }

    fn fetch(&self, files: &[Ino]) -> Result<()> {
        let mut contents = Vec::new();
        for ino in files {
            contents.push(self.tree.linked_inode(*ino)?.and_then(|inode| inode.content));
        }

        // Nothing is evicted until the files are ignored, which then keeps their blocks.
        let _hold = self.store.hold();
        let roots: Vec<Cid> = contents.iter().flatten().copied().collect();
        self.replicator.fetch_all(&roots)?;
        for (ino, content) in files.iter().zip(contents) {
            if !self.rows.end_fetch(*ino, content)? {
                self.policies.resume_walks();
            }
        }
        self.inodes.reload(files)
    }
}
