//! Makes files readable again after a crash, or after a recovery from the backends.
//!
//! A file's uncommitted changes are kept in a staging file. Once they are synced, a staged record
//! in the metadata describes them. Small changes may also be in the journal on the backends, as
//! patches.
//!
//! A crash leaves staging files, which the next mount *adopts* as uncommitted changes and then
//! commits. A recovery leaves patches instead, which it has downloaded and *saved* locally. Those
//! are replayed into staging files, which are adopted in the same way.
//!
//! After a crash, a staging file is also rebuilt from the journal if that has its changes, because
//! its own checksums may not tell damage from a later write in place. A damaged file that an
//! unreachable backend may be able to repair is *held*: it cannot be opened until then.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use cairnfs_base::runtime::{Clock, failpoint};
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Cid, FileKind, Ino, SegmentId, Timestamp};
use cairnfs_metadata::{
    Catalog, Chain, Chains, Database, EventKind, Fallbacks, InodeRecord, MetadataError,
    StagedChain, StagedRecord, StagedRows, Tree, VolumeFacts,
};
use cairnfs_replication::{Checkpointer, Replicator, SavedPatches, restore_fallback, unseal};
use cairnfs_store::{LocalStore, Staging, StoreError};
use rustix::io::Errno;

use super::awaited::AwaitedChains;
use super::commit::Committer;
use super::staged::Flusher;
use super::stranded::StrandedFiles;
use crate::base::Base;
use crate::base::budget::DirtyBudget;
use crate::base::inodes::Inodes;
use crate::cache::inodes::InodeCache;
use crate::cache::kernel::KernelCaches;
use crate::cut::capture::Captures;
use crate::error::{Result, VfsError};
use crate::node::{Failures, Node, NodeTable};
use crate::node_state::NodeState;
use crate::options::VfsOptions;
use crate::read::content::ContentReader;
use crate::shared::Shared;

/// The treatment of a staging file that is found damaged after a crash.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnDamage {
    /// The file is held, because the journal on a backend may repair it.
    Hold,
    /// The file is adopted, and the damage is reported. The damaged range cannot be read.
    Adopt,
}

component! {
    /// Replays, adopts and rolls back the files that a crash has left uncommitted.
    pub struct CrashRecovery(
        shared: &Shared,
        base: &Base,
        flusher: &Arc<Flusher>,
        committer: &Arc<Committer>,
    ) {
        catalog: Arc<Catalog> = Arc::clone(&shared.namespace.catalog),
        fallbacks: Arc<Fallbacks> = Arc::clone(&shared.namespace.fallbacks),
        chains: Arc<Chains> = Arc::clone(&shared.namespace.chains),
        db: Arc<Database> = Arc::clone(&shared.namespace.db),
        staged_rows: Arc<StagedRows> = Arc::clone(&shared.namespace.staging),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        checkpointer: Arc<Checkpointer> = Arc::clone(&shared.checkpointer),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        facts: Arc<VolumeFacts> = Arc::clone(&shared.namespace.facts),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        captures: Arc<Captures> = Arc::clone(&shared.captures),
        inode_cache: Arc<InodeCache> = Arc::clone(&shared.inode_cache),
        stranded: Arc<StrandedFiles> = Arc::clone(&shared.stranded),
        awaited: Arc<AwaitedChains> = Arc::clone(&shared.awaited),
        kernel: Arc<KernelCaches> = Arc::clone(&base.kernel),
        budget: Arc<DirtyBudget> = Arc::clone(&base.budget),
        inodes: Arc<Inodes> = Arc::clone(&base.inodes),
        reader: Arc<ContentReader> = Arc::clone(&base.reader),
        flusher: Arc<Flusher> = Arc::clone(flusher),
        committer: Arc<Committer> = Arc::clone(committer),
    }
}

impl CrashRecovery {
    /// Replays every chain whose patches have all been downloaded. The files of the other chains
    /// wait for their missing patches. This needs no backend, and can be repeated after a crash.
    pub(crate) fn replay_patches(&self) -> Result<()> {
        let patches = SavedPatches::open(self.checkpointer.dir())?;
        // List the chains that have local data now, before the replay below adds to them.
        let staged_chains =
            if patches.is_empty() { Vec::new() } else { self.chains.staged_chains()? };
        self.awaited.set_files(patches.awaiting_files(&self.chains)?);
        for (ino, chain) in self.chains.unreplayed_chains()? {
            if patches.has_all_of(&chain) {
                let staging = self.replay_chain(ino, &chain, &patches)?;
                self.record_replayed(ino, &chain, &staging)?;
                failpoint::reach("journal.replay.staged");
            }
        }

        // Prefer the journal to the local data of those chains, which may be damaged.
        for StagedChain { ino, chain, staged } in staged_chains {
            if can_rebuild(&chain, &staged, &patches)
                && let Err(error) = self.rebuild_staged(ino, &chain, &staged, &patches)
            {
                tracing::warn!(
                    %error,
                    %ino,
                    "cannot rebuild a synced file from the journal; keeping the local copy"
                );
            }
        }

        if !patches.is_empty() {
            self.db.persist()?;
            failpoint::reach("journal.replay.persisted");
        }
        Ok(patches.remove()?)
    }

    /// Repairs the held files from the saved patches, and lets them be opened. `is_final` means
    /// that no further patches will turn up, so the files that cannot be repaired are adopted with
    /// their damaged ranges unreadable.
    pub fn repair_held_files(&self, patches: &SavedPatches, is_final: bool) -> Result<()> {
        let staged_chains = self.chains.staged_chains()?;
        for ino in self.stranded.held() {
            let is_rewritten = self.nodes.get(ino).is_some_and(|node| node.state.read().is_dirty());
            let staged_chain = staged_chains.iter().find(|found| found.ino == ino);
            if staged_chain.is_none() && self.options.read_only {
                // No journal can help a file that this mount has failed to adopt.
                continue;
            }
            if !is_rewritten && let Some(StagedChain { chain, staged, .. }) = staged_chain {
                if can_rebuild(chain, staged, patches) {
                    self.rebuild_staged(ino, chain, staged, patches)?;
                } else if !is_final {
                    continue;
                }

                // A rebuild has replaced the record, so read it again.
                let records = self.staged_rows.staged()?;
                for (_, staged) in records.iter().filter(|(owner, _)| *owner == ino) {
                    self.adopt_record(ino, staged, OnDamage::Adopt)?;
                }

                self.db.persist()?;
                self.inodes.content_changed(ino)?;
                self.kernel.invalidate_attributes(ino);
            }
            self.stranded.release(ino);
        }

        Ok(())
    }

    /// Replays the chains that `patches` complete, and lets their files be opened. If `is_final`,
    /// the other waiting files get the patches that exist. Returns the files that have thereby lost
    /// changes.
    pub(crate) fn replay_awaited(
        &self,
        patches: &SavedPatches,
        is_final: bool,
    ) -> Result<Vec<Ino>> {
        let mut rolled_back = Vec::new();
        for ino in self.awaited.files() {
            if let Some(chain) = self.chains.get(ino) {
                let is_complete = patches.has_all_of(&chain);
                if !is_complete && !is_final {
                    continue;
                }
                if self.replay_unless_replaced(ino, &chain, patches)? && !is_complete {
                    rolled_back.push(ino);
                }
            }
            self.awaited.remove(ino);
        }

        Ok(rolled_back)
    }

    /// Gives a file the saved patches of its chain. Returns false if it was removed or rewritten.
    fn replay_unless_replaced(
        &self,
        ino: Ino,
        chain: &Chain,
        patches: &SavedPatches,
    ) -> Result<bool> {
        let node = match self.inodes.node(ino) {
            Err(VfsError::Metadata(MetadataError::NotFound)) => return Ok(false),
            node => node?,
        };
        let mut state = node.state.write();
        let linked_inode = self.tree.linked_inode(ino)?;
        let has_same_base = linked_inode.is_some_and(|inode| !chain.is_sealed(&inode));
        let is_replayed = has_same_base && !state.is_dirty();

        // `settle` shortens the chain to the patches that were saved, if there are any.
        if is_replayed && let Some(chain) = patches.settle(&self.chains, ino, chain)? {
            self.captures.before_change(ino, &mut state);
            self.adopt_chain(&node, &mut state, &chain, patches)?;
        }
        let is_dirty = state.is_dirty();
        drop(state);

        self.db.persist()?;
        if is_replayed && is_dirty {
            self.committer.commit_later(&node);
        }
        self.nodes.retire(&node);
        self.inodes.forget_directory_cids();
        self.kernel.invalidate_attributes(ino);
        Ok(is_replayed)
    }

    /// Makes the patches of a chain the uncommitted changes of its file.
    fn adopt_chain(
        &self,
        node: &Arc<Node>,
        state: &mut NodeState,
        chain: &Chain,
        patches: &SavedPatches,
    ) -> Result<()> {
        let replayed = self.replay_chain(node.ino, chain, patches)?;
        let staged = self.record_replayed(node.ino, chain, &replayed)?;
        drop(replayed);

        let staging = self.open_staging(node.ino, &staged, state.record().size)?;
        self.adopt_staging(node, state, staging, chain.mtime)
    }

    /// Opens the data that `staged` records, on top of a committed content of `original_size`
    /// bytes.
    fn open_staging(
        &self,
        ino: Ino,
        staged: &StagedRecord,
        original_size: u64,
    ) -> Result<Staging, StoreError> {
        let sizes = (staged.size, staged.base_size, original_size);
        self.store.adopt(ino, sizes, &staged.pages, self.budget.staging_options())
    }

    /// Replaces a file's staged bytes by those of its whole chain, and reports a difference.
    fn rebuild_staged(
        &self,
        ino: Ino,
        chain: &Chain,
        staged: &StagedRecord,
        patches: &SavedPatches,
    ) -> Result<()> {
        let replayed = self.replay_chain(ino, chain, patches)?;
        let ranges = patches.of(chain.id).iter().flat_map(|saved| &saved.edit.ranges);
        let difference = match self.staged_bytes_match(ino, staged, &replayed, ranges) {
            Ok(true) => None,
            Ok(false) => Some("was damaged, or had later writes that were never synced".to_owned()),
            Err(error) => Some(format!("was unreadable ({error})")),
        };

        self.record_replayed(ino, chain, &replayed)?;
        if let Some(difference) = difference {
            let detail =
                format!("rebuilt from the journal; after a crash, the local copy {difference}");
            self.emit_event(EventKind::CopyRepaired, ino, &detail);
        }

        Ok(())
    }

    /// Returns whether the bytes that `staged` records equal those of `expected` in `ranges`.
    fn staged_bytes_match<'r>(
        &self,
        ino: Ino,
        staged: &StagedRecord,
        expected: &Staging,
        ranges: impl Iterator<Item = &'r Range<u64>>,
    ) -> Result<bool> {
        let inode = self.tree.inode(ino)?;
        let local = self.open_staging(ino, staged, inode.size)?;
        if local.damage().is_some() {
            return Ok(false);
        }

        let base = self.reader.base_of(&inode, inode.size);
        let read = |staging: &Staging, range: &Range<u64>| {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            staging.read_at(range.start, &mut bytes, &base).map(|_| bytes)
        };
        for range in ranges {
            if read(&local, range)? != read(expected, range)? {
                return Ok(false);
            }
        }
        Ok(local.len() == expected.len())
    }

    /// Applies the saved patches of a chain to a new staging on top of the file's committed
    /// content.
    pub(crate) fn replay_chain(
        &self,
        ino: Ino,
        chain: &Chain,
        patches: &SavedPatches,
    ) -> Result<Staging> {
        let inode = self.tree.inode(ino)?;
        let mut staging = self.store.stage(ino, inode.size, self.budget.staging_options());
        let base = self.reader.base_of(&inode, inode.size);
        if inode.content.is_some() {
            // Move the staging to a file. In memory it would have to read the base content.
            staging.spill()?;
        }

        for saved in patches.of(chain.id) {
            // A patch truncates the file, extends it to its new size, and then writes its ranges.
            staging.set_len(saved.edit.keep.min(staging.len()), &base)?;
            staging.set_len(saved.edit.size, &base)?;
            let data = patches.data(saved)?;
            let mut remaining_data = data.as_slice();
            for range in &saved.edit.ranges {
                let (bytes, tail) = remaining_data.split_at((range.end - range.start) as usize);
                staging.write_at(range.start, bytes, &base)?;
                remaining_data = tail;
            }
        }

        // Data that is stored inline in the staged record becomes durable with that record.
        if !staging.is_row() {
            staging.sync()?;
        }
        Ok(staging)
    }

    /// Writes the staged record of a replayed chain to the metadata, and returns it.
    fn record_replayed(&self, ino: Ino, chain: &Chain, staging: &Staging) -> Result<StagedRecord> {
        let staged = StagedRecord {
            size: staging.len(),
            base: self.tree.inode(ino)?.content,
            base_size: staging.base_size(),
            mtime: chain.mtime,
            pages: staging.pages(),
        };
        self.staged_rows.put_staged(ino, &staged)?;
        Ok(staged)
    }

    /// Replaces an inode's lost content, whose root CID is `lost`. The content is rebuilt from its
    /// chain if possible. Otherwise the inode gets its previous content back.
    pub fn roll_back(&self, ino: Ino, lost: &Cid, patches: &SavedPatches) -> Result<Rollback> {
        let node = self.inodes.node(ino)?;
        let is_uncommittable = self.has_unreadable_base(&node);
        let mut state = node.state.write();
        let inode = self.tree.inode(ino)?;
        // Newer changes are kept, unless they cannot be committed and the file is closed.
        let is_rewritten =
            state.is_dirty() && (!is_uncommittable || node.opens.load(Ordering::Acquire) > 0);
        // Point-in-time views of the tree that are being taken keep the file's present state.
        self.captures.before_change(ino, &mut state);

        // Prefer the journal's patches, from which the content may be rebuilt completely, to the
        // file's previous content. `unsealed` is the chain whose patches are to be applied again.
        let mut unsealed = None;
        let outcome = if is_rewritten || inode.content != Some(*lost) {
            Rollback::NotNeeded
        } else if inode.kind == FileKind::Directory {
            self.catalog.set_directory_blocks(ino, None)?;
            Rollback::NotNeeded
        } else if let Some(sealed) = self.chains.get(ino)
            && sealed.is_sealed(&inode)
            && !patches.of(sealed.id).is_empty()
            && let Some(chain) = unseal(&self.catalog, &self.chains, ino, &inode, &sealed)?
        {
            // `unseal` has undone the commit that ended the chain, so the file has its base again.
            self.discard_staged(&node, &mut state)?;
            unsealed = patches.settle(&self.chains, ino, &chain)?;
            let is_whole = patches.has_all_of(&sealed) && sealed.ends_at(inode.size, inode.mtime);
            if is_whole { Rollback::Rebuilt } else { Rollback::Restored }
        } else if restore_fallback(&self.catalog, &self.fallbacks, ino, &inode)? {
            self.discard_staged(&node, &mut state)?;
            Rollback::Restored
        } else {
            Rollback::NoFallback
        };

        let inode = self.tree.inode(ino)?;
        self.replicator.submit(inode.content.as_slice());
        self.inode_cache.invalidate(ino);
        state.apply_stored_record(inode);
        if let Some(chain) = &unsealed {
            self.adopt_chain(&node, &mut state, chain, patches)?;
        }
        drop(state);

        if unsealed.is_some() {
            self.committer.commit_later(&node);
        }
        self.nodes.retire(&node);
        self.inodes.forget_directory_cids();
        self.kernel.invalidate_attributes(ino);
        Ok(outcome)
    }

    /// Returns whether a file has changes, such as patches from the journal, that cannot be
    /// committed because its base cannot be read. It finds out by attempting the commit.
    fn has_unreadable_base(&self, node: &Arc<Node>) -> bool {
        let has_base = node.state.read().staging().is_some_and(|staging| staging.base_size() > 0);
        if !has_base {
            return false;
        }

        let committed = self.replicator.block_on(self.committer.begin_commit(node));
        committed.is_err_and(|error| error.has_errno(Errno::IO))
    }

    /// Drops the changes to a content that has been replaced, and the errors that they have caused.
    fn discard_staged(&self, node: &Node, state: &mut NodeState) -> Result<()> {
        let Some(staging) = state.take_staging() else { return Ok(()) };
        self.budget.account_dirty_bytes(state);
        state.set_chain(None);
        state.mark_clean(None);
        node.pending.clear();
        *node.failures.lock() = Failures::default();

        // The removal of the record that names the staging file must be durable before the file
        // goes.
        self.db.persist()?;
        Ok(staging.discard()?)
    }

    /// Returns whether a crash has left staged bytes that this mount could not adopt, because the
    /// disk is full, or their inode or staging file is damaged.
    pub fn has_stranded_bytes(&self) -> Result<bool> {
        let is_adopted = |ino| self.nodes.get(ino).is_some_and(|node| node.pending.get().is_some());
        self.stranded.has_stranded_data(|| {
            Ok(self.staged_rows.staged()?.iter().any(|(ino, _)| !is_adopted(*ino)))
        })
    }

    /// Returns the files that cannot be opened until a backend's journal repairs them.
    pub fn held_files(&self) -> Vec<Ino> {
        self.stranded.held()
    }

    /// Returns the files that cannot be opened until their latest patches are found or known to be
    /// lost.
    pub fn awaiting_files(&self) -> Vec<Ino> {
        self.awaited.files()
    }

    pub fn awaits_patches(&self, ino: Ino) -> bool {
        self.awaited.contains(ino)
    }

    /// Adopts the staged data that a crash left, and queues it for commit.
    pub(crate) fn adopt_staged(&self) -> Result<()> {
        let mut repairable = Vec::new();
        if self.checkpointer.has_unread_journal() {
            repairable.extend(self.chains.staged_chains()?.into_iter().map(|found| found.ino));
        }

        let mut files_to_keep = Vec::new();
        for (ino, staged) in self.staged_rows.staged()? {
            let on_damage =
                if repairable.contains(&ino) { OnDamage::Hold } else { OnDamage::Adopt };
            match self.adopt_record(ino, &staged, on_damage) {
                Ok(kept) => files_to_keep.extend(kept),
                // A read-only mount is the way to the other files if the disk is full.
                Err(error) if self.options.read_only => {
                    tracing::error!(%error, %ino, "cannot recover a file; it cannot be opened");
                    self.stranded.hold(ino);
                    files_to_keep.extend(Staging::id_in(&staged.pages));
                }
                Err(error) => return Err(error),
            }
        }

        if !files_to_keep.is_empty() {
            self.db.persist()?;
            failpoint::reach("vfs.adopt.persisted");
        }
        self.store.discard_staging_except(&files_to_keep)?;
        Ok(())
    }

    /// Adopts one file, and returns the staging file that must be kept.
    fn adopt_record(
        &self,
        ino: Ino,
        staged: &StagedRecord,
        on_damage: OnDamage,
    ) -> Result<Option<SegmentId>> {
        let staging_file = Staging::id_in(&staged.pages);
        let record: InodeRecord = match self.tree.inode(ino) {
            Ok(record) if record.content == staged.base && record.nlink > 0 => record,
            // The file was deleted or has other content now, so the staged data is obsolete.
            Ok(_) | Err(MetadataError::NotFound) => {
                self.staged_rows.delete_staged(ino)?;
                return Ok(None);
            }
            Err(error @ MetadataError::Damaged { .. }) => {
                // The data itself is intact, so keep it until the record is repaired.
                if staging_file.is_none() && !Staging::has_bytes(&staged.pages) {
                    return Err(error.into());
                }
                tracing::error!(
                    %ino,
                    %error,
                    "inode is damaged; keeping its synced data until repair"
                );
                return Ok(staging_file);
            }
            Err(error) => return Err(error.into()),
        };

        let opened = self.open_staging(ino, staged, record.size);
        let is_intact = || opened.as_ref().is_ok_and(|staging| staging.damage().is_none());
        if on_damage == OnDamage::Hold && !is_intact() {
            self.hold_damaged(ino);
            return Ok(staging_file);
        }

        let mut staging = opened?;
        if let Some(damage) = staging.damage() {
            self.report_damage(ino, &staging, damage);
            // A recovery must not take the absence of these writes for an unfinished `fsync`.
            if !self.options.read_only {
                self.facts.note_unreplicated_acknowledgement(self.clock.now())?;
            }
        }

        let mut kept = None;
        if !staging.is_in_memory() {
            // The adopted file may be a new copy of one that a commit had handed to the store.
            staging.sync()?;
            kept = Some(staging.id());
        }

        let node = self.inodes.node(ino)?;
        self.adopt_staging(&node, &mut node.state.write(), staging, staged.mtime)?;
        self.committer.commit_later(&node);
        Ok(kept)
    }

    /// Keeps a file with damaged staged data from being opened, and reports that.
    fn hold_damaged(&self, ino: Ino) {
        self.stranded.hold(ino);
        let detail = "its synced data is damaged on this disk; it cannot be opened until the \
                      backends are reachable or removed";
        self.emit_event(EventKind::CopyLost, ino, detail);
    }

    fn report_damage(&self, ino: Ino, staging: &Staging, Range { start, end }: Range<u64>) {
        let cause = match staging.missing_file() {
            Some((missing, successor)) => format!(
                "was in {}, which is missing (if you find it, unmount and move it to {})",
                missing.display(),
                successor.display()
            ),
            None => "differs from what was synced".to_owned(),
        };
        let detail = format!(
            "data between bytes {start} and {end} {cause}; unless a backend's journal repairs it, \
             overwrite it, or restore or remove the file"
        );
        self.emit_event(EventKind::CopyCorrupt, ino, &detail);
    }

    /// Emits an event whose subject is the path of `ino`.
    fn emit_event(&self, kind: EventKind, ino: Ino, detail: &str) {
        self.replicator.events().emit(kind, &self.inodes.event_subject(ino), detail);
    }

    /// Makes `staging` the uncommitted changes of a file, as if they had been written and synced.
    fn adopt_staging(
        &self,
        node: &Arc<Node>,
        state: &mut NodeState,
        staging: Staging,
        mtime: Timestamp,
    ) -> Result<()> {
        let size = staging.len();
        state.adopt(staging, mtime);
        node.pending.note_change(self.clock.instant());
        node.pending.update(|changes| {
            changes.acknowledged = true;
            changes.written = size;
        });
        self.budget.charge_current_size(node.ino, state)?;

        // Record the adopted state, so that it survives another crash.
        match self.flusher.record_staged(node, state) {
            // A full disk must not make the file unreadable. The old record is still there, and can
            // be adopted again after another crash.
            Err(VfsError::Metadata(MetadataError::NoSpace)) => state.note_recorded(),
            recorded => recorded?,
        }
        failpoint::reach("vfs.adopt.adopted");
        Ok(())
    }
}

/// Returns whether the journal has all that a staged record describes, and a staging file can thus
/// be rebuilt from it. Even the last patch may have been acknowledged, during an outage. With fewer
/// patches, only those chunks are repaired later that match their checksums.
fn can_rebuild(chain: &Chain, staged: &StagedRecord, patches: &SavedPatches) -> bool {
    let saved_count = patches.of(chain.id).len() as u64;
    !Staging::has_bytes(&staged.pages) && saved_count > 0 && saved_count == chain.patches
}

/// The result of [`CrashRecovery::roll_back`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rollback {
    /// The inode has its previous content again, with any later changes that the journal still had.
    Restored,
    /// The journal had all of the lost content.
    Rebuilt,
    /// No backend has an earlier content.
    NoFallback,
    /// The inode has newer changes, or is a directory, which loses only its imported CID.
    NotNeeded,
}
