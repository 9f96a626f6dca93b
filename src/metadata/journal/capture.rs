//! Numbers journal records, and reads the rows that changed since the previous one.
//!
//! A journal record is a small upload that takes changed rows to the backends sooner than the next
//! checkpoint would. This module supplies the rows, and the replication layer builds and uploads
//! the record.
//!
//! Each record of a stream names its predecessor. Records and checkpoints take their sequence
//! numbers from one counter. The metadata is *covered* while some record or checkpoint contains
//! every file change so far.

use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::runtime::Clock;
use cairnfs_base::types::WriterId;
use cairnfs_base::types::macros::component;

use super::tracker::NextRecord;
use crate::catalog::notes::{Note, NoteRecord, Notes};
use crate::checkpoint::dirty_marks::change_of;
use crate::checkpoint::json_rows::encode_row;
use crate::database::Database;
use crate::error::MetadataError;
use crate::records::encode;

/// The size limit of a record's rows. Beyond it, the record omits them and a checkpoint carries
/// them instead.
const MAX_ROW_BYTES: usize = 2 << 20;

/// The metadata for one journal record.
pub struct CapturedRecord {
    /// The number of the record.
    pub sequence: u64,
    /// The record before this one, or 0. Equals `sequence` if no new record is needed.
    pub previous: u64,
    /// The oldest checkpoint to which the rows can be applied.
    pub anchor: u64,
    /// One line of JSON per changed row.
    pub rows: Vec<u8>,
}

component! {
    /// Supplies the numbers and rows of journal records.
    pub struct RecordSource(db: &Arc<Database>, notes: &Arc<Notes>) {
        db: Arc<Database> = Arc::clone(db),
        notes: Arc<Notes> = Arc::clone(notes),
    }
}

impl RecordSource {
    /// Begins a session whose records and checkpoints are numbered above `floor`.
    pub fn start_journal(&self, stream: WriterId, floor: u64, clock: Arc<dyn Clock>) {
        self.db.journal().start(stream, floor, clock);
    }

    /// Returns the sequence for a new checkpoint, which is at least `lowest`.
    pub fn reserve_checkpoint(&self, lowest: u64) -> u64 {
        self.db.journal().reserve_checkpoint(lowest)
    }

    /// Returns the sequence of this session's last record, or 0.
    pub fn journal_position(&self) -> u64 {
        self.db.journal().position()
    }

    /// Returns the age of the oldest file change that no record or checkpoint has.
    pub fn uncaptured_age(&self) -> Option<Duration> {
        self.db.journal().uncaptured_age()
    }

    /// Returns the age of the oldest file change after the record or checkpoint `replicated`.
    pub fn change_lag(&self, replicated: u64) -> Duration {
        self.db.journal().lag(replicated)
    }

    /// Captures the next record, omitting the rows that the checkpoint with the sequence
    /// `checkpoint` already contains.
    ///
    /// If only the locations of replicas have changed, no record is made unless `force` is set. The
    /// caller must persist the engine before it uploads the record, and calls must not overlap.
    pub fn capture_record(
        &self,
        checkpoint: u64,
        force: bool,
    ) -> Result<CapturedRecord, MetadataError> {
        self.db.engine().admit()?;
        let commit_state = self.db.lock();
        let mut journal = self.db.journal();
        let NextRecord { sequence, previous, anchor, keys } =
            journal.next_record(checkpoint, force);
        let mut capture = CapturedRecord { sequence, previous, anchor, rows: Vec::new() };
        // An unchanged sequence means that no record is needed.
        if sequence == previous {
            return Ok(capture);
        }

        debug_assert!(sequence > previous, "the journal's sequence went backwards");

        // From here on, a failure leaves a gap in the stream, which readers and writers detect.
        self.store_last_record(journal.stream(), sequence)?;
        journal.note_covered();
        // Commits are still locked out, so the snapshot has exactly the changes that `keys` lists.
        let snapshot = self.db.snapshot()?;
        drop((journal, commit_state));

        for key in &keys {
            if let Some(change) = change_of(key, snapshot.get(key)?.as_deref())? {
                encode_row(&change, &mut capture.rows)?;
            }
            if capture.rows.len() > MAX_ROW_BYTES {
                self.db.journal().require_checkpoint(sequence);
                return Ok(CapturedRecord { anchor: sequence, rows: Vec::new(), ..capture });
            }
        }

        Ok(capture)
    }

    /// Stores that `sequence` is the last record of `stream`, and that it contains every file
    /// change so far. The caller holds the commit lock.
    fn store_last_record(
        &self,
        stream: impl serde::Serialize,
        sequence: u64,
    ) -> Result<(), MetadataError> {
        let version = serde_json::json!({ "writer": stream, "sequence": sequence });
        let note = encode(&NoteRecord { json: version.to_string().into_bytes() });
        let mut tx = self.db.engine().begin()?;
        tx.put(&Note::LastRecord.key(), &note);
        tx.put(&Note::Covered.key(), &note);
        tx.commit()?.require()
    }

    /// Records that the checkpoint or journal record `version` contains every file change so far.
    /// Call this only before the metadata is in use, because a concurrent change would be missed.
    pub fn note_covered(&self, version: &impl serde::Serialize) -> Result<(), MetadataError> {
        self.notes.write(&Note::Covered, version)?;
        self.db.journal().note_covered();
        Ok(())
    }
}
