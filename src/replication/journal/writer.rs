//! Writes the journal: collects changes into records, and waits until enough backends have them.
//!
//! Records and checkpoints share one sequence of numbers, and a record can be applied only on top
//! of a checkpoint that is at least its anchor.
//!
//! One caller at a time builds a record for all that have arrived (group commit). A record leaves
//! the machine only after the local metadata is durable, so a backend is never ahead of its owner.
//!
//! A cluster adds one of two requirements. Either the other nodes, the workers, get copies of the
//! records. Or the nodes' own disks are voters, and a write waits for the in-sync set.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cairnfs_backends::kind_named;
use cairnfs_base::runtime::buffers::Buffer;
use cairnfs_base::runtime::lock_order::{OrderedMutex, Rank};
use cairnfs_base::runtime::{Cancel, Worker, failpoint};
use cairnfs_base::types::{BackendId, Cid, Ino, WriterId};
use cairnfs_metadata::{Chain, InodeRecord};
use futures_util::future::OptionFuture;
use tokio::sync::watch::Receiver;

use super::appender::Appender;
use super::quorum::Quorum;
use super::record::{Edit, Header, Patch};
use super::streams::Target;
use super::ticket::{Receipt, Ticket};
use crate::backend::registry::WaitProgress;
use crate::checkpoint::checkpointer::Checkpointer;
use crate::error::{ReplicationError, Result};
use crate::follow::peers::{Peers, Watermark};
use crate::machine::{Candidate, Decision, LONG_DELAY, LevelProgress, Requirement, domains_of};
use crate::policy::{Domain, Level, Policy};
use crate::replicator::Replicator;
use crate::send::deadline::{LevelDeadline, UploadState};
use crate::shared::Shared;
use crate::voting::wait::{VoterWait, has_good_copy};

/// Beyond these limits, file data bypasses the journal. They bound the work of a recovery.
const MAX_JOURNAL_BYTES: u64 = 256 << 20;
const MAX_CHAINS: usize = 8192;
const MAX_PENDING_BYTES: usize = 8 << 20;
/// Keeping a patch of this size from a congested backend would save little, because the rows of its
/// file are sent anyway.
const TINY_PATCH_BYTES: u64 = 2 << 10;
/// The usual default of the backend option `gather=`, which delays small uploads to batch them. A
/// kind of backend with a longer default is *paced*: its journal writes are batched too.
const DEFAULT_GATHER_DELAY: Duration = Duration::from_secs(1);
/// Waiters also poll at this interval, because a backend that goes down does not wake them.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The backends that count towards the quorum of a ticket.
#[derive(Default)]
struct Holders {
    /// The backends that have stored the ticket.
    stored: Vec<Target>,
    /// The backends to which its records are on their way.
    expected: Vec<Target>,
}

/// The patches for the next record.
#[derive(Default)]
struct PendingPatches {
    patches: Vec<Patch>,
    /// The file data of `patches`, in order, and its total length.
    data: Vec<Bytes>,
    data_bytes: usize,
    /// The number of captures that have begun. A *capture* collects the changes for one record.
    captures: u64,
}

/// The last successful capture of changes, whose ticket is shared by all callers that it covers.
#[derive(Default)]
struct LastCapture {
    /// The position of this capture in the count of [`PendingPatches::captures`].
    number: u64,
    ticket: Ticket,
}

static LAST_CAPTURE: Rank = Rank::first("the journal's last record");
static PENDING: Rank = LAST_CAPTURE.then("the journal's pending patches");

/// The writing side of a volume's replicated journal. A caller adds file data with
/// [`Journal::add_patch`], gets a [`Ticket`] from [`Journal::flush`], and passes that to
/// [`Journal::wait`].
pub struct Journal {
    shared: Arc<Shared>,
    checkpointer: Arc<Checkpointer>,
    pending: OrderedMutex<PendingPatches>,
    /// Locked by the one caller that builds a record for the group.
    last_capture: OrderedMutex<LastCapture>,
    /// The highest record of any acknowledged ticket.
    acknowledged_record: AtomicU64,
    /// The highest anchor of any acknowledged ticket.
    acknowledged_anchor: AtomicU64,
    stop: Cancel,
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Journal {
    pub fn new(replicator: &Replicator, checkpointer: &Arc<Checkpointer>) -> Arc<Self> {
        Arc::new(Self {
            shared: Arc::clone(&replicator.shared),
            checkpointer: Arc::clone(checkpointer),
            pending: OrderedMutex::new(&PENDING, PendingPatches::default()),
            last_capture: OrderedMutex::new(&LAST_CAPTURE, LastCapture::default()),
            acknowledged_record: AtomicU64::new(0),
            acknowledged_anchor: AtomicU64::new(0),
            stop: Cancel::default(),
        })
    }

    /// Ends the stream. Later acknowledgements use checkpoints.
    pub fn stop(&self) {
        self.stop.cancel();
        self.checkpointer.streams().wake_appenders();
    }

    /// Returns the reachable, writable backends that have a journal.
    fn targets(&self) -> Vec<Target> {
        let registry = &self.shared.registry;
        if self.stop.is_cancelled()
            || self.shared.is_stopped()
            || registry.write_refusal().is_some()
        {
            return Vec::new();
        }

        let locations = registry.locations();
        let usable = locations.all.iter().filter(|location| location.available && location.durable);
        usable.filter_map(|location| self.target_at(location)).collect()
    }

    /// Returns a location as a target for records, or `None` if it is down or takes no records.
    fn target_at(&self, location: &Candidate) -> Option<Target> {
        let registry = &self.shared.registry;
        let (backend, down) = registry.get_with_cancel(&location.id)?;
        let backend = registry.paced_if_limited(&location.id).unwrap_or(backend);
        if !backend.journal()?.takes_records() {
            return None;
        }

        // A kind of backend with a long delay allows few requests, and each write takes several.
        let is_paced =
            kind_named(backend.kind()).is_some_and(|kind| kind.gather > DEFAULT_GATHER_DELAY);
        let pace = if is_paced {
            location.settings.gather.unwrap_or_default() / 2
        } else {
            Duration::ZERO
        };
        Some(Target { id: location.id.clone(), backend, down, pace })
    }

    /// Like [`Self::targets`], without the backends on which a write has just failed.
    fn ready_targets(&self) -> Vec<Target> {
        let mut targets = self.targets();
        targets.retain(|target| !self.checkpointer.streams().is_backing_off(&target.id));
        targets
    }

    /// Returns the requirements on a record: the level of file data, and for an `fsync` the
    /// metadata quorum. The record is durable on the backends in `stored`, and on its way to those
    /// in `expected`.
    fn requirements(
        &self,
        stored: &[Target],
        expected: &[Target],
        quorum: &Quorum,
    ) -> Vec<Requirement> {
        let locations = self.shared.registry.locations();
        let requirement = |kind, want| {
            let holders = stored.iter().map(|target| &target.id);
            let eventual = holders.clone().chain(expected.iter().map(|target| &target.id));
            let have = domains_of(&locations, holders, kind).len();
            Requirement::new(have, want, domains_of(&locations, eventual, kind).len())
        };

        let mut requirements =
            vec![requirement(quorum.policy.distinct, quorum.level_copies(&locations))];
        if quorum.with_metadata {
            requirements
                .push(requirement(Domain::Device, self.checkpointer.quorum(&quorum.policy)));
        }
        requirements
    }

    /// Returns the cluster's other nodes, if they get copies of the records. With voting stores,
    /// they do not.
    fn workers(&self) -> Option<&Arc<dyn Peers>> {
        let peers = self.shared.registry.peers()?;
        if self.shared.registry.voting.has_voters() { None } else { Some(peers) }
    }

    fn can_reach_quorum(&self, targets: &[Target], quorum: &Quorum) -> bool {
        self.requirements(targets, &[], quorum).into_iter().all(Requirement::is_met)
    }

    /// Returns the metadata quorum of a cluster, in which the reachable workers count too. It is
    /// required in addition to the copies on the backends, and never replaces them, because only a
    /// write to a backend detects that another session has taken over.
    fn worker_quorum(
        &self,
        stored: &[Target],
        ticket: Ticket,
        quorum: &Quorum,
    ) -> Option<Requirement> {
        if !quorum.with_metadata {
            return None;
        }

        let workers = self.workers()?.copies_of(ticket.record);
        let backends = stored.iter().map(|target| &target.id);
        let devices = domains_of(&self.shared.registry.locations(), backends, Domain::Device).len();
        let reachable = devices + workers.reachable;
        let want = self.checkpointer.quorum_with(&quorum.policy, workers.reachable).min(reachable);
        Some(Requirement::new(devices + workers.stored, want, reachable))
    }

    /// Returns a number that changes whenever a backend stores a record or a checkpoint, or the
    /// size of the in-sync set changes. Its value has no other meaning.
    pub fn published(&self) -> u64 {
        let streams = self.checkpointer.streams();
        let records: u64 = self
            .targets()
            .iter()
            .filter_map(|target| streams.run_at(target))
            .map(|run| run.stored)
            .sum();
        let locations = self.shared.registry.locations();
        let in_sync_stores = self.shared.registry.voting.in_sync().len() as u64;
        let checkpoints: u64 = locations
            .all
            .iter()
            .map(|location| self.checkpointer.sequence_held_by(&location.id))
            .sum();
        in_sync_stores + records + checkpoints
    }

    /// Waits until [`Journal::published`] differs from `previous`.
    pub async fn await_published(&self, previous: u64) {
        let mut records = self.checkpointer.streams().subscribe();
        let mut checkpoints = self.checkpointer.subscribe();
        while self.published() == previous {
            tokio::select! {
                _ = records.changed() => {}
                _ = checkpoints.changed() => {}
                () = self.shared.registry.voting.changed() => {}
            }
        }
    }

    /// Returns the last record that a recovery from a backend would apply.
    fn usable_record(&self, target: &Target) -> Option<u64> {
        let run = self.checkpointer.streams().run_at(target)?;
        let checkpoint = self.checkpointer.sequence_held_by(&target.id);
        (checkpoint > run.after && checkpoint >= run.anchor).then_some(run.stored)
    }

    /// Returns the position in this session's history that the whole in-sync set has, or `None` if
    /// there are no voters.
    pub fn watermark(&self) -> Option<Watermark> {
        let stores: Vec<_> = self.shared.registry.voting.in_sync().into_values().collect();
        let targets = self.targets();
        let record_at = |id: &BackendId| {
            let target = targets.iter().find(|target| target.id == *id)?;
            self.usable_record(target)
        };
        let record = stores.iter().map(record_at).min()?.unwrap_or(0);
        Some(Watermark {
            stream: self.stream_id(),
            record: record.max(self.acknowledged_record.load(Ordering::Acquire)),
            checkpoint: stores.iter().map(|id| self.checkpointer.sequence_held_by(id)).min()?,
            stores,
        })
    }

    /// Returns whether the journal should be used for `quorum`: its level needs a backend, and the
    /// backends with a journal are enough to meet it. A leader of voting stores uses the journal
    /// for every level above local durability.
    pub fn serves(&self, quorum: &Quorum) -> bool {
        if self.shared.registry.voting.is_enforced() {
            return quorum.policy.level != Level::LocalDurability;
        }
        !self.is_met_locally(quorum) && self.can_reach_quorum(&self.targets(), quorum)
    }

    /// Returns whether a writable backend gets names only with checkpoints, because it has no
    /// journal. One that is set to gather changes for long does not count.
    pub fn is_bypassed_by_a_backend(&self) -> bool {
        let registry = &self.shared.registry;
        let has_no_journal = |location: &Candidate| {
            !location.id.is_local()
                && location.available
                && location.settings.gather.is_none_or(|delay| delay < LONG_DELAY)
                && self.target_at(location).is_none()
        };
        registry.write_refusal().is_none() && registry.locations().all.iter().any(has_no_journal)
    }

    /// Returns whether a file's name may be recorded while its blocks are uploaded. Such a record
    /// does not say which backend has them. That is safe if there is only one, since a recovery
    /// searches it. The nodes of a cluster need to be told. The record of a file with a chain has
    /// to wait, because it must also release the chain.
    pub fn may_precede_blocks(&self, ino: Ino, quorum: &Quorum) -> bool {
        let locations = self.shared.registry.locations();
        let backends = locations.all.iter().filter(|location| !location.id.is_local()).count();
        backends == 1
            && self.shared.registry.peers().is_none()
            && self.shared.namespace.chains.get(ino).is_none()
            && self.serves(quorum)
    }

    /// Returns whether the local copy alone meets the level of `quorum`.
    pub fn is_met_locally(&self, quorum: &Quorum) -> bool {
        let locations = self.shared.registry.locations();
        !self.shared.registry.voting.is_enforced()
            && quorum.level_copies(&locations) <= usize::from(locations.local_replica().is_some())
    }

    /// Returns whether the journal takes `bytes` of file data. Every backend gets the same records,
    /// so the policy must allow the data on all of them.
    ///
    /// Journaled bytes are uploaded twice. Under an upload limit or on a slow link, they must
    /// therefore be much fewer than the `leaf_bytes` that a commit would upload. The same holds
    /// while a backend is congested, because every `fsync` waits behind its earlier records.
    pub fn takes_data(&self, quorum: &Quorum, bytes: u64, leaf_bytes: u64) -> bool {
        let is_affordable = |location: &Candidate| {
            let streams = self.checkpointer.streams();
            let is_slow = location.settings.bandwidth.is_some()
                || (bytes > TINY_PATCH_BYTES && streams.is_congested(&location.id))
                || streams.write_times.is_slow_for(
                    &location.id,
                    bytes,
                    self.shared.clock.instant(),
                );
            !location.available || !is_slow || bytes * 2 < leaf_bytes
        };

        let locations = self.shared.registry.locations();
        let total = self.bytes() + bytes;
        let mut backends = locations.all.iter().filter(|location| !location.id.is_local());
        total < MAX_JOURNAL_BYTES
            && self.shared.namespace.chains.count() < MAX_CHAINS
            && self.pending.lock().data_bytes < MAX_PENDING_BYTES
            && backends
                .all(|location| quorum.allows_data(location, total) && is_affordable(location))
            && self.can_reach_quorum(&self.ready_targets(), quorum)
    }

    /// Returns the replication progress of a content, or `None` if the content is unknown. Replicas
    /// whose last check is too old do not count.
    ///
    /// With voting stores, no replica counts until a majority of the voters and all reachable
    /// members of the in-sync set have the content.
    pub fn progress(&self, root: &Cid, policy: &Policy) -> Result<Option<LevelProgress>> {
        let shared = &self.shared;
        let Some(mut record) = shared.namespace.content(root)? else { return Ok(None) };
        record.copies.retain(|copy| !shared.machine.needs_audit(root, copy));

        let locations = shared.registry.locations();
        let progress = LevelProgress::of_write(&record, policy, &locations);
        let awaited = shared.registry.voting.awaited_backends();
        if awaited.is_empty() {
            return Ok(Some(progress));
        }

        // Unreachable members are not waited for. One stays in the set until another store has
        // caught up, and that store in turn waits for the journaled files to be committed.
        let is_pending = |id: &BackendId| {
            shared.registry.get(id).is_some() && !has_good_copy(&record, id, &locations)
        };
        if awaited.iter().any(is_pending) || !shared.namespace.db.is_settled(&record) {
            // Report the level as not met, whatever the other backends have.
            return Ok(Some(LevelProgress { have: 0, want: 1, ..progress }));
        }
        Ok(Some(LevelProgress { want: progress.want.min(progress.reachable), ..progress }))
    }

    /// Adds an edit of `inode` to the next record, and returns the file's chain. It continues
    /// `chain`, or else begins at the committed content.
    pub fn add_patch(
        &self,
        ino: Ino,
        inode: &InodeRecord,
        chain: Option<Chain>,
        edit: Edit,
        data: Bytes,
    ) -> Result<Chain> {
        debug_assert_eq!(edit.bytes(), data.len() as u64, "an edit's ranges do not match its data");

        let namespace = &self.shared.namespace;
        // The lock puts the row and its patch into the same record.
        let mut pending = self.pending.lock();
        let id = match &chain {
            Some(chain) => chain.id,
            None => getrandom::u64().map_err(std::io::Error::other)?,
        };
        let after = chain
            .as_ref()
            .map_or_else(|| namespace.journal.journal_position(), |chain| chain.after);
        let index = chain.map_or(0, |chain| chain.patches);

        let chain = Chain {
            id,
            stream: self.stream_id(),
            after,
            patches: index + 1,
            base: inode.content,
            version: Some(inode.version),
            size: edit.size,
            mtime: inode.mtime,
        };

        namespace.chains.put(ino, &chain)?;
        pending.patches.push(Patch { chain: id, index, edit });
        pending.data_bytes += data.len();
        pending.data.push(data);
        Ok(chain)
    }

    /// Makes all changes so far durable locally, and queues a record of them for the backends. The
    /// ticket also covers `chain`.
    pub fn flush(&self, chain: Option<&Chain>) -> Result<Ticket> {
        let captures_begun = self.pending.lock().captures;
        let mut last_capture = self.last_capture.lock();
        let targets = self.ready_targets();
        let streams = self.checkpointer.streams();
        // A capture that began after this call already has the caller's changes.
        if last_capture.number <= captures_begun {
            match self.capture_and_queue(&targets) {
                Ok(next) => {
                    debug_assert!(
                        next.number > last_capture.number,
                        "captures were built out of order"
                    );
                    *last_capture = next;
                }
                Err(error) => {
                    streams.end_all();
                    return Err(error);
                }
            }
        }

        let ticket =
            Ticket { patches_after: chain.map(|chain| chain.after), ..last_capture.ticket };
        drop(last_capture);

        // A record counts only on top of a checkpoint that is at least its anchor, and that covers
        // the gap before its run. Write one if there is none yet.
        let checkpoints_for_gaps =
            targets.iter().filter_map(|target| streams.run_at(target)).map(|run| run.after + 1);
        let newest = self.checkpointer.newest().map_or(0, |(manifest, _)| manifest.sequence);
        let required = checkpoints_for_gaps.fold(ticket.anchor, u64::max);
        if required > newest {
            self.checkpointer.write_local()?;
        }
        Ok(ticket)
    }

    /// Captures the changes since the last record, makes them durable locally, and queues their
    /// record for `targets`. The caller holds the `last_capture` lock.
    fn capture_and_queue(&self, targets: &[Target]) -> Result<LastCapture> {
        debug_assert!(self.last_capture.is_locked(), "a record is built outside the group commit");

        let namespace = &self.shared.namespace;
        let streams = self.checkpointer.streams();
        let oldest_checkpoint =
            targets.iter().map(|target| self.checkpointer.sequence_held_by(&target.id)).min();

        let mut pending = self.pending.lock();
        pending.captures += 1;
        let has_patches = !pending.patches.is_empty();
        let capture =
            namespace.journal.capture_record(oldest_checkpoint.unwrap_or(0), has_patches)?;
        let patches = std::mem::take(&mut pending.patches);
        let data = std::mem::take(&mut pending.data);
        pending.data_bytes = 0;
        let ticket =
            Ticket { record: capture.sequence, anchor: capture.anchor, patches_after: None };
        let built = LastCapture { number: pending.captures, ticket };
        drop(pending);
        failpoint::reach("journal.record.captured");

        namespace.engine().persist()?;
        if capture.sequence == capture.previous {
            // No change needs a new record.
            return Ok(built);
        }
        failpoint::reach("journal.record.persisted");

        let stats = namespace.stats();
        let header = Header {
            stream: self.stream_id(),
            sequence: capture.sequence,
            previous: capture.previous,
            anchor: capture.anchor,
            created: self.shared.clock.now(),
            files: stats.files,
            bytes: stats.bytes,
            patches,
        };

        let record = header.encode(&capture.rows, &Buffer::concat(&data))?;
        self.shared.registry.activity().note();
        for target in targets {
            streams.push(target, &header, &record, || self.start_appender(&target.id))?;
        }

        streams.wake_appenders();
        if let Some(peers) = self.workers()
            && !targets.is_empty()
        {
            peers.send_record(header.sequence, &record);
        }
        Ok(built)
    }

    fn start_appender(&self, id: &BackendId) -> std::io::Result<()> {
        // A backend that was just added has no thread yet that uploads checkpoints to it. Start
        // one, because records are of no use without their anchor.
        self.checkpointer.start_publishers();
        let appender = Appender {
            shared: Arc::clone(&self.shared),
            checkpointer: Arc::clone(&self.checkpointer),
            id: id.clone(),
            stop: self.stop.clone(),
        };
        Worker::new("cairn-append").run(move || appender.run())
    }

    /// Waits until the quorum has stored a ticket, for as long as an upload that it needs advances.
    /// Does not occupy a thread.
    ///
    /// # Errors
    /// Fails in a fenced session, or if the deadline passes and the policy fails degraded writes.
    pub async fn wait(&self, ticket: Ticket, quorum: &Quorum) -> Result<Receipt> {
        let streams = self.checkpointer.streams();
        let mut deadline =
            LevelDeadline::new(self.shared.options.level_deadline, &self.shared.clock);
        let _caller = streams.add_caller(ticket.record);
        self.shared.record_waits.fetch_add(1, Ordering::Relaxed);
        let mut records = streams.subscribe();
        let mut checkpoints = self.checkpointer.subscribe();
        let mut workers = self.shared.registry.peers().map(|peers| peers.subscribe());
        let voting = &self.shared.registry.voting;
        let mut voters = VoterWait::new(&self.shared.registry, &quorum.policy);

        let receipt = loop {
            let in_sync_set_changed = voting.changed();
            self.shared.registry.refuse_if_fenced()?;

            let Some(Holders { stored, expected }) = self.holders_of(ticket) else {
                return Ok(Receipt::Refused);
            };

            let mut requirements = self.requirements(&stored, &expected, quorum);
            if !requirements.iter().copied().all(Requirement::is_attainable) {
                return Ok(Receipt::Refused);
            }

            requirements.extend(self.worker_quorum(&stored, ticket, quorum));

            let is_late =
                deadline.has_expired(self.needed_uploads(ticket, quorum, &stored, &expected));

            let is_cluster = workers.is_some();
            self.expedite_paced_if_needed(ticket, quorum, &stored, expected, is_cluster);

            let wait = WaitProgress { is_on_backend: !stored.is_empty(), is_late };
            let waiter = self.shared.registry.waiter(&quorum.policy, wait);
            let is_in_sync =
                voters.is_met(|id| stored.iter().any(|target| target.id == *id), is_late)?;
            let decision = if is_in_sync { waiter.decide(&requirements) } else { Decision::Wait };
            match decision {
                Decision::Wait => {}
                Decision::Succeed => break Receipt::Stored,
                Decision::Degrade => {
                    self.shared.note_unreplicated_acknowledgement()?;
                    break Receipt::Late;
                }
                Decision::Fail(Requirement { have, want, .. }) => {
                    let reason = "the uploads have stalled or keep failing".to_owned();
                    return Err(ReplicationError::BelowLevel { have, want, reason });
                }
            }

            tokio::select! {
                _ = records.changed() => {}
                _ = checkpoints.changed() => {}
                Some(Ok(())) = OptionFuture::from(workers.as_mut().map(Receiver::changed)) => {}
                () = in_sync_set_changed => {}
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        };

        self.acknowledged_anchor.fetch_max(ticket.anchor, Ordering::AcqRel);
        self.acknowledged_record.fetch_max(ticket.record, Ordering::AcqRel);
        failpoint::reach("journal.record.acknowledged");
        Ok(receipt)
    }

    /// Returns the state of the uploads to those of the `expected` backends that a ticket needs.
    fn needed_uploads(
        &self,
        ticket: Ticket,
        quorum: &Quorum,
        stored: &[Target],
        expected: &[Target],
    ) -> UploadState {
        let awaited_voters = self.shared.registry.voting.awaited_backends();
        let awaits_workers =
            self.worker_quorum(stored, ticket, quorum).is_some_and(|workers| !workers.is_met());
        let is_needed = |target: &&Target| {
            let with_it = self.requirements(stored, std::slice::from_ref(*target), quorum);
            with_it.iter().any(|it| !it.is_met() && it.reachable > it.have)
                || awaits_workers
                || awaited_voters.contains(&target.id)
        };

        // A failed write ends the run, so a record that a run lacks is on its way. Once it is
        // stored, the backend only lacks the checkpoint beneath it.
        let state_at = |target: &Target| match self.checkpointer.streams().run_at(target) {
            Some(run) if run.stored < ticket.record => UploadState::Advancing,
            _ => self.checkpointer.upload_state(&target.id),
        };
        expected.iter().filter(is_needed).map(state_at).max().unwrap_or(UploadState::Idle)
    }

    /// Makes the paced backends, which delay their writes, store a ticket now. That happens only in
    /// a cluster, or if the quorum cannot be reached without them.
    fn expedite_paced_if_needed(
        &self,
        ticket: Ticket,
        quorum: &Quorum,
        stored: &[Target],
        mut expected: Vec<Target>,
        is_cluster: bool,
    ) {
        if expected.iter().all(|target| target.pace.is_zero()) {
            return;
        }

        expected.retain(|target| target.pace.is_zero());
        let without_paced = self.requirements(stored, &expected, quorum);
        if is_cluster || !without_paced.into_iter().all(Requirement::is_attainable) {
            self.checkpointer.streams().expedite(ticket.record);
        }
    }

    /// Returns the backends that have a ticket or will receive it. Returns `None` if a voter that
    /// writes wait for is not among them, although it takes records.
    fn holders_of(&self, ticket: Ticket) -> Option<Holders> {
        let mut holders = Holders::default();
        for target in self.targets() {
            let run = self.checkpointer.streams().run_at(&target);
            if ticket.is_stored(run, self.checkpointer.sequence_held_by(&target.id)) {
                holders.stored.push(target);
            } else if run.is_some_and(|run| ticket.is_within(&run)) {
                holders.expected.push(target);
            } else if self.shared.registry.voting.awaited_backends().contains(&target.id) {
                return None;
            }
        }
        Some(holders)
    }

    /// Returns the id of this session's stream.
    fn stream_id(&self) -> WriterId {
        self.checkpointer.segment_id(0).stream
    }

    /// Returns whether a backend has everything that was acknowledged through the journal: the
    /// patches of each chain, or else the rows that have ended it.
    pub fn is_complete_at(&self, id: &BackendId) -> bool {
        let record = self.acknowledged_record.load(Ordering::Acquire);
        let anchor = self.acknowledged_anchor.load(Ordering::Acquire);
        let target = self.targets().into_iter().find(|target| target.id == *id);
        let run = target.as_ref().and_then(|target| self.checkpointer.streams().run_at(target));
        let checkpoint = self.checkpointer.sequence_held_by(id);

        let applied = target.and_then(|target| self.usable_record(&target));
        let metadata_position = checkpoint.max(applied.unwrap_or(0));
        // A recovery from that metadata needs the patches of the chains that it lists.
        let patches_after = self.shared.namespace.chains.oldest_in(metadata_position);
        let patches_after = patches_after.filter(|after| *after < record);
        record == 0 || Ticket { record, anchor, patches_after }.is_stored(run, checkpoint)
    }

    /// Requests that the journaled files be committed soon, for a backend that lacks their patches.
    pub fn request_sealing(&self) {
        if self.shared.namespace.chains.count() > 0 {
            self.checkpointer.streams().request_sealing();
            self.shared.registry.activity().note();
        }
    }

    /// Returns whether a backend that takes records lacks the beginning of a chain, because it was
    /// added or was unreachable since.
    pub fn has_gap_in(&self, chain: &Chain) -> bool {
        let streams = self.checkpointer.streams();
        let lacks_patches =
            |target: &Target| streams.run_at(target).is_none_or(|run| run.after > chain.after);
        self.targets().iter().any(lacks_patches)
    }

    /// Returns whether every writable backend has received, or is receiving, all of a chain.
    pub fn reaches_every_backend(&self, chain: &Chain) -> bool {
        let targets = self.targets();
        let has_chain = |location: &Candidate| {
            let target = targets.iter().find(|target| target.id == location.id);
            let run = target.and_then(|target| self.checkpointer.streams().run_at(target));
            run.is_some_and(|run| run.after <= chain.after)
        };
        let is_writable = |location: &&Candidate| !location.id.is_local() && location.available;
        self.shared.registry.locations().all.iter().filter(is_writable).all(has_chain)
    }

    /// Returns the age of the oldest change to the tree that no backend has.
    pub fn lag(&self) -> Duration {
        let held = |id: &BackendId| self.checkpointer.sequence_held_by(id);
        let checkpoints =
            self.shared.registry.locations().all.iter().map(|location| held(&location.id)).max();
        let records = self.targets().iter().filter_map(|target| self.usable_record(target)).max();
        self.shared.namespace.journal.change_lag(checkpoints.max(records).unwrap_or(0))
    }

    /// Returns the shortest `gather=` of the backends that take records now, if there are any.
    pub fn batching_delay(&self) -> Option<Duration> {
        let locations = self.shared.registry.locations();
        let delay = |target: &Target| locations.get(&target.id)?.settings.gather;
        self.ready_targets()
            .iter()
            .map(|target| delay(target).unwrap_or(DEFAULT_GATHER_DELAY))
            .min()
    }

    /// Returns the size of the journal on the backend where it is largest.
    pub fn bytes(&self) -> u64 {
        self.checkpointer.streams().bytes()
    }

    /// Returns whether the journal should be trimmed before the next periodic checkpoint.
    pub fn is_large(&self) -> bool {
        self.bytes() > MAX_JOURNAL_BYTES / 2
    }

    /// Returns whether, since the last call, the run of a backend has ended or
    /// [`Self::request_sealing`] has asked for commits.
    pub fn take_interrupted(&self) -> bool {
        self.checkpointer.streams().take_interrupted(&self.targets())
    }
}
