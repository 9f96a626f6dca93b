//! The state of this session's stream on each backend: its queue, and the segments stored there.
//!
//! Records are not retried. A backend that misses one ends its *run* of consecutive records, and
//! starts another later. The new run counts once a checkpoint has bridged the gap, and only for the
//! chains that began within it.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

use super::record::Header;
use super::segments::{Segment, SegmentId};
use super::write_times::WriteTimes;
use crate::backends::Backend;
use crate::replication::checkpoint::transfer::Source;
use crate::replication::error::Result;
use crate::runtime::{Cancel, failpoint};
use crate::types::{BackendId, WriterId};

/// A backend that falls this far behind ends its run.
const MAX_QUEUED_BYTES: usize = 16 << 20;
/// How long a backend gets no records after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// A segment counts as at least this large, so that the size limit also bounds their number.
const MIN_SEGMENT_WEIGHT: u64 = 16 << 10;
/// A paced backend gets its queue at once from this size on.
const MAX_PACED_BYTES: usize = 4 << 20;
const DELETE_BATCH: usize = 256;

/// A backend that can take records now.
pub(super) struct Target {
    pub id: BackendId,
    pub backend: Arc<dyn Backend>,
    pub down: Cancel,
    /// The time between two writes that no caller needs.
    pub pace: Duration,
}

/// The records after `after` that a backend has received without a gap.
#[derive(Debug, Clone, Copy)]
pub(super) struct Run {
    pub after: u64,
    /// The last record that is durable there, and its anchor.
    pub stored: u64,
    pub anchor: u64,
}

/// Queued records, which one write stores.
pub(super) struct Batch {
    pub target: Target,
    /// The run as it is once they are stored.
    pub run: Run,
    pub records: Vec<Bytes>,
}

struct Active {
    backend: Weak<dyn Backend>,
    down: Cancel,
    run: Run,
    /// The run with the records in flight and in `queue`.
    queued: Run,
    queue: Vec<Bytes>,
    pace: Duration,
    last_write: Option<Instant>,
}

impl Active {
    /// Returns how much longer the queue waits, if no caller needs a record after `needed`.
    fn pause(&self, needed: u64) -> Option<Duration> {
        let left = self.pace.checked_sub(self.last_write?.elapsed())?;
        let is_small = self.queue.iter().map(Bytes::len).sum::<usize>() < MAX_PACED_BYTES;
        (is_small && needed <= self.run.stored).then_some(left)
    }

    /// A backend that was down or reopened may not be the storage that has the earlier records.
    fn continues_at(&self, target: &Target) -> bool {
        !self.down.is_cancelled() && self.backend.ptr_eq(&Arc::downgrade(&target.backend))
    }
}

struct Written {
    segment: Segment,
    last_record: u64,
}

#[derive(Default)]
struct Stream {
    active: Option<Active>,
    failed_at: Option<Instant>,
    has_appender: bool,
    written: Vec<Written>,
    /// The total weight of `written`.
    bytes: u64,
    /// The segments of other sessions.
    foreign: Vec<SegmentId>,
}

/// The segments that a backend does not need any more.
#[derive(Clone, Copy)]
pub(crate) struct Trim {
    /// This session's records up to this one.
    pub through: u64,
    pub foreign: bool,
    /// The session is ending. Until then its last segment stays, for a new owner to fence.
    pub is_final: bool,
}

#[derive(Default)]
pub(crate) struct Streams {
    all: Mutex<BTreeMap<BackendId, Stream>>,
    queued: Condvar,
    progress: watch::Sender<()>,
    /// A run has ended, so chains may have fewer copies than were acknowledged.
    interrupted: AtomicBool,
    /// The newest record that a caller needs on the paced backends.
    needed: AtomicU64,
    pub(super) write_times: WriteTimes,
}

impl Streams {
    pub(super) fn subscribe(&self) -> watch::Receiver<()> {
        self.progress.subscribe()
    }

    pub(super) fn is_backing_off(&self, id: &BackendId) -> bool {
        let failed_at = self.all.lock().get(id).and_then(|stream| stream.failed_at);
        failed_at.is_some_and(|at| at.elapsed() < RETRY_DELAY)
    }

    pub(super) fn run_at(&self, target: &Target) -> Option<Run> {
        let all = self.all.lock();
        let active = all.get(&target.id)?.active.as_ref()?;
        active.continues_at(target).then_some(active.run)
    }

    /// Returns the size of the largest journal among the backends with a run.
    pub(super) fn bytes(&self) -> u64 {
        let all = self.all.lock();
        all.values().filter(|one| one.active.is_some()).map(|one| one.bytes).max().unwrap_or(0)
    }

    /// Ends the runs that cannot continue at `targets`. Returns whether any run has ended since the
    /// last call.
    pub(super) fn take_interrupted(&self, targets: &[Target]) -> bool {
        for stream in self.all.lock().values_mut() {
            self.end_if(stream, |active| !targets.iter().any(|one| active.continues_at(one)));
        }
        self.interrupted.swap(false, Ordering::AcqRel)
    }

    /// Has every journaled file committed, as after the end of a run.
    pub fn request_sealing(&self) {
        self.interrupted.store(true, Ordering::Release);
    }

    fn end_if(&self, stream: &mut Stream, ends: impl FnOnce(&mut Active) -> bool) -> bool {
        let ended = stream.active.take_if(ends).is_some();
        if ended {
            self.interrupted.store(true, Ordering::Release);
            self.progress.send_replace(());
        }
        ended
    }

    /// Ends every run, because a record was lost before it was queued.
    pub(super) fn end_all(&self) {
        for stream in self.all.lock().values_mut() {
            self.end_if(stream, |_| true);
        }
    }

    /// Ends a backend's run, so that its last segment can be trimmed.
    pub fn end(&self, id: &BackendId) {
        if let Some(stream) = self.all.lock().get_mut(id) {
            self.end_if(stream, |_| true);
        }
    }

    /// Ends a backend's run after a failed write.
    pub(super) fn fail(&self, id: &BackendId) {
        if let Some(stream) = self.all.lock().get_mut(id) {
            stream.failed_at = Some(Instant::now());
            self.end_if(stream, |_| true);
        }
    }

    /// Queues a record. Calls `start` if the backend has no appender.
    pub(super) fn push(
        &self,
        target: &Target,
        header: &Header,
        record: &Bytes,
        start: impl FnOnce() -> std::io::Result<()>,
    ) -> std::io::Result<()> {
        let mut all = self.all.lock();
        let stream = all.entry(target.id.clone()).or_default();
        if !stream.has_appender {
            start()?;
            stream.has_appender = true;
        }

        self.end_if(stream, |active| {
            !active.continues_at(target)
                || active.queued.stored != header.previous
                || active.queue.iter().map(Bytes::len).sum::<usize>() > MAX_QUEUED_BYTES
        });

        let active = stream.active.get_or_insert_with(|| {
            let run = Run { after: header.previous, stored: 0, anchor: 0 };
            let backend = Arc::downgrade(&target.backend);
            let down = target.down.clone();
            Active {
                backend,
                down,
                run,
                queued: run,
                queue: Vec::new(),
                pace: target.pace,
                last_write: None,
            }
        });
        (active.queued.stored, active.queued.anchor) = (header.sequence, header.anchor);
        active.queue.push(record.clone());
        Ok(())
    }

    /// Wakes the appenders.
    pub(super) fn notify(&self) {
        drop(self.all.lock());
        self.queued.notify_all();
    }

    /// Makes the paced backends write the records up to `record` now.
    pub(super) fn hurry(&self, record: u64) {
        if self.needed.fetch_max(record, Ordering::AcqRel) < record {
            self.notify();
        }
    }

    /// Waits for a backend's queued records. Returns `None` when its appender should exit.
    pub(super) fn next_batch(&self, id: &BackendId, stop: &Cancel) -> Option<Batch> {
        let mut all = self.all.lock();
        loop {
            let stream = all.get_mut(id)?;
            let backend = stream.active.as_ref().and_then(|active| active.backend.upgrade());
            let Some((active, backend)) =
                stream.active.as_mut().zip(backend).filter(|_| !stop.is_cancelled())
            else {
                stream.has_appender = false;
                return None;
            };

            let pause = active.pause(self.needed.load(Ordering::Acquire));
            if !active.queue.is_empty() && pause.is_none() {
                active.last_write = Some(Instant::now());
                let target = Target {
                    id: id.clone(),
                    backend,
                    down: active.down.clone(),
                    pace: active.pace,
                };
                return Some(Batch {
                    target,
                    run: active.queued,
                    records: std::mem::take(&mut active.queue),
                });
            }
            drop(backend);
            match pause {
                Some(pause) => drop(self.queued.wait_for(&mut all, pause)),
                None => self.queued.wait(&mut all),
            }
        }
    }

    /// Notes a write before it starts, so that the segment is trimmed even if the write fails.
    pub(super) fn writing(&self, batch: &Batch, segment: Segment) {
        let mut all = self.all.lock();
        let stream = all.entry(batch.target.id.clone()).or_default();
        if stream.written.pop_if(|last| last.segment.id == segment.id).is_none() {
            stream.bytes += segment.len.max(MIN_SEGMENT_WEIGHT);
        }
        stream.written.push(Written { segment, last_record: batch.run.stored });
    }

    pub(super) fn stored(&self, batch: &Batch) {
        let mut all = self.all.lock();
        let active = all.get_mut(&batch.target.id).and_then(|stream| stream.active.as_mut());
        if let Some(active) = active.filter(|active| active.run.after == batch.run.after) {
            active.run = batch.run;
        }
        drop(all);
        self.progress.send_replace(());
    }

    /// Compares a backend's listing with what was written there, and ends the run if a segment is
    /// missing or has the wrong length. Must not run concurrently with [`Self::trim`].
    pub fn audit(
        &self,
        id: &BackendId,
        own: WriterId,
        list: impl FnOnce() -> Result<Vec<Segment>>,
    ) -> Result<Vec<Segment>> {
        let run = self.all.lock().get(id).and_then(|stream| Some(stream.active.as_ref()?.run));
        let listed = list()?;
        let (ours, others): (Vec<&Segment>, _) =
            listed.iter().partition(|one| one.id.stream == own);
        let found: HashSet<_> = ours.iter().map(|one| (one.id.number, one.len)).collect();
        let mut all = self.all.lock();
        let stream = all.entry(id.clone()).or_default();
        stream.foreign = others.iter().filter(|one| !one.is_fence()).map(|one| one.id).collect();

        let is_lost = stream.written.iter().any(|Written { segment, last_record }| {
            run.is_some_and(|run| (run.after + 1..=run.stored).contains(last_record))
                && !found.contains(&(segment.id.number, segment.len))
        });
        if self.end_if(stream, |_| is_lost) {
            tracing::error!(backend = %id, "journal segments are missing; replicating their files again");
        }
        Ok(listed)
    }

    /// Deletes obsolete segments from a backend.
    pub fn trim(&self, id: &BackendId, source: &Source<'_>, trim: Trim) -> Result<()> {
        let Some(store) = source.backend.journal() else { return Ok(()) };
        let obsolete: Vec<SegmentId> = self.all.lock().get(id).map_or_else(Vec::new, |stream| {
            // The newest entry may still be in flight, so the last stored one marks the end.
            let stored = stream.active.as_ref().map(|active| active.run.stored);
            let is_end =
                |one: &Written| !trim.is_final && stored.is_some_and(|at| one.last_record >= at);
            let own =
                stream.written.iter().filter(|one| one.last_record <= trim.through && !is_end(one));
            let foreign = stream.foreign.iter().copied().filter(|_| trim.foreign);
            foreign.chain(own.map(|one| one.segment.id)).collect()
        });

        for batch in obsolete.chunks(DELETE_BATCH) {
            let names: Vec<String> = batch.iter().map(SegmentId::name).collect();
            failpoint::reach("journal.trim.begun");
            source.call(store.delete_segments(&names))?;
            failpoint::reach("journal.trim.deleted");

            if let Some(stream) = self.all.lock().get_mut(id) {
                stream.foreign.retain(|segment| !batch.contains(segment));
                stream.written.retain(|one| !batch.contains(&one.segment.id));
                stream.bytes =
                    stream.written.iter().map(|one| one.segment.len.max(MIN_SEGMENT_WEIGHT)).sum();
            }
        }

        Ok(())
    }
}
