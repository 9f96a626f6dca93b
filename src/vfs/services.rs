//! The methods through which the layers above use the components of [`Vfs`].
//!
//! The components are private to this layer, so each method here passes its call on to the one that
//! owns the state, where the details are documented. Public methods of this kind are in `methods`.

use std::collections::HashSet;
use std::io;

use cairnfs_base::content::Link;
use cairnfs_base::runtime::SavedAttributes;
use cairnfs_base::runtime::Shutdown;
use cairnfs_base::types::{Cid, Ino, Name, Timestamp, WideCid};
use cairnfs_metadata::{
    Chain, Checks, EntryName, IgnoreRule, InodeFlags, InodeRecord, PointKind, RenameMode,
    RestorePoint, Sources, TreeView,
};
use cairnfs_replication::{Policy, SavedPatches, TreeReader, WriteResult};
use parking_lot::MutexGuard;

use super::cut::Cut;
use super::error::Result;
use super::filesystem::Vfs;
use super::handle::HandleId;
use super::journal::sealer::ReleaseCause;
use super::write::commit::ClosedFiles;
use super::write::commit_interval::Uncommitted;
use super::write::commit_timer::CommitIntervals;
use super::write::crash_recovery::Rollback;

/// Inodes and names, as restores and imports change them.
impl Vfs {
    /// Returns an inode's flags, such as immutable and append-only.
    #[doc(hidden)]
    pub fn inode_flags(&self, ino: Ino) -> Result<InodeFlags> {
        self.base.inodes.flags(ino)
    }

    /// Replaces an inode's flags. The caller has checked the privilege.
    #[doc(hidden)]
    pub fn set_inode_flags(&self, ino: Ino, flags: InodeFlags) -> Result<()> {
        self.attributes.set_flags(ino, flags)
    }

    /// Drops the cached attributes of an inode whose record was changed directly.
    #[doc(hidden)]
    pub fn invalidate_attributes(&self, ino: Ino) -> Result<()> {
        self.base.inodes.invalidate_attributes(ino)
    }

    /// Removes the permissions of a directory that its earlier state `old` does not grant, so that
    /// nobody gains access during a restore. Returns whether the mode has changed.
    #[doc(hidden)]
    pub fn restrict_directory_to(&self, ino: Ino, old: &SavedAttributes) -> Result<bool> {
        self.attributes.restrict_to(ino, old)
    }

    /// Gives a directory the attributes `old`, which lack its flags, and the policy `rule`.
    #[doc(hidden)]
    pub fn restore_attributes(&self, ino: Ino, old: &SavedAttributes, rule: &str) -> Result<()> {
        self.attributes.restore_attributes(ino, old, rule)
    }

    /// Removes a file or an empty directory without a request from the kernel.
    #[doc(hidden)]
    pub fn remove_unannounced(&self, parent: Ino, name: &Name, checks: Checks) -> Result<()> {
        self.directories.remove_unannounced(parent, name, checks)
    }

    /// Like [`Self::link`], but ignores the immutable and append-only flags.
    #[doc(hidden)]
    pub fn link_ignoring_flags(&self, ino: Ino, parent: Ino, name: &Name) -> Result<InodeRecord> {
        self.directories.link(ino, parent, name, Checks::IgnoreFlags)?;
        self.attributes.get(ino)
    }

    /// Renames `from` to `to`, which must not exist, and ignores the immutable and append-only
    /// flags. Both names are in `parent`.
    #[doc(hidden)]
    pub fn rename_ignoring_flags(&self, parent: Ino, from: &Name, to: &Name) -> Result<()> {
        let from = EntryName { parent, name: from };
        let to = EntryName { parent, name: to };
        self.directories.rename(from, to, RenameMode::NoReplace, Checks::IgnoreFlags).map(drop)
    }

    /// Returns the policy that the rules in `view` give an inode.
    #[doc(hidden)]
    pub fn policy_in(&self, view: &TreeView<'_>, ino: Ino) -> Result<Policy> {
        self.base.policies.policy_in(view, ino)
    }

    /// Returns the rule that preserves the `saved` policy of an inode that is put into `directory`.
    /// Returns `None` if the inode's `own` rule already has that effect.
    #[doc(hidden)]
    pub fn rule_to_keep(
        &self,
        saved: &Policy,
        directory: Ino,
        own: &str,
    ) -> Result<Option<String>> {
        self.base.policies.rule_to_keep(saved, directory, own)
    }

    /// Fails if `bytes` do not fit on the local disk, allowing for its reserve and for the space
    /// that the commits of earlier writes will need.
    #[doc(hidden)]
    pub fn admit_to_disk(&self, bytes: u64) -> Result<()> {
        self.write.backpressure.admit(bytes)
    }

    /// Returns whether the local disk lacks space for `bytes` more.
    #[doc(hidden)]
    pub fn is_short_of_disk(&self, bytes: u64) -> Result<bool> {
        self.write.backpressure.is_short_of_disk(bytes)
    }

    /// Returns whether a write of `bytes` should wait for the cache to evict data.
    #[doc(hidden)]
    pub fn awaits_eviction(&self, bytes: u64) -> Result<bool> {
        self.write.backpressure.awaits_eviction(bytes)
    }
}

/// Ignore rules.
impl Vfs {
    /// Returns a guard that excludes other changes of the rules.
    #[doc(hidden)]
    pub fn lock_ignore_rules(&self) -> MutexGuard<'_, ()> {
        self.base.ignoring.lock_rules()
    }

    /// Replaces the rules, and applies them below `top`, which must cover all that differ.
    #[doc(hidden)]
    pub fn set_ignore_rules(&self, rules: Vec<IgnoreRule>, top: Ino) -> Result<()> {
        self.base.ignoring.set_rules(rules, top)
    }

    /// Makes the metadata say which files are ignored, and how large the closed ones are.
    #[doc(hidden)]
    pub fn settle_ignored(&self) -> Result<()> {
        self.write.committer.commit_closed_files(ClosedFiles::All);
        self.base.ignoring.settle()
    }
}

/// Cuts, their CIDs, and restore points.
impl Vfs {
    /// Like [`Self::cut_to_save`], for a backup, which has no ignored files.
    #[doc(hidden)]
    pub fn cut_protected(&self, top: Ino) -> Result<Cut<'_>> {
        self.cuts.cut_protected(top)
    }

    /// Takes a cut of the tree at `top`. It includes every change that ended before the call.
    #[doc(hidden)]
    pub fn cut(&self, top: Ino) -> Result<Cut<'_>> {
        self.cuts.cut(top)
    }

    /// Like [`Self::cut`], but fails if it would hold an outdated version of a file.
    #[doc(hidden)]
    pub fn cut_to_save(&self, top: Ino) -> Result<Cut<'_>> {
        self.cuts.cut_to_save(top)
    }

    /// Returns the CID of `ino` at a cut, and stores the DAG nodes that lead to its files.
    #[doc(hidden)]
    pub fn cid_at(&self, cut: &Cut<'_>, ino: Ino) -> Result<WideCid> {
        self.cids.cid_at(cut, ino)
    }

    /// Like [`Self::cid_at`], but leaves out the files among `unreadable`.
    #[doc(hidden)]
    pub fn cid_without(
        &self,
        cut: &Cut<'_>,
        ino: Ino,
        unreadable: &HashSet<Ino>,
    ) -> Result<WideCid> {
        self.cids.cid_without(cut, ino, unreadable)
    }

    /// Like [`Self::cid_at`], but leaves out `entries`, each given as its directory and its name.
    #[doc(hidden)]
    pub fn cid_without_entries(
        &self,
        cut: &Cut<'_>,
        ino: Ino,
        entries: &HashSet<(Ino, Name)>,
    ) -> Result<WideCid> {
        self.cids.cid_without_entries(cut, ino, entries)
    }

    /// Returns the CID to show for an inode's current `link`.
    #[doc(hidden)]
    pub fn public_cid(&self, ino: Ino, link: &Link) -> Result<WideCid> {
        self.cids.public_cid(ino, link)
    }

    /// Returns the CID to show for a file or symlink in a view, and stores nothing.
    #[doc(hidden)]
    pub fn leaf_cid(
        &self,
        view: &TreeView<'_>,
        ino: Ino,
        record: &InodeRecord,
    ) -> Result<Option<WideCid>> {
        self.cids.leaf_cid(view, ino, record)
    }

    /// Takes a snapshot of `top`, which is a copy of the directory `path` at the time `created`.
    #[doc(hidden)]
    pub fn import_snapshot(
        &self,
        name: &Name,
        top: Ino,
        path: &str,
        created: Timestamp,
    ) -> Result<()> {
        self.snapshots.import_snapshot(name, top, path, created)
    }

    /// Creates a restore point of the present state, and makes it durable locally.
    #[doc(hidden)]
    pub fn create_restore_point(&self, kind: PointKind<'_>) -> Result<RestorePoint> {
        self.restore_points.create(kind)
    }

    /// Completes the restore point that a request has begun, if any.
    #[doc(hidden)]
    pub fn finish_restore_point(&self) -> Result<()> {
        self.restore_points.finish()
    }

    /// Creates an unlisted restore point, unless the newest one has the present state.
    #[doc(hidden)]
    pub fn ensure_current_restore_point(&self) -> Result<()> {
        self.restore_points.ensure_current()
    }

    /// Returns the [`RestorePoint::state`] of the newest point, if nothing has changed since.
    #[doc(hidden)]
    pub fn unchanged_point_state(&self) -> Result<Option<u64>> {
        self.restore_points.unchanged_state()
    }

    /// Invalidates the cached listings of the directories of restore points.
    #[doc(hidden)]
    pub fn invalidate_point_listings(&self) {
        self.restore_points.invalidate_listings();
    }

    /// Rebuilds the contents of the versions below `top` that are stored as deltas.
    #[doc(hidden)]
    pub fn rebuild_deltas_for_restore(
        &self,
        view: &TreeView<'_>,
        top: Ino,
        sources: &dyn Sources,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<()> {
        self.deltas.rebuild_for_restore(view, top, sources, is_cancelled)
    }

    /// Like [`Self::rebuild_deltas_for_restore`], but changes no metadata. The blocks can be read
    /// for as long as the caller has a hold on the store.
    pub fn rebuild_deltas_for_reading(
        &self,
        view: &TreeView<'_>,
        top: Ino,
        sources: &dyn Sources,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<()> {
        self.deltas.rebuild_readable(view, top, sources, is_cancelled).map(drop)
    }
}

/// The background work that makes writes durable.
impl Vfs {
    /// Starts the thread that commits the files which no program syncs.
    #[doc(hidden)]
    pub fn start_commit_timer(&self, intervals: CommitIntervals) -> io::Result<()> {
        self.write.interval.start(intervals)
    }

    /// Stops the commit timer without a last commit.
    #[doc(hidden)]
    pub fn stop_commit_timer(&self) {
        self.write.interval.stop();
    }

    /// Returns how much written data has not been committed yet.
    #[doc(hidden)]
    pub fn uncommitted(&self) -> Uncommitted {
        self.write.interval.uncommitted()
    }

    /// Ends the commit threads, which would otherwise keep the volume's files open.
    #[doc(hidden)]
    pub fn stop_committer(&self) {
        self.write.committer.stop();
    }

    /// Starts the thread that turns journalled changes into blocks. It ends on `shutdown`.
    #[doc(hidden)]
    pub fn start_sealer(&self, shutdown: Shutdown) -> io::Result<()> {
        self.write.sealer.start(shutdown)
    }

    /// Seals the closed files in the journal, and waits briefly until their blocks are replicated.
    #[doc(hidden)]
    pub fn seal_closed_files(&self, which: ClosedFiles) {
        self.write.sealer.seal_closed_files(which);
    }

    /// Releases those of the journal's `chains` that a recovery no longer needs.
    #[doc(hidden)]
    pub fn release_chains(
        &self,
        chains: impl IntoIterator<Item = (Ino, Chain)>,
        cause: ReleaseCause,
    ) -> Result<()> {
        self.write.sealer.release_chains(chains, cause)
    }

    /// Like an `fsync`, but puts the data into blocks even if it is small.
    #[doc(hidden)]
    pub fn sync_as_blocks(&self, id: HandleId) -> Result<()> {
        self.finish(self.syncs.seal_steps(id))
    }

    /// Returns whether [`Self::sync_file`] succeeds even if no backend takes the file.
    #[doc(hidden)]
    pub fn accepts_degraded(&self, ino: Ino) -> Result<bool> {
        self.file_syncs.accepts_degraded(ino)
    }

    /// Puts one file's data into blocks on the local disk.
    #[doc(hidden)]
    pub fn commit_file(&self, ino: Ino) -> Result<()> {
        self.file_syncs.commit(ino)
    }

    /// Waits for the data and the name of one file.
    #[doc(hidden)]
    pub fn sync_file(&self, ino: Ino) -> Result<WriteResult> {
        self.file_syncs.sync(ino)
    }

    /// Waits for the data at and below `ino`, calls `before_metadata`, and waits for the metadata.
    #[doc(hidden)]
    pub fn sync_with(
        &self,
        ino: Ino,
        before_metadata: &dyn Fn(),
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<WriteResult> {
        self.syncs.sync_with(ino, before_metadata, progress)
    }
}

/// The files that a crash or a recovery has left incomplete.
impl Vfs {
    /// Returns the component that lists and repairs files with damaged uncommitted data.
    #[doc(hidden)]
    pub fn staging_repair(&self) -> &super::journal::repair::StagingRepair {
        &self.write.repair
    }

    /// Returns the *held* files, which cannot be opened until a backend's journal repairs them.
    #[doc(hidden)]
    pub fn held_files(&self) -> Vec<Ino> {
        self.write.recovery.held_files()
    }

    /// Repairs the held files from `patches`. `is_final` says that no backend has further patches.
    #[doc(hidden)]
    pub fn repair_held_files(&self, patches: &SavedPatches, is_final: bool) -> Result<()> {
        self.write.recovery.repair_held_files(patches, is_final)
    }

    /// Returns the files that cannot be opened until their latest patches are found or known to be
    /// lost.
    #[doc(hidden)]
    pub fn files_awaiting_patches(&self) -> Vec<Ino> {
        self.write.recovery.awaiting_files()
    }

    /// Returns whether `ino` is among the [`Self::files_awaiting_patches`].
    #[doc(hidden)]
    pub fn awaits_patches(&self, ino: Ino) -> bool {
        self.write.recovery.awaits_patches(ino)
    }

    /// Applies `patches` to the files that await them. Returns the files that were rolled back.
    #[doc(hidden)]
    pub fn replay_awaited_patches(
        &self,
        patches: &SavedPatches,
        is_final: bool,
    ) -> Result<Vec<Ino>> {
        self.write.recovery.replay_awaited(patches, is_final)
    }

    /// Returns whether a crash has left synced, uncommitted data that this mount cannot use.
    #[doc(hidden)]
    pub fn has_stranded_bytes(&self) -> Result<bool> {
        self.write.recovery.has_stranded_bytes()
    }

    /// Replaces an inode's lost content, whose root CID is `lost`. The content is rebuilt from its
    /// patches if possible. Otherwise the inode gets its previous content back.
    #[doc(hidden)]
    pub fn roll_back(&self, ino: Ino, lost: &Cid, patches: &SavedPatches) -> Result<Rollback> {
        self.write.recovery.roll_back(ino, lost, patches)
    }
}

/// The role of this mount in a cluster.
impl Vfs {
    /// Returns whether changes are refused for now, as during a change of leader.
    #[doc(hidden)]
    pub fn is_frozen(&self) -> bool {
        self.base.access.is_frozen()
    }

    /// Refuses changes, or accepts them again.
    #[doc(hidden)]
    pub fn set_frozen(&self, frozen: bool) {
        self.base.access.set_frozen(frozen);
    }

    /// Returns whether this new leader may still lack the unsynced writes of the cluster's mounts.
    #[doc(hidden)]
    pub fn awaits_replay(&self) -> bool {
        self.base.access.awaits_replay()
    }

    /// Sets [`Self::awaits_replay`]. The end of the leader's grace period clears it.
    #[doc(hidden)]
    pub fn set_awaits_replay(&self, awaits: bool) {
        self.base.access.set_awaits_replay(awaits);
    }

    /// Returns whether the tree shows the writes of another machine.
    #[doc(hidden)]
    pub fn is_following(&self) -> bool {
        self.base.following.is_following()
    }

    /// Returns whether a follower's tree was read since the last call, or has an open file.
    #[doc(hidden)]
    pub fn take_follower_use(&self) -> bool {
        self.base.following.take_use()
    }

    /// Returns the reader that a follower notifies of each update of the tree.
    #[doc(hidden)]
    pub fn tree_reader(&self) -> &dyn TreeReader {
        self.base.following.as_ref()
    }

    /// Wakes the requests that wait for a commit or for patches, so that they check again.
    #[doc(hidden)]
    pub fn wake_readers(&self) {
        self.base.locks.wake_readers();
    }

    /// Deletes what was kept for the mounts of other nodes, which then cannot resume their calls.
    #[doc(hidden)]
    pub fn forget_clients(&self) -> Result<()> {
        self.orphans.forget_clients()
    }
}
