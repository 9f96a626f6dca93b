//! Creates restore points: saved states of the tree that include the uncommitted data of open
//! files.
//!
//! A point is created in two phases. *Beginning* it fixes its moment, which takes one small
//! transaction, so a request can do that just before it removes a file. *Finishing* it stores the
//! data that open files had at that moment, and may happen later. Only one point is in progress at
//! a time.
//!
//! A point is begun just before a burst of changes, such as an `rm -r`, so that the burst can be
//! undone.
//!
//! A pinned point, such as a scheduled one, holds references to its content like a snapshot. Any
//! other point may store an open file as a delta.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::content::{Link, Node, parse_node};
use cairnfs_base::runtime::{Clock, within};
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Cid, Ino, Name, cid};
use cairnfs_metadata::{
    ContentCommit, Database, InodeRecord, PointKind, RestorePoint, RestorePoints, Tree, Views,
};
use cairnfs_replication::{ReplicationError, Replicator};
use cairnfs_store::LocalStore;
use parking_lot::Mutex;

use super::bursts::{BurstSign, Bursts};
use super::capture::{Capture, Captures};
use super::delta::{DeltaWriter, Deltas};
use super::seal::{Cuts, SealedEdit, SealedFile};
use super::state::{BegunPoint, ChainTips, PointState};
use super::{record_below, roots_of};
use crate::base::Base;
use crate::base::access::WriteAccess;
use crate::base::inodes::Inodes;
use crate::cache::inodes::InodeCache;
use crate::cache::kernel::KernelCaches;
use crate::error::Result;
use crate::node::NodeTable;
use crate::options::VfsOptions;
use crate::shared::Shared;
use crate::write::WritePath;
use crate::write::commit::{ClosedFiles, Committer};
use crate::write::content_builder::{ContentBuilder, NewContent};

/// The limits on the uncommitted files and bytes whose sealing a request may wait for.
const QUICK_FILES: usize = 64;
const QUICK_BYTES: u64 = 4 << 20;
/// The longest time that a request waits for a point to be finished, in case the disk stalls or a
/// block has to be downloaded after all.
const QUICK_DEADLINE: Duration = Duration::from_secs(5);

/// Returns the commit of content whose blocks are neither uploaded nor kept.
fn without_replicas(mut commit: ContentCommit) -> ContentCommit {
    commit.record.copies.clear();
    ContentCommit { enqueue: false, ..commit }
}

/// A block of a file's DAG, with the file offset at which its data begins.
struct Subtree {
    cid: Cid,
    offset: u64,
}

component! {
    /// Creates restore points, one at a time.
    pub(crate) struct PointMaker(
        shared: &Shared,
        base: &Base,
        write: &WritePath,
        deltas: &Arc<Deltas>,
        cuts: &Arc<Cuts>,
    ) {
        /// Locked while a restore point is created.
        point: Mutex<PointState> = Mutex::default(),
        db: Arc<Database> = Arc::clone(&shared.namespace.db),
        points: Arc<RestorePoints> = Arc::clone(&shared.namespace.points),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        views: Arc<Views> = Arc::clone(&shared.namespace.views),
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        inode_cache: Arc<InodeCache> = Arc::clone(&shared.inode_cache),
        captures: Arc<Captures> = Arc::clone(&shared.captures),
        bursts: Arc<Bursts> = Arc::clone(&shared.bursts),
        kernel: Arc<KernelCaches> = Arc::clone(&base.kernel),
        access: Arc<WriteAccess> = Arc::clone(&base.access),
        inodes: Arc<Inodes> = Arc::clone(&base.inodes),
        builder: Arc<ContentBuilder> = Arc::clone(&write.builder),
        committer: Arc<Committer> = Arc::clone(&write.committer),
        deltas: Arc<Deltas> = Arc::clone(deltas),
        cuts: Arc<Cuts> = Arc::clone(cuts),
    }
}

impl PointMaker {
    /// Creates a restore point that has every change that ended before the call, and makes it
    /// durable locally.
    pub fn create(&self, kind: PointKind<'_>) -> Result<RestorePoint> {
        if self.options.read_only {
            return Err(rustix::io::Errno::ROFS.into());
        }
        self.access.refuse_fenced()?;
        self.committer.commit_closed_files(ClosedFiles::Cheap);

        let mut state = self.point.lock();
        self.finish_begun_point(&mut state)?;
        let begun = self.begin_point(kind)?;
        self.finish_point(&mut state, begun)
    }

    /// Returns the [`RestorePoint::state`] of the newest point, if nothing has changed since.
    pub fn unchanged_state(&self) -> Result<Option<u64>> {
        let mut state = self.point.lock();
        self.finish_begun_point(&mut state)?;

        let has_new_writes = state.writes != self.bursts.writes();
        let unchanged_state = self.points.unchanged_state()?;
        Ok(if has_new_writes { None } else { unchanged_state })
    }

    /// Creates a point that users do not see, unless the newest point has the present state.
    pub fn ensure_current(&self) -> Result<()> {
        let mut state = self.point.lock();
        self.finish_begun_point(&mut state)?;
        let has_new_writes = state.writes != self.bursts.writes();
        drop(state);

        let newest = self.points.list().newest_finished().map(|point| point.number);
        let is_current = match newest {
            Some(number) if !has_new_writes => self.points.is_current(number)?,
            _ => false,
        };
        if !is_current {
            self.create(PointKind::Unlisted)?;
        }
        Ok(())
    }

    /// Completes the point that a request has begun, if any.
    pub fn finish(&self) -> Result<()> {
        self.finish_begun_point(&mut self.point.lock())
    }

    /// Begins a restore point if the removal of `record` starts a burst. It must be called with no
    /// lock held, before the file loses a name or is truncated.
    pub fn before_removal(self: &Arc<Self>, record: &InodeRecord) {
        if !record.is_ignored {
            self.before_burst(self.bursts.note_removal(record, self.clock.now()));
        }
    }

    /// [`Self::before_removal`] for a file that is opened to be written in place.
    pub fn before_overwrite(self: &Arc<Self>, record: &InodeRecord) {
        if !record.is_ignored {
            self.before_burst(self.bursts.note_overwrite(record, self.clock.now()));
        }
    }

    /// Begins a point if a change has given a `sign` of a burst. A failure is only logged.
    fn before_burst(self: &Arc<Self>, sign: Option<BurstSign>) {
        let Some(sign) = sign else { return };
        let start = Instant::now();
        if let Err(error) = self.begin_point_before_burst(sign) {
            tracing::warn!(%error, "cannot create a restore point before a burst of changes");
        }
        self.bursts.discount_wait(start);
    }

    /// [`Self::before_removal`] for whatever has `name`, which is about to be unlinked or replaced.
    pub fn before_unlink(self: &Arc<Self>, parent: Ino, name: &Name) {
        if !self.bursts.is_enabled() {
            return;
        }
        // The request itself reports a name that cannot be read.
        let Ok(entry) = self.tree.lookup(parent, name) else { return };
        let Ok(record) = self.inodes.record(entry.ino) else { return };
        self.before_removal(&record);
    }

    /// Returns whether a request may wait while the uncommitted data is sealed: there is little of
    /// it, and sealing it needs no backend.
    fn can_seal_quickly(&self) -> bool {
        let mut records = Vec::new();
        let mut bytes = 0u64;
        for node in self.nodes.all().iter().filter(|node| node.pending.get().is_some()) {
            let record = node.row();
            if record.is_ignored {
                continue;
            }
            bytes = bytes.saturating_add(record.size);
            if records.len() == QUICK_FILES || bytes > QUICK_BYTES {
                return false;
            }
            records.push(record);
        }

        records.iter().all(|record| {
            record.content.is_none_or(|base| self.is_stored_locally(base, record.size))
        })
    }

    /// Returns whether the local store has the first `length` bytes of a content intact.
    fn is_stored_locally(&self, root: Cid, length: u64) -> bool {
        let mut stack = vec![Subtree { cid: root, offset: 0 }];
        while let Some(Subtree { cid: id, mut offset }) = stack.pop() {
            if offset >= length {
                continue;
            }
            // This reads only the local store. Whoever seals the file reports an unreadable block.
            let Ok(Some(block)) = self.replicator.here(&id) else { return false };
            if id.codec() == cid::RAW {
                continue;
            }

            let Ok(Node::File { links, .. }) = parse_node(&id, &block) else { return false };
            for link in links {
                stack.push(Subtree { cid: link.cid, offset });
                offset = offset.saturating_add(link.size);
            }
        }

        true
    }

    /// Finishes the begun point on another thread, so that the request's wait has a limit. Returns
    /// false if the point is still unfinished after `QUICK_DEADLINE`.
    fn finish_within_deadline(self: &Arc<Self>) -> Result<bool> {
        let maker = Arc::clone(self);
        match within(QUICK_DEADLINE, move || maker.finish()).map_err(ReplicationError::Io)? {
            Some(finished) => finished.map(|()| true),
            None => Ok(false),
        }
    }

    /// Begins a point, if the rate limit allows it and anything has changed. Only one point can be
    /// in progress, so unless the previous one is quickly finished, that one has to serve for this
    /// burst too.
    fn begin_point_before_burst(self: &Arc<Self>, sign: BurstSign) -> Result<()> {
        let bursts = &self.bursts;
        if !bursts.has_permit(sign) {
            return Ok(());
        }

        // The request waits for the previous point only if little data remains to be sealed.
        let is_quick = self.can_seal_quickly();
        let wait = if is_quick { QUICK_DEADLINE } else { Duration::ZERO };
        let Some(mut state) = self.point.try_lock_for(wait) else { return Ok(()) };
        if is_quick && state.is_quick && state.begun.is_some() {
            // The thread that finishes the previous point needs this lock.
            drop(state);
            if !self.finish_within_deadline()? {
                return Ok(());
            }
            let Some(relocked) = self.point.try_lock_for(wait) else { return Ok(()) };
            state = relocked;
        }

        if state.begun.is_some() {
            return Ok(());
        }

        let has_changed =
            state.writes != bursts.writes() || self.points.unchanged_state()?.is_none();
        if has_changed && bursts.take_permit(sign) {
            state.begun = Some(self.begin_point(PointKind::BeforeBurst)?);
            state.is_quick = is_quick;
            // The point still has to be finished, so the volume must not count as idle.
            self.replicator.registry().activity().note();
        }
        Ok(())
    }

    /// Fixes the moment of a new point, and starts capturing the dirty files.
    fn begin_point(&self, kind: PointKind<'_>) -> Result<BegunPoint> {
        let hold = self.store.hold();
        let writes = self.bursts.writes();
        let capture = Capture::new(&self.captures);

        // This runs at the point's moment. Inodes that are allocated later are not captured.
        let at_cut = || capture.begin(self.db.numbers_from());
        let point = self.points.begin(kind, self.clock.now(), at_cut)?;
        Ok(BegunPoint { point, capture, writes, hold })
    }

    /// Finishes the point that a request has begun, if any, after committing the closed files.
    fn finish_begun_point(&self, state: &mut PointState) -> Result<()> {
        let Some(begun) = state.begun.take() else { return Ok(()) };
        self.committer.commit_closed_files(ClosedFiles::Cheap);
        self.finish_point(state, begun).map(drop)
    }

    /// Stores a begun point and makes it durable. A point that cannot be stored is abandoned.
    fn finish_point(
        &self,
        state: &mut PointState,
        BegunPoint { point, capture, writes, hold }: BegunPoint,
    ) -> Result<RestorePoint> {
        debug_assert!(state.begun.is_none(), "two restore points are in progress");

        let finished = self.store_point(point, capture, &mut state.deltas);
        drop(hold);

        let Ok(point) = finished else {
            self.points.abandon()?;
            return finished;
        };
        state.writes = writes;
        self.invalidate_listings();
        self.db.persist()?;
        Ok(point)
    }

    /// Seals the point's dirty files, records the point, and queues their content for replication.
    fn store_point(
        &self,
        point: RestorePoint,
        capture: Capture,
        tips: &mut ChainTips,
    ) -> Result<RestorePoint> {
        let sealed = self.seal_point(&point, capture, tips)?;
        self.cuts.sync_sealed(&sealed)?;
        let point = self.points.finish(point, &sealed)?;
        self.replicator.submit(&roots_of(&sealed));
        Ok(point)
    }

    /// Turns the captured files into content, as blocks or as deltas, and returns their commits.
    fn seal_point(
        &self,
        point: &RestorePoint,
        capture: Capture,
        tips: &mut ChainTips,
    ) -> Result<Vec<ContentCommit>> {
        let files = self.cuts.end_capture(capture);
        let view = self.views.at(point.number)?;
        let mut sealed = Vec::new();
        // `tips` has the newest delta of each file. A pinned point makes no deltas, so it leaves
        // them for the next point to continue from.
        let previous_tips = if point.is_pinned() { ChainTips::new() } else { std::mem::take(tips) };
        let mut deltas = DeltaWriter::new(&self.deltas, previous_tips);
        for (ino, file) in files {
            let record = record_below(&view, ino, Ino::ROOT)?;
            let Some(record) = record.filter(|record| !record.is_ignored) else { continue };
            let commit = match self.cuts.seal(&view, ino, &record, file) {
                // A pinned point stores every file as blocks, never as a delta.
                Ok(SealedFile { commit, .. }) if point.is_pinned() => commit,
                // The file's own commit has queued its content.
                Ok(SealedFile { commit, edit: None }) => ContentCommit { enqueue: false, ..commit },
                Ok(SealedFile { commit, edit: Some(edit) }) => {
                    self.store_as_delta(&mut deltas, ino, commit, &edit)
                }
                // One unreadable file must not leave all others without restore points.
                Err(error) if !point.is_pinned() => {
                    let file = self.inodes.event_subject(ino);
                    tracing::warn!(
                        file,
                        %error,
                        "a restore point lacks the content of an open file"
                    );
                    self.lost_content(ino, &record)
                }
                Err(error) => return Err(error),
            };
            sealed.push(commit);
        }

        tips.extend(deltas.into_tips());
        Ok(sealed)
    }

    /// Tries to store a sealed file as a delta. Returns its commit, which needs no replicas if that
    /// has succeeded.
    fn store_as_delta(
        &self,
        deltas: &mut DeltaWriter<'_>,
        ino: Ino,
        commit: ContentCommit,
        edit: &SealedEdit,
    ) -> ContentCommit {
        match deltas.add(&commit, edit) {
            Ok(true) => without_replicas(commit),
            Ok(false) => commit,
            Err(error) => {
                let file = self.inodes.event_subject(ino);
                tracing::warn!(file, %error, "cannot store a delta; uploading whole blocks");
                commit
            }
        }
    }

    /// Returns a commit with a random CID that no store has, for a file whose data could not be
    /// read. A restore then reports the file as lost, instead of silently giving it content from
    /// another moment.
    fn lost_content(&self, ino: Ino, inode: &InodeRecord) -> ContentCommit {
        let random_cid = cid::of_raw(uuid::Uuid::new_v4().as_bytes());
        let link = Link { cid: random_cid, size: inode.size, tsize: 0 };
        let content = NewContent { link, blocks: 0, is_all_local: false, profile: "" };
        ContentCommit {
            ino,
            version: inode.version,
            root: Some(link.cid),
            record: self.builder.new_record(Vec::new(), &content),
            shared: false,
            enqueue: false,
            size: inode.size,
            mtime: inode.mtime,
        }
    }

    /// Completes a begun point, and stores the time for which the volume was mounted.
    pub fn close(&self) -> Result<()> {
        if !self.bursts.is_enabled() {
            return Ok(());
        }
        self.finish()?;
        Ok(self.points.save_mounted_time()?)
    }

    /// Invalidates the cached attributes and listings of the directories of restore points.
    pub fn invalidate_listings(&self) {
        for folder in [Ino::RESTORE_POINTS, Ino::POINTS_BY_TIME] {
            self.inode_cache.invalidate(folder);
            self.kernel.invalidate_listing(folder);
        }
    }
}
