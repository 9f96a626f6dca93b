//! The state of this session's stream on each backend: its queue, and the segments stored there.
//!
//! Each backend has a queue of records, which an *appender* thread writes.
//!
//! Records are not retried. A backend that misses one ends its run of consecutive records, and
//! starts another later. A recovery can use the new run only once the backend has a checkpoint that
//! covers the missed records. Even then the run lacks the start of any earlier chain, so it
//! protects only the chains that began within it.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairnfs_backends::Backend;
use cairnfs_base::runtime::{Cancel, Clock, failpoint};
use cairnfs_base::types::{BackendId, WriterId};
use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

use super::gathering::{Caller, Callers, Gathering};
use super::record::Header;
use super::segments::{Segment, SegmentId};
use super::write_times::WriteTimes;
use crate::checkpoint::transfer::Source;
use crate::error::Result;

/// A backend that falls this far behind ends its run.
const MAX_QUEUED_BYTES: usize = 16 << 20;
/// A backend is *congested* if its unwritten records would take this long at the speed of its last
/// write, and are more than the minimum.
const CONGESTED_AFTER: Duration = Duration::from_secs(1);
const MIN_CONGESTED_BYTES: usize = 256 << 10;
/// The time for which a backend gets no records after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// A segment counts as at least this large, so that the size limit also bounds their number.
const MIN_SEGMENT_WEIGHT: u64 = 16 << 10;
/// The queue of a paced backend (see [`Target::pace`]) is written without delay from this size on.
const MAX_PACED_BYTES: usize = 4 << 20;
/// The number of segments per deletion request.
const DELETE_BATCH: usize = 256;

/// A backend that can take records now.
pub(super) struct Target {
    pub id: BackendId,
    pub backend: Arc<dyn Backend>,
    /// Cancelled when the backend goes down.
    pub down: Cancel,
    /// The time between two writes, unless a caller needs a record on this backend or the queue
    /// grows large. A backend for which this is not zero is called *paced*.
    pub pace: Duration,
}

/// An unbroken sequence of records that one backend has received.
#[derive(Debug, Clone, Copy)]
pub(super) struct Run {
    /// The sequence of the record just before the run.
    pub after: u64,
    /// The sequence of the last record that is durable on the backend, or 0 if there is none yet.
    pub stored: u64,
    /// The oldest checkpoint to which that record can be applied.
    pub anchor: u64,
}

/// Queued records, which one write stores.
pub(super) struct Batch {
    pub target: Target,
    /// The run as it is once they are stored.
    pub run: Run,
    pub records: Vec<Bytes>,
}

/// A backend's current run, with the records that wait to be written.
struct ActiveRun {
    backend: Weak<dyn Backend>,
    down: Cancel,
    /// The run as far as it is durable.
    run: Run,
    /// The run as it will be once the records in flight and those in `queue` are stored.
    queued: Run,
    queue: Vec<Bytes>,
    /// The size of the records that are being written.
    writing_bytes: usize,
    /// The size of the unwritten records beyond which the backend is congested.
    window_bytes: usize,
    pace: Duration,
    last_write: Option<Instant>,
    gathering: Option<Gathering>,
}

impl ActiveRun {
    /// Begins a run with the record that follows `after`.
    fn new(target: &Target, after: u64) -> Self {
        let run = Run { after, stored: 0, anchor: 0 };
        Self {
            backend: Arc::downgrade(&target.backend),
            down: target.down.clone(),
            run,
            queued: run,
            queue: Vec::new(),
            writing_bytes: 0,
            window_bytes: MIN_CONGESTED_BYTES,
            pace: target.pace,
            last_write: None,
            gathering: None,
        }
    }

    fn queued_bytes(&self) -> usize {
        self.queue.iter().map(Bytes::len).sum()
    }

    /// A paced backend gathers records on purpose, and callers rarely wait for it.
    fn is_congested(&self) -> bool {
        self.pace.is_zero() && self.writing_bytes + self.queued_bytes() > self.window_bytes
    }

    /// Adapts the window to the speed of the write that has ended `now`. `callers` have waited for
    /// that write, or wait for the next.
    fn end_write(&mut self, callers: usize, now: Instant) {
        let bytes = std::mem::take(&mut self.writing_bytes) as u128;
        let duration = self.last_write.map_or(Duration::MAX, |start| now.duration_since(start));
        let window = bytes * CONGESTED_AFTER.as_micros() / duration.as_micros().max(1);
        self.window_bytes =
            window.clamp(MIN_CONGESTED_BYTES as u128, MAX_QUEUED_BYTES as u128 / 2) as usize;
        self.gathering = Gathering::after_write(callers, duration, now);
    }

    /// Returns how much longer the queue waits, or `None` if it is due. It is due early if it is
    /// large, or if the record `needed` by a caller has not been stored yet.
    fn remaining_pause(&self, needed: u64, now: Instant) -> Option<Duration> {
        let remaining = self.pace.checked_sub(now.duration_since(self.last_write?))?;
        let may_wait = self.queued_bytes() < MAX_PACED_BYTES && needed <= self.run.stored;
        may_wait.then_some(remaining)
    }

    /// Returns whether the run can continue at `target`. A backend that was down or reopened may
    /// not be the storage that has the earlier records.
    fn continues_at(&self, target: &Target) -> bool {
        !self.down.is_cancelled() && self.backend.ptr_eq(&Arc::downgrade(&target.backend))
    }
}

/// A segment whose write has begun, and the last record that was sent to it.
struct WrittenSegment {
    segment: Segment,
    last_record: u64,
}

impl WrittenSegment {
    fn weight(&self) -> u64 {
        self.segment.len.max(MIN_SEGMENT_WEIGHT)
    }
}

/// This session's stream on one backend.
#[derive(Default)]
struct Stream {
    active: Option<ActiveRun>,
    /// The time of the last failed write.
    failed_at: Option<Instant>,
    /// Whether a thread is writing this backend's queue.
    has_appender: bool,
    /// This session's segments that have not been trimmed, oldest first.
    written: Vec<WrittenSegment>,
    /// The total size of `written`, with each segment counted as at least [`MIN_SEGMENT_WEIGHT`].
    weighted_bytes: u64,
    /// The segments of other sessions.
    foreign: Vec<SegmentId>,
}

impl Stream {
    /// Returns the segments that `trim` allows to delete.
    fn obsolete_segments(&self, trim: Trim) -> Vec<SegmentId> {
        let mut obsolete = if trim.foreign { self.foreign.clone() } else { Vec::new() };

        // The segment with the last stored record stays until the session ends, so that a new owner
        // finds the stream and fences it. Later segments may still be in flight, so they stay too.
        let last_stored = self.active.as_ref().map(|active| active.run.stored);
        for written in &self.written {
            let is_at_end_of_run = last_stored.is_some_and(|stored| written.last_record >= stored);
            if written.last_record <= trim.through && (trim.is_final || !is_at_end_of_run) {
                obsolete.push(written.segment.id);
            }
        }
        obsolete
    }
}

/// Selects the segments that a backend does not need any more.
#[derive(Clone, Copy)]
pub(crate) struct Trim {
    /// This session's records are obsolete up to and including this one.
    pub through: u64,
    /// Whether the segments of other sessions are obsolete.
    pub foreign: bool,
    /// Whether the session is ending. Until then its last segment stays, for a new owner to fence.
    pub is_final: bool,
}

/// This session's stream on every backend.
pub(crate) struct Streams {
    clock: Arc<dyn Clock>,
    by_backend: Mutex<BTreeMap<BackendId, Stream>>,
    /// Wakes the appenders.
    appender_wakeup: Condvar,
    /// Wakes the callers that wait for a record to be stored.
    progress: watch::Sender<()>,
    /// Set when a run has ended, because chains may then have fewer copies than were acknowledged.
    interrupted: AtomicBool,
    /// The newest record that a caller needs on the paced backends.
    urgent_record: AtomicU64,
    callers: Callers,
    pub(super) write_times: WriteTimes,
}

impl Streams {
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            by_backend: Mutex::default(),
            appender_wakeup: Condvar::new(),
            progress: watch::Sender::default(),
            interrupted: AtomicBool::new(false),
            urgent_record: AtomicU64::new(0),
            callers: Callers::default(),
            write_times: WriteTimes::default(),
        }
    }

    /// Returns a receiver that fires when a backend has stored records, or its run has ended.
    pub(super) fn subscribe(&self) -> watch::Receiver<()> {
        self.progress.subscribe()
    }

    /// Counts a caller as waiting for `record`, until the result is dropped.
    pub(super) fn add_caller(&self, record: u64) -> Caller<'_> {
        let caller = self.callers.add(record);
        let is_gathering = |stream: &Stream| {
            stream.active.as_ref().is_some_and(|active| active.gathering.is_some())
        };
        if self.by_backend.lock().values().any(is_gathering) {
            self.appender_wakeup.notify_all();
        }
        caller
    }

    /// Returns whether a write to the backend has failed within the retry delay.
    pub(super) fn is_backing_off(&self, id: &BackendId) -> bool {
        let failed_at = self.by_backend.lock().get(id).and_then(|stream| stream.failed_at);
        failed_at.is_some_and(|failed_at| self.clock.instant() < failed_at + RETRY_DELAY)
    }

    /// Returns whether a new record would wait long behind the backend's earlier ones.
    pub(super) fn is_congested(&self, id: &BackendId) -> bool {
        let streams = self.by_backend.lock();
        streams
            .get(id)
            .and_then(|stream| stream.active.as_ref())
            .is_some_and(ActiveRun::is_congested)
    }

    /// Returns the backend's current run, if it has one.
    pub(super) fn run_at(&self, target: &Target) -> Option<Run> {
        let streams = self.by_backend.lock();
        let active = streams.get(&target.id)?.active.as_ref()?;
        active.continues_at(target).then_some(active.run)
    }

    /// Returns the size of the largest journal among the backends with a run.
    pub(super) fn bytes(&self) -> u64 {
        let streams = self.by_backend.lock();
        let running = streams.values().filter(|stream| stream.active.is_some());
        running.map(|stream| stream.weighted_bytes).max().unwrap_or(0)
    }

    /// Ends the runs that cannot continue at `targets`. Returns whether any run has ended since the
    /// last call.
    pub(super) fn take_interrupted(&self, targets: &[Target]) -> bool {
        for stream in self.by_backend.lock().values_mut() {
            self.end_run_if(stream, |active| {
                !targets.iter().any(|target| active.continues_at(target))
            });
        }
        self.interrupted.swap(false, Ordering::AcqRel)
    }

    /// Requests that every file with edits in the journal be committed, which is called *sealing*
    /// it. The next [`Self::take_interrupted`] returns true, as it does after the end of a run.
    pub fn request_sealing(&self) {
        self.interrupted.store(true, Ordering::Release);
    }

    /// Ends the stream's run if `should_end` returns true for it. Returns whether it did.
    fn end_run_if(
        &self,
        stream: &mut Stream,
        should_end: impl FnOnce(&mut ActiveRun) -> bool,
    ) -> bool {
        let ended = stream.active.take_if(should_end).is_some();
        if ended {
            self.interrupted.store(true, Ordering::Release);
            self.progress.send_replace(());
        }
        ended
    }

    /// Ends every run, because a record was lost before it was queued.
    pub(super) fn end_all(&self) {
        for stream in self.by_backend.lock().values_mut() {
            self.end_run_if(stream, |_| true);
        }
    }

    /// Ends a backend's run, so that its last segment can be trimmed.
    pub fn end(&self, id: &BackendId) {
        if let Some(stream) = self.by_backend.lock().get_mut(id) {
            self.end_run_if(stream, |_| true);
        }
    }

    /// Ends a backend's run after a failed write.
    pub(super) fn note_write_failed(&self, id: &BackendId) {
        if let Some(stream) = self.by_backend.lock().get_mut(id) {
            stream.failed_at = Some(self.clock.instant());
            self.end_run_if(stream, |_| true);
        }
    }

    /// Queues a record. Calls `start_appender` if the backend has no appender.
    pub(super) fn push(
        &self,
        target: &Target,
        header: &Header,
        record: &Bytes,
        start_appender: impl FnOnce() -> std::io::Result<()>,
    ) -> std::io::Result<()> {
        debug_assert!(header.sequence > header.previous, "a record's sequence did not rise");

        let mut streams = self.by_backend.lock();
        let stream = streams.entry(target.id.clone()).or_default();
        if !stream.has_appender {
            start_appender()?;
            stream.has_appender = true;
        }

        // Start a new run if the backend was reopened, has missed a record, or is too far behind.
        self.end_run_if(stream, |active| {
            !active.continues_at(target)
                || active.queued.stored != header.previous
                || active.queued_bytes() > MAX_QUEUED_BYTES
        });

        let active = stream.active.get_or_insert_with(|| ActiveRun::new(target, header.previous));
        active.queued.stored = header.sequence;
        active.queued.anchor = header.anchor;
        active.queue.push(record.clone());
        Ok(())
    }

    /// Makes the appenders look at their queues again.
    pub(super) fn wake_appenders(&self) {
        // An appender holds the lock from its check until it waits, so it cannot miss this.
        drop(self.by_backend.lock());
        self.appender_wakeup.notify_all();
    }

    /// Makes the paced backends write the records up to `record` now.
    pub(super) fn expedite(&self, record: u64) {
        if self.urgent_record.fetch_max(record, Ordering::AcqRel) < record {
            self.wake_appenders();
        }
    }

    /// Waits for a backend's queued records. Returns `None` when its appender should exit.
    pub(super) fn next_batch(&self, id: &BackendId, stop: &Cancel) -> Option<Batch> {
        let mut streams = self.by_backend.lock();
        loop {
            let stream = streams.get_mut(id)?;
            let backend = stream.active.as_ref().and_then(|active| active.backend.upgrade());
            let (active, backend) = match (stream.active.as_mut(), backend) {
                (Some(active), Some(backend)) if !stop.is_cancelled() => (active, backend),
                _ => {
                    stream.has_appender = false;
                    return None;
                }
            };

            let now = self.clock.instant();
            let pause = active.remaining_pause(self.urgent_record.load(Ordering::Acquire), now);
            let callers = self.callers.beyond(active.run.stored);
            let gathering =
                active.gathering.and_then(|gathering| gathering.remaining(callers, now));
            if !active.queue.is_empty() && pause.is_none() && gathering.is_none() {
                active.gathering = None;
                active.last_write = Some(now);
                active.writing_bytes = active.queued_bytes();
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

            // A waiting appender must not keep the backend open.
            drop(backend);
            let Some(pause) = pause.or(gathering) else {
                self.appender_wakeup.wait(&mut streams);
                continue;
            };
            // A gathering ends with its timeout, even if the clock of a test stands still.
            if self.appender_wakeup.wait_for(&mut streams, pause).timed_out()
                && let Some(active) = streams.get_mut(id).and_then(|stream| stream.active.as_mut())
            {
                active.gathering = None;
            }
        }
    }

    /// Notes a write before it starts, so that the segment is trimmed even if the write fails.
    pub(super) fn note_write_started(&self, batch: &Batch, segment: Segment) {
        let mut streams = self.by_backend.lock();
        let stream = streams.entry(batch.target.id.clone()).or_default();
        let written = WrittenSegment { segment, last_record: batch.run.stored };
        let is_append = stream.written.pop_if(|last| last.segment.id == segment.id).is_some();
        if !is_append {
            stream.weighted_bytes += written.weight();
        }
        stream.written.push(written);
    }

    /// Notes that a batch is durable, unless its run has ended meanwhile.
    pub(super) fn note_stored(&self, batch: &Batch) {
        let mut streams = self.by_backend.lock();
        let active = streams.get_mut(&batch.target.id).and_then(|stream| stream.active.as_mut());
        if let Some(active) = active.filter(|active| active.run.after == batch.run.after) {
            debug_assert!(
                batch.run.stored > active.run.stored,
                "a run's last record went backwards"
            );
            debug_assert!(
                batch.run.stored <= active.queued.stored,
                "a stored record was never queued"
            );
            active.end_write(self.callers.beyond(active.run.stored), self.clock.instant());
            active.run = batch.run;
        }
        drop(streams);
        self.progress.send_replace(());
    }

    /// Compares a backend's listing with what was written there, and ends the run if a segment is
    /// missing or has the wrong length. Also remembers the segments of streams other than `own`,
    /// for trimming. Returns the listing.
    ///
    /// Must not run concurrently with [`Self::trim`].
    pub fn audit(
        &self,
        id: &BackendId,
        own: WriterId,
        list: impl FnOnce() -> Result<Vec<Segment>>,
    ) -> Result<Vec<Segment>> {
        // The run is read first, so the listing must have every segment that it counts as stored.
        let run =
            self.by_backend.lock().get(id).and_then(|stream| Some(stream.active.as_ref()?.run));
        let listed = list()?;
        let (own_segments, foreign_segments): (Vec<&Segment>, _) =
            listed.iter().partition(|segment| segment.id.stream == own);
        let listed_own: HashSet<_> =
            own_segments.iter().map(|segment| (segment.id.number, segment.len)).collect();

        let mut streams = self.by_backend.lock();
        let stream = streams.entry(id.clone()).or_default();
        stream.foreign = foreign_segments
            .iter()
            .filter(|segment| !segment.is_fence())
            .map(|segment| segment.id)
            .collect();

        let is_missing = |WrittenSegment { segment, last_record }: &WrittenSegment| {
            let counts_as_stored =
                run.is_some_and(|run| (run.after + 1..=run.stored).contains(last_record));
            counts_as_stored && !listed_own.contains(&(segment.id.number, segment.len))
        };
        let is_lost = stream.written.iter().any(is_missing);
        if self.end_run_if(stream, |_| is_lost) {
            tracing::error!(
                backend = %id,
                "journal segments are missing; replicating their files again"
            );
        }
        Ok(listed)
    }

    /// Deletes obsolete segments from a backend.
    pub fn trim(&self, id: &BackendId, source: &Source<'_>, trim: Trim) -> Result<()> {
        let Some(store) = source.backend.journal() else { return Ok(()) };
        let obsolete = match self.by_backend.lock().get(id) {
            Some(stream) => stream.obsolete_segments(trim),
            None => Vec::new(),
        };

        for batch in obsolete.chunks(DELETE_BATCH) {
            let names: Vec<String> = batch.iter().map(SegmentId::name).collect();
            failpoint::reach("journal.trim.begun");
            source.call(store.delete_segments(&names))?;
            failpoint::reach("journal.trim.deleted");

            if let Some(stream) = self.by_backend.lock().get_mut(id) {
                stream.foreign.retain(|segment| !batch.contains(segment));
                stream.written.retain(|written| !batch.contains(&written.segment.id));
                stream.weighted_bytes = stream.written.iter().map(WrittenSegment::weight).sum();
            }
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::runtime::PausedClock;

    use super::*;

    fn paced_run(last_write: Instant) -> ActiveRun {
        let run = Run { after: 0, stored: 1, anchor: 1 };
        ActiveRun {
            backend: Weak::<cairnfs_backends::MemoryBackend>::new(),
            down: Cancel::default(),
            run,
            queued: run,
            queue: Vec::new(),
            writing_bytes: 0,
            window_bytes: MIN_CONGESTED_BYTES,
            pace: Duration::from_secs(10),
            last_write: Some(last_write),
            gathering: None,
        }
    }

    #[test]
    fn failed_backend_gets_no_records_until_the_retry_delay_ends() {
        let clock = Arc::new(PausedClock::default());
        let streams = Streams::new(clock.clone());
        let id: BackendId = "b".parse().unwrap();
        streams.by_backend.lock().insert(id.clone(), Stream::default());
        assert!(!streams.is_backing_off(&id));

        streams.note_write_failed(&id);
        clock.advance(RETRY_DELAY.saturating_sub(Duration::from_millis(1)));
        assert!(streams.is_backing_off(&id));

        clock.advance(Duration::from_millis(1));
        assert!(!streams.is_backing_off(&id));
    }

    #[test]
    fn congestion_follows_the_speed_of_the_last_write() {
        let clock = PausedClock::default();
        for (millis, is_congested) in [(50, false), (2000, true)] {
            let mut active = ActiveRun { pace: Duration::ZERO, ..paced_run(clock.instant()) };
            active.writing_bytes = 500_000;
            assert!(active.is_congested());

            clock.advance(Duration::from_millis(millis));
            active.end_write(1, clock.instant());
            active.queue.push(vec![0; 500_000].into());
            assert_eq!(active.is_congested(), is_congested);
        }
    }

    #[test]
    fn paced_queue_waits_unless_a_caller_needs_it() {
        let clock = PausedClock::default();
        let active = paced_run(clock.instant());

        clock.advance(Duration::from_secs(4));
        assert_eq!(active.remaining_pause(1, clock.instant()), Some(Duration::from_secs(6)));
        assert_eq!(active.remaining_pause(2, clock.instant()), None);

        clock.advance(Duration::from_secs(7));
        assert_eq!(active.remaining_pause(1, clock.instant()), None);
    }
}
