//! Tracks the checkpoint state of each backend, and derives from it whether the metadata is safe.
//!
//! Each backend has a [`Peer`], which its publisher thread keeps current. The methods here read
//! that state, leave requests for the publisher in it, and wait for the publisher to serve them.
//!
//! A session writes to a backend only while it holds the claim there. It releases its claims when
//! it ends, and is fenced if another session takes one.
//!
//! Between checkpoints, small changes reach a backend through the journal. Each session writes its
//! own stream of journal segments. A *trim* deletes those that a checkpoint has replaced.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cairnfs_backends::{Backend, Topic};
use cairnfs_base::runtime::within;
use cairnfs_base::types::BackendId;

use super::peer_state::{Peer, Reconciliation, ReserveUse};
use super::{Checkpointer, POLL_INTERVAL};
use crate::checkpoint::transfer::Source;
use crate::error::Result;
use crate::history::BackendNote;
use crate::journal::segments::SegmentId;
use crate::journal::streams::{Streams, Trim};
use crate::machine::BackendAccess;
use crate::send::deadline::{LevelDeadline, UploadState};

/// Maximum time to wait for the backends when releasing claims or storing settings.
const RELEASE_DEADLINE: Duration = Duration::from_secs(3);

/// The state of the metadata on the backends.
#[derive(Debug, Default)]
pub struct MetadataState {
    /// Backends whose newest checkpoint contains every acknowledged change.
    pub holders: Vec<BackendId>,
    /// Whether syncs or closes were acknowledged whose metadata only the local disk has.
    pub local_syncs: bool,
    /// Reachable backends that have not been reconciled since they were opened or came back.
    pub unchecked: Vec<BackendId>,
    /// Backends whose head continues the local history, so that the next mount would load it.
    pub ahead: Vec<BackendId>,
}

/// A backend whose claim is to be released, and the journal that can then be deleted from it.
struct HeldClaim {
    id: BackendId,
    backend: Arc<dyn Backend>,
    trim: Option<Trim>,
}

impl Checkpointer {
    /// Returns a copy of a backend's state.
    pub(super) fn peer(&self, id: &BackendId) -> Peer {
        self.state.lock().peers.get(id).cloned().unwrap_or_default()
    }

    /// Returns how the upload of the newest checkpoint to a backend is doing.
    pub(crate) fn upload_state(&self, id: &BackendId) -> UploadState {
        self.state.lock().peers.get(id).map_or(UploadState::Idle, Peer::upload_state)
    }

    pub fn is_uploading_to(&self, id: &BackendId) -> bool {
        self.upload_state(id) == UploadState::Advancing
    }

    /// Sets [`Peer::is_working`]. It wakes nobody, or the publisher would never sleep.
    pub(super) fn set_working(&self, id: &BackendId, is_working: bool) {
        if let Some(peer) = self.state.lock().peers.get_mut(id) {
            peer.is_working = is_working;
        }
    }

    /// Lets the next checkpoint use a full backend's *reserve*, which is space beyond its capacity.
    pub(crate) fn allow_reserve(&self, id: &BackendId) {
        self.update_peer(id, |peer| peer.reserve = ReserveUse::Allowed);
    }

    /// Returns whether the reserve may still be used. The publisher withdraws the permission of
    /// [`Self::allow_reserve`] once the checkpoint is stored, is not needed, or does not fit.
    pub(crate) fn is_using_reserve(&self, id: &BackendId) -> bool {
        self.state.lock().peers.get(id).is_some_and(|peer| peer.reserve == ReserveUse::Allowed)
    }

    /// Changes a backend's state, and wakes everything that waits for such a change.
    pub(super) fn update_peer<T>(&self, id: &BackendId, change: impl FnOnce(&mut Peer) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(state.peers.entry(id.clone()).or_default());
        self.notify();
        result
    }

    pub(super) fn forget_backend(&self, id: &BackendId) {
        let mut state = self.state.lock();
        state.publishers.remove(id);
        state.complete.remove(id);
        state.peers.remove(id);
    }

    pub(super) fn request_reconcile(&self, id: &BackendId) {
        self.update_peer(id, |peer| peer.reconcile_requests += 1);
    }

    /// Returns whether the backend's last reconciliation still holds: no other has been requested,
    /// and the backend has stayed open and reachable since.
    pub fn is_reconciled(&self, id: &BackendId) -> bool {
        let peer = self.peer(id);
        let Some(current) = self.registry.get(id) else { return false };
        let Some(Reconciliation { period, request_number }) = peer.reconciled else { return false };
        request_number == peer.reconcile_requests
            && !period.down.is_cancelled()
            && period.backend.ptr_eq(&Arc::downgrade(&current))
    }

    /// Waits until a backend is reconciled. Returns false if that fails or stalls.
    pub fn await_backend(&self, id: &BackendId) -> bool {
        let mut deadline = LevelDeadline::new(self.options.level_deadline, &self.clock);
        loop {
            let seen_count = *self.change_count.borrow();
            if self.is_reconciled(id) {
                return true;
            }

            let is_hopeless =
                self.is_fenced() || self.shutdown.is_triggered() || self.registry.get(id).is_none();
            if is_hopeless || deadline.has_expired(self.upload_state(id)) {
                return false;
            }
            self.wait_for_change(seen_count, POLL_INTERVAL);
        }
    }

    /// Waits until the reachable backends have checkpoint `sequence`, or until `is_late` returns
    /// true for the state of the uploads to those that lack it.
    pub(super) fn await_reachable(
        &self,
        sequence: u64,
        poll_interval: Duration,
        mut is_late: impl FnMut(UploadState) -> bool,
    ) {
        while self.registry.access() == BackendAccess::Write && !self.shutdown.is_triggered() {
            let seen_count = *self.change_count.borrow();
            let locations = self.registry.locations();
            let lagging = locations.all.iter().filter(|location| {
                location.available
                    && !location.id.is_local()
                    && self.state.lock().complete.get(&location.id) < Some(&sequence)
            });
            let uploads = lagging.map(|location| self.upload_state(&location.id)).max();
            if uploads.is_none_or(&mut is_late) {
                return;
            }
            self.wait_for_change(seen_count, poll_interval);
        }
    }

    /// Returns a receiver that fires when the state of a backend changes.
    pub fn subscribe(&self) -> tokio::sync::watch::Receiver<u64> {
        self.change_count.subscribe()
    }

    /// Returns the state of this session's journal on each backend.
    pub(crate) fn streams(&self) -> &Streams {
        &self.streams
    }

    /// Returns the id of a segment in this session's stream.
    pub fn segment_id(&self, number: u64) -> SegmentId {
        SegmentId { volume: self.options.volume, stream: self.options.writer.stream(), number }
    }

    /// Returns the part of the journal that is obsolete on a backend with checkpoint `sequence`.
    /// That is known only for the newest checkpoint that this session has written.
    pub(super) fn trim_for(&self, sequence: u64) -> Option<Trim> {
        let cover = self.state.lock().cover.filter(|newest| newest.sequence == sequence)?.journal;
        // The journals of other sessions may go only if no file needs their writes, and if nothing
        // blocks garbage collection: a diverged history may need them, just as it may need blocks.
        let foreign = !cover.has_inherited && self.collection_blocker().is_none();
        Some(Trim { through: cover.obsolete, foreign, is_final: false })
    }

    /// Deletes the segments that a backend's checkpoint has made obsolete.
    pub(crate) fn trim_journal(&self, id: &BackendId, source: &Source<'_>) -> Result<()> {
        let Some(trim) = self.trim_for(self.sequence_held_by(id)) else { return Ok(()) };
        self.trim(id, source, trim)
    }

    pub(super) fn trim(&self, id: &BackendId, source: &Source<'_>, trim: Trim) -> Result<()> {
        let result = self.streams.trim(id, source, trim);
        self.registry.maintenance_failures.note(id, Topic::Trimming, &result);
        result
    }

    /// Marks the unreachable backends as unchecked, which blocks garbage collection until they have
    /// been read. Another copy of the volume has written to the backend `used`, so it may have left
    /// an unknown history on them too.
    pub(super) fn mark_others_unchecked(&self, used: &BackendId) -> Result<()> {
        for id in self.backend_ids().iter().filter(|id| *id != used) {
            if self.registry.get(id).is_none() {
                let note = BackendNote { unchecked: true, ..self.peer(id).note };
                note.store(&self.namespace, id)?;
                self.update_peer(id, |peer| peer.note = note);
            }
        }
        Ok(())
    }

    fn backend_ids(&self) -> Vec<BackendId> {
        self.registry.specs().into_iter().map(|spec| spec.id).collect()
    }

    /// Reconciles every reachable backend again, and waits for that at most `deadline`.
    pub fn reconcile_all(&self, deadline: Duration) {
        for id in self.backend_ids() {
            self.update_peer(&id, |peer| {
                peer.reconcile_requests += 1;
                peer.failed = false;
            });
        }
        self.await_reconciled(deadline);
    }

    /// Requests an immediate claim check, because an idle owner rarely checks its claims. Returns
    /// the backends to wait for, excluding those with an earlier request still pending.
    fn request_claim_checks(&self) -> Vec<BackendId> {
        if !self.registry.activity().is_idle() || self.registry.is_passive() {
            return Vec::new();
        }
        let mut ids = self.backend_ids();
        ids.retain(|id| self.registry.get(id).is_some() && !self.peer(id).wants_claim_check);
        for id in &ids {
            self.update_peer(id, |peer| peer.wants_claim_check = true);
        }
        ids
    }

    /// Waits at most `deadline` until each reachable backend is reconciled or has failed. If the
    /// volume is idle, also waits for a check of each claim.
    pub fn await_reconciled(&self, deadline: Duration) {
        let start = Instant::now();
        let requested = self.request_claim_checks();
        if !self.metadata_state().unchecked.is_empty() {
            // Wakes the publishers, which learn of a backend's return only by polling.
            let _state = self.state.lock();
            self.notify();
        }

        while !self.is_fenced() && !self.shutdown.is_triggered() && start.elapsed() < deadline {
            let seen_count = *self.change_count.borrow();
            let checking = requested.iter().filter(|id| self.peer(id).wants_claim_check).cloned();
            let pending: Vec<_> = checking.chain(self.metadata_state().unchecked).collect();
            if pending.iter().all(|id| self.peer(id).failed) {
                return;
            }
            self.wait_for_change(seen_count, POLL_INTERVAL.min(deadline));
        }
    }

    /// Returns whether this session can store a checkpoint on a backend that has none yet.
    pub fn lacks_first_checkpoint(&self, id: &BackendId) -> bool {
        self.registry.access() == BackendAccess::Write
            && self.registry.get(id).is_some_and(|backend| !backend.capabilities().read_only)
            && self.newest().is_some_and(|(manifest, _)| !manifest.base.files.is_empty())
            && !self.has_checkpoint_at(id)
    }

    /// Waits at most `deadline` until a new backend has a checkpoint or has failed.
    pub fn await_first_checkpoint(&self, id: &BackendId, deadline: Duration) {
        let start = Instant::now();
        while !self.shutdown.is_triggered() && start.elapsed() < deadline {
            let seen_count = *self.change_count.borrow();
            if !self.lacks_first_checkpoint(id) || self.peer(id).failed {
                return;
            }
            self.wait_for_change(seen_count, POLL_INTERVAL);
        }
    }

    /// Returns the state of the metadata on the backends, without contacting them.
    pub fn metadata_state(&self) -> MetadataState {
        if self.registry.is_following() {
            // Everything that a follower has came from the backends.
            return MetadataState { holders: self.backend_ids(), ..MetadataState::default() };
        }

        let (required, local_syncs) = {
            let state = self.state.lock();
            (state.required, self.local_syncs.load(Ordering::Acquire) > state.local_syncs_written)
        };

        let mut metadata = MetadataState { local_syncs, ..MetadataState::default() };
        for id in self.backend_ids() {
            let peer = self.peer(&id);
            let is_compared = !self.is_fenced() && !self.registry.is_passive();
            if self.registry.get(&id).is_some() && is_compared && !self.is_reconciled(&id) {
                metadata.unchecked.push(id.clone());
            }

            if peer.has_newer_head {
                metadata.ahead.push(id.clone());
            }

            if peer.note.covers >= required {
                metadata.holders.push(id);
            }
        }

        metadata
    }

    /// Returns the reason why garbage collection must not delete from any backend, if there is one.
    pub(crate) fn collection_blocker(&self) -> Option<String> {
        if let Some(reason) = self.registry.write_refusal() {
            return Some(reason);
        }
        if let Some(conflict) = self.conflicts.list().iter().find(|conflict| !conflict.is_leftover)
        {
            return Some(format!(
                "conflict {} is not resolved; see `cairn conflict ls`",
                conflict.id
            ));
        }

        let unchecked = self.metadata_state().unchecked;
        let is_unchecked = |id: &BackendId| unchecked.contains(id) || self.peer(id).note.unchecked;
        let id = self.backend_ids().into_iter().find(is_unchecked)?;
        Some(format!(
            "backend \"{id}\" has not been checked for changes by another copy of this volume; \
             attach it, or run `cairn backend remove {id}`"
        ))
    }

    /// Stops all writes to the backends for the rest of the session.
    pub fn fence(&self, reason: String) {
        if self.registry.fence(reason.clone()) {
            tracing::error!(reason, "this mount is fenced and accepts no more writes");
            self.retire();
        }
    }

    pub fn is_fenced(&self) -> bool {
        self.registry.is_fenced()
    }

    /// Releases this session's claims on the backends, and trims its journal there. A failure only
    /// delays the next owner.
    pub fn release(&self) -> std::io::Result<()> {
        let mut held = Vec::new();
        if self.registry.access() == BackendAccess::Write {
            for id in self.backend_ids() {
                if let Some(backend) = self.registry.get(&id) {
                    let trim = self.trim_for(self.sequence_held_by(&id));
                    held.push(HeldClaim { id, backend, trim });
                }
            }
        }

        let ownership = Arc::clone(&self.session.ownership);
        let bridge = self.bridge.clone();
        let streams = Arc::clone(&self.streams);
        let release = move |HeldClaim { id, backend, trim }: &HeldClaim| {
            let source = Source { backend, bridge: &bridge };
            if let Err(error) = ownership.release(id, &source) {
                tracing::warn!(%error, backend = %id, "cannot release the claim");
            } else if let Some(trim) = trim
                && let Err(error) = streams.trim(id, &source, Trim { is_final: true, ..*trim })
            {
                tracing::warn!(
                    %error, backend = %id,
                    "cannot trim the journal; the next mount does"
                );
            }
        };
        within(RELEASE_DEADLINE, move || cairnfs_base::runtime::in_parallel(&held, release))
            .map(drop)
    }

    /// Releases the claim on a disk that is being ejected, so that a recovery from that disk does
    /// not wait for this session.
    pub fn release_claim(&self, id: &BackendId, backend: &Arc<dyn Backend>) {
        let source = Source { backend, bridge: &self.bridge };
        if let Err(error) = self.session.ownership.release(id, &source) {
            tracing::warn!(%error, backend = %id, "cannot release the claim");
        }
    }

    /// Returns whether a backend has every change to the files, including those not yet synced.
    pub fn has_every_change(&self, id: &BackendId) -> Result<bool> {
        // A checkpoint records the last change before it clears the marks of changed rows. The
        // marks are therefore read first, so that a concurrent checkpoint cannot hide a change.
        if self.history().has_marked_changes(&self.namespace, None)? {
            return Ok(false);
        }
        Ok(self.history().last_change.is_none_or(|last| self.peer(id).note.covers >= last.sequence))
    }

    /// Returns the sequence of the newest checkpoint of this history that a backend had when it was
    /// last read or written, even in an earlier session. Journal records do not count.
    pub(crate) fn recorded_by(&self, id: &BackendId) -> u64 {
        let note = self.peer(id).note;
        note.head.map_or(0, |head| head.sequence.min(note.covers))
    }

    /// Returns whether a backend had one of the volume's checkpoints when it was last read.
    pub fn has_checkpoint_at(&self, id: &BackendId) -> bool {
        self.peer(id).note.head.is_some()
    }

    /// Returns whether a crash left files with writes in the journal, and the journal of some
    /// backend could not be read.
    pub fn has_unread_journal(&self) -> bool {
        self.session.has_unread_journal
    }

    /// Stores the current settings on the reachable backends. One that is slow or fails gets them
    /// with the next check of its claim.
    pub fn publish_settings(&self) {
        if self.registry.access() != BackendAccess::Write {
            return;
        }

        let mut backends = self.registry.reachable();
        backends.retain(|(_, backend)| !backend.capabilities().read_only);
        let ownership = Arc::clone(&self.session.ownership);
        let bridge = self.bridge.clone();
        let publish = move |(id, backend): &(BackendId, Arc<dyn Backend>)| {
            if let Err(error) = ownership.publish_settings(id, &Source { backend, bridge: &bridge })
            {
                tracing::debug!(%error, backend = %id, "cannot store the settings yet");
            }
        };
        let publish_all = move || cairnfs_base::runtime::in_parallel(&backends, publish);
        if let Err(error) = within(RELEASE_DEADLINE, publish_all) {
            tracing::warn!(%error, "cannot store the settings on the backends yet");
        }
    }

    /// Makes other sessions on this host see this one as ended, and wakes the publishers so that
    /// they exit.
    pub fn retire(&self) {
        self.session.ownership.retire();
        let _state = self.state.lock();
        self.notify();
    }
}
