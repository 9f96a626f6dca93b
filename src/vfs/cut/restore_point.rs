//! Makes a cut permanent as a restore point.

use std::time::Duration;

use super::capture::Capture;
use super::delta::DeltaWriter;
use super::seal::SealedFile;
use super::state::{BegunPoint, ChainTips, PointState};
use super::{BurstSign, record_below, roots_of};
use crate::content::Link;
use crate::metadata::{ContentCommit, InodeRecord, PointKind, RestorePoint, TreeView};
use crate::types::{Ino, Name, cid};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;

/// The most uncommitted data for whose sealing a request waits.
const QUICK_FILES: u32 = 64;
const QUICK_BYTES: u64 = 4 << 20;
/// Ends that wait if the disk stalls.
const QUICK_DEADLINE: Duration = Duration::from_secs(5);

/// Returns the commit of content whose blocks are neither uploaded nor kept.
fn without_replicas(mut commit: ContentCommit) -> ContentCommit {
    commit.record.copies.clear();
    ContentCommit { enqueue: false, ..commit }
}

impl Vfs {
    /// Creates a restore point that has every change that ended before the call, and makes it
    /// durable locally.
    pub(crate) fn create_restore_point(
        &self,
        kind: PointKind<'_>,
    ) -> Result<RestorePoint, VfsError> {
        if self.options.read_only {
            return Err(rustix::io::Errno::ROFS.into());
        }
        self.refuse_fenced()?;
        self.commit_closed_files();
        let mut state = self.cuts.point.lock();
        self.finish_begun(&mut state)?;
        let begun = self.begin_point(kind)?;
        self.finish_point(&mut state, begun)
    }

    /// Returns the [`RestorePoint::state`] of the newest point, if nothing has changed since.
    pub(crate) fn unchanged_state(&self) -> Result<Option<u64>, VfsError> {
        let mut state = self.cuts.point.lock();
        self.finish_begun(&mut state)?;
        let is_written = state.writes != self.cuts.bursts.writes();
        Ok(self.namespace.unchanged_state()?.filter(|_| !is_written))
    }

    /// Completes the point that a request has begun, if any.
    pub(crate) fn finish_restore_point(&self) -> Result<(), VfsError> {
        self.finish_begun(&mut self.cuts.point.lock())
    }

    /// Must be called with no lock held, before a file loses a name or is truncated. If that starts
    /// a burst, it fixes the moment of a restore point, which takes one small transaction.
    pub(in crate::vfs) fn before_removal(&self, record: &InodeRecord) {
        self.before_burst(self.cuts.bursts.note_removal(record, self.now()));
    }

    /// [`Vfs::before_removal`] for a file that is opened to be written in place.
    pub(in crate::vfs) fn before_overwrite(&self, record: &InodeRecord) {
        self.before_burst(self.cuts.bursts.note_overwrite(record, self.now()));
    }

    fn before_burst(&self, sign: Option<BurstSign>) {
        if let Some(Err(error)) = sign.map(|sign| self.begin_point_before_burst(sign)) {
            tracing::warn!(%error, "cannot create a restore point before a burst of changes");
        }
    }

    /// [`Vfs::before_removal`] for whatever has `name`, which is about to be unlinked or replaced.
    pub(in crate::vfs) fn before_unlink(&self, parent: Ino, name: &Name) {
        if !self.cuts.bursts.is_enabled() {
            return;
        }
        // The request itself reports a name that cannot be read.
        let Ok(entry) = self.namespace.lookup(parent, name) else { return };
        let Ok(record) = self.record(entry.ino) else { return };
        self.before_removal(&record);
        self.cuts.bursts.note_loss(&self.namespace, entry.ino, &record);
    }

    /// Returns whether so little is uncommitted that a request may wait while it is sealed.
    fn is_quickly_sealed(&self) -> bool {
        let nodes = self.nodes.all();
        let dirty = nodes.iter().filter(|node| node.pending.get().is_some());
        let (files, bytes) = dirty.fold((0, 0u64), |(files, bytes), node| {
            (files + 1, bytes.saturating_add(node.row().size))
        });
        files <= QUICK_FILES && bytes <= QUICK_BYTES
    }

    /// Only one point can be in progress. Unless the previous one is quickly finished, it has to
    /// serve for this burst too.
    fn begin_point_before_burst(&self, sign: BurstSign) -> Result<(), VfsError> {
        let bursts = &self.cuts.bursts;
        let point = &self.cuts.point;
        if !bursts.has_permit(sign) {
            return Ok(());
        }
        let is_quick = self.is_quickly_sealed();
        let wait = if is_quick { QUICK_DEADLINE } else { Duration::ZERO };
        let Some(mut state) = point.try_lock_for(wait) else { return Ok(()) };
        if is_quick && state.is_quick {
            self.finish_begun(&mut state)?;
        }
        if state.begun.is_none()
            && (state.writes != bursts.writes() || self.namespace.unchanged_state()?.is_none())
            && bursts.take_permit(sign)
        {
            state.begun = Some(self.begin_point(PointKind::BeforeBurst)?);
            state.is_quick = is_quick;
            self.replicator.registry().activity().note();
        }
        Ok(())
    }

    fn begin_point(&self, kind: PointKind<'_>) -> Result<BegunPoint, VfsError> {
        let hold = self.store.hold();
        let writes = self.cuts.bursts.writes();
        let capture = Capture::new(&self.cuts.captures);
        let at_cut = || capture.begin(self.namespace.numbers_from());
        let point = self.namespace.begin_restore_point(kind, self.now(), at_cut)?;
        Ok(BegunPoint { point, capture, writes, hold })
    }

    fn finish_begun(&self, state: &mut PointState) -> Result<(), VfsError> {
        let Some(begun) = state.begun.take() else { return Ok(()) };
        self.commit_closed_files();
        self.finish_point(state, begun).map(drop)
    }

    fn finish_point(
        &self,
        state: &mut PointState,
        BegunPoint { point, capture, writes, hold }: BegunPoint,
    ) -> Result<RestorePoint, VfsError> {
        let finished = self.seal_point(&point, capture, &mut state.deltas).and_then(|sealed| {
            self.sync_sealed(&sealed)?;
            let point = self.namespace.finish_restore_point(point, &sealed)?;
            self.replicator.submit(&roots_of(&sealed));
            Ok(point)
        });
        drop(hold);
        let Ok(point) = finished else {
            self.namespace.abandon_restore_point()?;
            return finished;
        };
        state.writes = writes;
        self.restore_points_changed();
        self.namespace.engine().persist()?;
        Ok(point)
    }

    fn seal_point(
        &self,
        point: &RestorePoint,
        capture: Capture,
        tips: &mut ChainTips,
    ) -> Result<Vec<ContentCommit>, VfsError> {
        let files = self.end_capture(capture);
        let view = TreeView::at(&self.namespace, point.number)?;
        let mut sealed = Vec::new();
        let earlier = if point.is_pinned() { ChainTips::new() } else { std::mem::take(tips) };
        let mut deltas = DeltaWriter::new(self, earlier);
        for (ino, file) in files {
            let Some(row) = record_below(&view, ino, Ino::ROOT)? else { continue };
            sealed.push(match self.seal(&view, ino, &row, file) {
                Ok(SealedFile { commit, .. }) if point.is_pinned() => commit,
                // The file's own commit has queued its content.
                Ok(SealedFile { commit, edit: None }) => ContentCommit { enqueue: false, ..commit },
                Ok(SealedFile { commit, edit: Some(edit) }) => {
                    match deltas.add(&commit, &edit) {
                        Ok(true) => without_replicas(commit),
                        Ok(false) => commit,
                        Err(error) => {
                            let file = self.event_subject(ino);
                            tracing::warn!(file, %error, "cannot store a delta; uploading whole blocks");
                            commit
                        }
                    }
                }
                // One such file must not leave all others without restore points.
                Err(error) if !point.is_pinned() => {
                    let file = self.event_subject(ino);
                    tracing::warn!(file, %error, "a restore point lacks the content of an open file");
                    self.lost_content(ino, &row)
                }
                Err(error) => return Err(error),
            });
        }
        tips.extend(deltas.into_tips());
        Ok(sealed)
    }

    /// Returns content that is not stored, for a file whose data could not be read. A restore then
    /// names the file as lost, where its previous content would silently belong to another moment.
    fn lost_content(&self, ino: Ino, row: &InodeRecord) -> ContentCommit {
        let link =
            Link { cid: cid::of_raw(uuid::Uuid::new_v4().as_bytes()), size: row.size, tsize: 0 };
        ContentCommit {
            ino,
            version: row.version,
            root: Some(link.cid),
            record: self.new_record(Vec::new(), &link, (0, false), ""),
            shared: false,
            enqueue: false,
            size: row.size,
            mtime: row.mtime,
        }
    }

    /// Completes a begun point, and stores the time for which the volume was mounted.
    pub(in crate::vfs) fn close_restore_points(&self) -> Result<(), VfsError> {
        if !self.cuts.bursts.is_enabled() {
            return Ok(());
        }
        self.finish_restore_point()?;
        Ok(self.namespace.save_mounted_time()?)
    }

    /// Invalidates the cached attributes and listings of the directories of restore points.
    pub(crate) fn restore_points_changed(&self) {
        for folder in [Ino::RESTORE_POINTS, Ino::POINTS_BY_TIME] {
            self.inodes.invalidate(folder);
            self.names_changed_behind(folder);
        }
    }
}
