//! The thread that writes a session's records to one backend.
//!
//! Records are stored in numbered segments. A *run* is an unbroken sequence of records that the
//! backend has received. A failed write ends the run, and the next run begins in a new segment.
//!
//! A write must fail once another session has taken over the backend. The new owner stores its
//! claim of ownership, and then fences the old journal by taking the name of its next segment. On a
//! store that refuses to overwrite a segment, creating one therefore doubles as the ownership
//! check. A new owner only fences a journal of which it finds a segment, so the claim is still
//! checked after the first segment of a run. On other stores, it is checked after each new segment.

use std::sync::Arc;

use bytes::Bytes;
use cairnfs_backends::{BackendError, ErrorKind, JournalMode, JournalStore};
use cairnfs_base::runtime::buffers::Buffer;
use cairnfs_base::runtime::{Cancel, failpoint};
use cairnfs_base::types::BackendId;

use super::segments::{MAX_SEGMENT_BYTES, Segment, SegmentId};
use super::streams::Batch;
use crate::backend::calls::BackendCalls;
use crate::checkpoint::checkpointer::Checkpointer;
use crate::checkpoint::transfer::Source;
use crate::error::ReplicationError;
use crate::shared::Shared;

/// A segment that takes appends is preallocated with zeros, so that flushing an append changes no
/// filesystem metadata. Each segment is twice as long as the previous one, within these bounds.
const PREALLOCATE_MIN: u64 = 64 << 10;
const PREALLOCATE_MAX: u64 = 2 << 20;

/// The last segment of the current run.
struct OpenSegment {
    /// The sequence of the record just before the run, which identifies the run.
    run_after: u64,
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
            let continued = open.take().filter(|open| open.run_after == batch.run.after);
            match self.write(&batch, continued) {
                Ok(segment) => {
                    failpoint::reach("journal.record.stored");
                    open = Some(segment);
                    streams.note_stored(&batch);
                    // Start on the next encryption now, while no caller waits for it.
                    if let Some(cipher) =
                        batch.target.backend.journal().and_then(JournalStore::cipher)
                    {
                        cipher.prepare();
                    }
                }
                Err(error) => {
                    if let ReplicationError::Backend(error) = &error {
                        tracing::warn!(
                            %error,
                            backend = %self.id,
                            "cannot write the journal; using checkpoints instead"
                        );
                        self.shared.registry.failed(&self.id, error);
                    }
                    streams.note_write_failed(&self.id);
                }
            }
        }
    }

    /// Stores a batch in the `open` segment if it fits, or else in a new one. Returns the segment
    /// that holds it.
    fn write(
        &self,
        batch: &Batch,
        open: Option<OpenSegment>,
    ) -> Result<OpenSegment, ReplicationError> {
        debug_assert!(!batch.records.is_empty(), "a batch has no records");
        // With this batch, the run has the records from `after + 1` to `stored`.
        debug_assert!(batch.run.stored > batch.run.after, "a batch ends before its run begins");

        let calls = self.shared.calls.until(batch.target.down.clone());
        let store = batch.target.backend.journal().ok_or(ReplicationError::WentDown)?;
        // A run begins only once the checkpointer has compared the backend's history with its own.
        if open.is_none() && !self.checkpointer.await_backend(&self.id) {
            return Err(ReplicationError::WentDown);
        }

        let write = BatchWrite { appender: self, batch, store, calls };
        let mut data = match batch.records.as_slice() {
            [record] => record.clone(),
            records => Buffer::concat(records).freeze(),
        };
        if let Some(cipher) = store.cipher() {
            if open.is_none() {
                // The backend may have been reopened, and not have loaded its keys yet.
                write.verify_claim()?;
            }
            data = cipher.encrypt(&data)?.into();
        }

        let len = data.len() as u64;
        if len > MAX_SEGMENT_BYTES {
            return Err(std::io::Error::other("the journal segment would be too long").into());
        }

        match &open {
            Some(open) if open.used + len <= open.segment.len => write.append(open, data),
            previous => write.create_segment(previous.as_ref(), data),
        }
    }
}

/// The write of one batch to a backend's journal.
struct BatchWrite<'w> {
    appender: &'w Appender,
    batch: &'w Batch,
    store: &'w dyn JournalStore,
    calls: BackendCalls,
}

impl BatchWrite<'_> {
    /// Writes `data` into the preallocated space of the `open` segment.
    fn append(&self, open: &OpenSegment, data: Bytes) -> Result<OpenSegment, ReplicationError> {
        let used = open.used + data.len() as u64;
        let name = open.segment.id.name();
        let next = open.segment.id.plus(1);
        self.appender.checkpointer.streams().note_write_started(self.batch, open.segment);

        // The append counts only if the next segment, which would be a fence, does not exist.
        let is_appended =
            self.calls.wait(self.store.append_to_segment(&name, open.used, data, &next.name()))?;
        if !is_appended {
            return self.fail_because_name_is_taken(next);
        }
        Ok(OpenSegment { used, ..*open })
    }

    /// Writes `data` as the segment after `previous`, or as the first one of the run.
    fn create_segment(
        &self,
        previous: Option<&OpenSegment>,
        mut data: Bytes,
    ) -> Result<OpenSegment, ReplicationError> {
        let Appender { shared, checkpointer, id: backend_id, .. } = self.appender;
        let store = self.store;
        let used = data.len() as u64;
        if store.mode() == JournalMode::Append {
            let len = preallocated_len(previous, used) as usize;
            let mut padded = Buffer::with_capacity(len);
            padded.extend_from_slice(&data);
            padded.resize(len, 0);
            data = padded.freeze();
        }

        // The first segment of a run takes the sequence of the last record in its batch as its
        // number. Each later segment adds one to the number and at least one record, so no segment
        // number exceeds the sequence of the last record. A new run therefore cannot reuse a
        // number.
        let first_id = checkpointer.segment_id(self.batch.run.stored);
        let id = previous.map_or(first_id, |previous| previous.segment.id.plus(1));
        let segment = Segment { id, len: data.len() as u64 };
        checkpointer.streams().note_write_started(self.batch, segment);

        let start = shared.clock.instant();
        if !create_segment_idempotently(&self.calls, store, &id.name(), &data)? {
            return self.fail_because_name_is_taken(id);
        }
        if store.mode() != JournalMode::Append {
            let duration = shared.clock.instant().duration_since(start);
            checkpointer.streams().write_times.record(backend_id, used, duration, start);
        }

        let is_exclusive = store.mode() == JournalMode::Exclusive
            && match previous {
                Some(previous) => previous.is_exclusive,
                None => self.probe_exclusivity(id, data)?,
            };
        if previous.is_none() || !is_exclusive {
            self.verify_claim()?;
        }
        Ok(OpenSegment { run_after: self.batch.run.after, segment, used, is_exclusive })
    }

    /// Creates the existing segment `id` a second time with the same `data`, and returns whether
    /// the store refuses that.
    fn probe_exclusivity(&self, id: SegmentId, data: Bytes) -> Result<bool, ReplicationError> {
        let is_created = self.calls.wait(self.store.create_segment(&id.name(), data))?;
        Ok(!is_created)
    }

    /// Fails unless this session still owns the backend.
    fn verify_claim(&self) -> Result<(), ReplicationError> {
        let source = Source { backend: &self.batch.target.backend, bridge: &self.calls.bridge };
        self.appender.checkpointer.verify_claim(&self.appender.id, &source)?;
        Ok(())
    }

    /// Fails because the name of the segment `id` is taken. That is normally a new owner's fence,
    /// which the check of the claim reports.
    fn fail_because_name_is_taken(&self, id: SegmentId) -> Result<OpenSegment, ReplicationError> {
        self.verify_claim()?;
        let location = self.batch.target.backend.location();
        let text = format!("{location} already has the journal segment {}", id.name());
        Err(BackendError::new(ErrorKind::Invalid, text).into())
    }
}

/// Returns the length of a new segment that takes appends: twice that of the `previous` one within
/// the bounds, and enough for the `used` bytes of its first write.
fn preallocated_len(previous: Option<&OpenSegment>, used: u64) -> u64 {
    let doubled = previous.map_or(0, |previous| previous.segment.len * 2);
    doubled.clamp(PREALLOCATE_MIN, PREALLOCATE_MAX).max(used)
}

/// Creates a segment, and returns whether it now holds `data`. It may exist already because the
/// response to an earlier attempt was lost.
fn create_segment_idempotently(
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
