//! The thread that writes a session's records to one backend.
//!
//! Where segments are created exclusively, the write is also the fencing check: a new owner fences
//! the stream before it reads it. That needs a segment for the new owner to find, so the first write
//! of a run is followed by a check of the claim. On other stores, every write is.

use std::sync::Arc;

use bytes::Bytes;

use super::segments::{MAX_SEGMENT_BYTES, Segment, SegmentId};
use super::streams::Batch;
use crate::backends::{BackendError, ErrorKind, JournalMode, JournalStore};
use crate::replication::backend::calls::BackendCalls;
use crate::replication::checkpoint::checkpointer::Checkpointer;
use crate::replication::checkpoint::transfer::Source;
use crate::replication::error::ReplicationError;
use crate::replication::shared::Shared;
use crate::runtime::{Cancel, failpoint};
use crate::types::BackendId;

/// Segments that take appends are filled with zeros, so that a flush changes no filesystem metadata.
/// Their size doubles within these bounds.
const PREALLOCATE_MIN: u64 = 64 << 10;
const PREALLOCATE_MAX: u64 = 2 << 20;

/// The last segment of the current run.
struct OpenSegment {
    /// Identifies the run, by the record after which it begins.
    run: u64,
    segment: Segment,
    /// The number of bytes that records occupy. The rest is preallocated.
    used: u64,
    /// Whether the store was seen to refuse an existing name. Some stores accept the condition on a
    /// write and ignore it.
    is_exclusive: bool,
}

/// Takes the queued records of backend `id`, and writes them to its journal segments.
pub(super) struct Appender {
    pub shared: Arc<Shared>,
    pub checkpointer: Arc<Checkpointer>,
    pub id: BackendId,
    pub stop: Cancel,
}

impl Appender {
    /// Writes batches until the backend has no run of records, or the journal stops. A failed write
    /// ends the run, and is not retried.
    pub fn run(self) {
        let streams = self.checkpointer.streams();
        let mut open = None::<OpenSegment>;
        while let Some(batch) = streams.next_batch(&self.id, &self.stop) {
            // A new run never continues a segment of an earlier one.
            let continued = open.take().filter(|open| open.run == batch.run.after);
            match self.write(&batch, continued) {
                Ok(segment) => {
                    failpoint::reach("journal.record.stored");
                    open = Some(segment);
                    streams.stored(&batch);
                    if let Some(cipher) =
                        batch.target.backend.journal().and_then(JournalStore::cipher)
                    {
                        cipher.prepare();
                    }
                }
                Err(error) => {
                    if let ReplicationError::Backend(error) = &error {
                        tracing::warn!(%error, backend = %self.id, "cannot write the journal; using checkpoints instead");
                        self.shared.registry.failed(&self.id, error);
                    }
                    streams.fail(&self.id);
                }
            }
        }
    }

    /// Stores a batch in the `open` segment if it fits, or else in a new one. Returns the segment that
    /// holds it.
    fn write(
        &self,
        batch: &Batch,
        open: Option<OpenSegment>,
    ) -> Result<OpenSegment, ReplicationError> {
        debug_assert!(!batch.records.is_empty(), "a batch has no records");
        debug_assert!(batch.run.stored > batch.run.after, "a batch ends before its run begins");

        let checkpointer = &self.checkpointer;
        let backend = &batch.target.backend;
        let calls = self.shared.calls.until(batch.target.down.clone());
        let store = backend.journal().ok_or(ReplicationError::WentDown)?;
        if open.is_none() && !checkpointer.await_backend(&self.id) {
            return Err(ReplicationError::WentDown);
        }

        let verify =
            || checkpointer.verify_claim(&self.id, &Source { backend, bridge: &calls.bridge });
        // A name that is taken is normally a new owner's fence, which the check of the claim reports.
        let fail_as_taken = |id: SegmentId| {
            verify()?;
            let text =
                format!("{} already has the journal segment {}", backend.location(), id.name());
            Err(BackendError::new(ErrorKind::Invalid, text).into())
        };

        let mut data = batch.records.concat();
        if let Some(cipher) = store.cipher() {
            if open.is_none() {
                // The backend may have been reopened, and not have loaded its keys yet.
                verify()?;
            }
            data = cipher.encrypt(&data)?;
        }

        let used = data.len() as u64;
        if used > MAX_SEGMENT_BYTES {
            return Err(std::io::Error::other("the journal segment would be too long").into());
        }

        if let Some(open) = open.as_ref().filter(|open| open.used + used <= open.segment.len) {
            let id = open.segment.id;
            let next = open.segment.id.plus(1);
            checkpointer.streams().writing(batch, open.segment);
            let is_appended = calls.wait(store.append_to_segment(
                &id.name(),
                open.used,
                data.into(),
                &next.name(),
            ))?;
            if !is_appended {
                return fail_as_taken(next);
            }
            return Ok(OpenSegment { used: open.used + used, ..*open });
        }

        if store.mode() == JournalMode::Append {
            let len = open.as_ref().map_or(0, |open| open.segment.len * 2);
            data.resize(len.clamp(PREALLOCATE_MIN, PREALLOCATE_MAX).max(used) as usize, 0);
        }

        // A segment's number never exceeds its last record's, so a new run cannot reuse one.
        let first = checkpointer.segment_id(batch.run.stored);
        let id = open.as_ref().map_or(first, |open| open.segment.id.plus(1));
        let segment = Segment { id, len: data.len() as u64 };
        let data = Bytes::from(data);
        checkpointer.streams().writing(batch, segment);

        let start = self.shared.clock.instant();
        if !create_segment_once(&calls, store, &id.name(), &data)? {
            return fail_as_taken(id);
        }

        if store.mode() != JournalMode::Append {
            let duration = self.shared.clock.instant().duration_since(start);
            checkpointer.streams().write_times.record(&self.id, used, duration, start);
        }

        // The first segment of a run is created twice, to find out whether the store refuses that.
        let is_exclusive = store.mode() == JournalMode::Exclusive
            && match &open {
                Some(open) => open.is_exclusive,
                None => !calls.wait(store.create_segment(&id.name(), data))?,
            };
        if open.is_none() || !is_exclusive {
            verify()?;
        }
        Ok(OpenSegment { run: batch.run.after, segment, used, is_exclusive })
    }
}

/// Creates a segment, and returns whether it now holds `data`. It may exist already because the
/// response to an earlier attempt was lost.
fn create_segment_once(
    calls: &BackendCalls,
    store: &dyn JournalStore,
    name: &str,
    data: &Bytes,
) -> Result<bool, ReplicationError> {
    if calls.wait(store.create_segment(name, data.clone()))? {
        return Ok(true);
    }

    let existing = calls.wait(store.read_segment(name, data.len() as u64))?;
    Ok(existing.as_ref() == Some(data))
}
