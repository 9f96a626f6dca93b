//! The public methods of [`Namespace`] for the catalog, events and checkpoints.
//!
//! The components of a namespace are private to the crate. Each `forward!` block exposes the
//! methods of one component under the same names, and documents their contracts. A method whose
//! public signature differs from its component's is written out at the end.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use cairnfs_base::types::macros::forward;
use cairnfs_base::types::{BackendId, Cid, Ino};

use crate::catalog::pins::{PinOrder, PinPage};
use crate::catalog::policy_set::KeepStrictest;
use crate::catalog::references::{ContentChange, ContentCommit, merge_copies};
use crate::catalog::stats::Stats;
use crate::checkpoint::change::Change;
use crate::checkpoint::dirty_marks::MarkToken;
use crate::checkpoint::tables::Table;
use crate::engine::traits::Engine;
use crate::error::MetadataError;
use crate::events::record::EventRecord;
use crate::open::Namespace;
use crate::records::{
    BackendRecord, ContentRecord, CopyRecord, MoveRecord, QueueRecord, StagedRecord,
};

forward! {
    Namespace => db;
    /// Sets the function that prunes a pin's policy set when it grows too large. Only the first
    /// call has an effect.
    fn keep_strictest_by(&self, keep: KeepStrictest);
    /// Returns the underlying engine, for persisting and for the block index.
    fn engine(&self) -> &Arc<dyn Engine>;
    /// Returns the volume-wide counters.
    fn stats(&self) -> Stats;
    /// Returns the number of commits since the volume was opened. While it is unchanged, so are the
    /// files and their pins.
    fn commits(&self) -> u64;
    /// Returns the bytes of content that lost its last reference since the volume was opened.
    /// Garbage collection may reclaim them.
    fn released_bytes(&self) -> u64;
}

forward! {
    Namespace => notes;
    /// Stores the active alarms for the volume's next writer session.
    fn store_alarms(&self, json: &[u8]) -> Result<(), MetadataError>;
    /// Returns the value saved by [`Namespace::store_alarms`].
    fn stored_alarms(&self) -> Result<Option<Vec<u8>>, MetadataError>;
    /// Stores the current month's backend read and request totals.
    fn store_spending(&self, json: &[u8]) -> Result<(), MetadataError>;
    /// Returns the value saved by [`Namespace::store_spending`].
    fn stored_spending(&self) -> Result<Option<Vec<u8>>, MetadataError>;
}

forward! {
    Namespace => backends;
    /// Returns the record of every backend that has one.
    fn backend_records(&self) -> Result<Vec<(BackendId, BackendRecord)>, MetadataError>;
    /// Returns whether the user has paused the replication queue.
    fn is_queue_paused(&self) -> Result<bool, MetadataError>;
    /// Pauses or resumes the replication queue.
    fn set_queue_paused(&self, paused: bool) -> Result<(), MetadataError>;
    /// Returns whether the local store was last recorded as a cache. In that mode no content record
    /// lists a local replica.
    fn is_cache_noted(&self) -> Result<bool, MetadataError>;
    /// Records whether the local store is a cache.
    fn note_cache(&self, cache: bool) -> Result<(), MetadataError>;
    /// Stores a backend's record, or deletes it if `record` is `None`. The backend's replicas must
    /// be removed before its record. If `trusted_since` changes, it must be later than the last
    /// check of every replica on the backend.
    fn set_backend_record(&self, id: &BackendId, record: Option<&BackendRecord>)
        -> Result<(), MetadataError>;
    /// Returns all migration jobs, ordered by number.
    fn move_records(&self) -> Result<Vec<(u32, MoveRecord)>, MetadataError>;
    /// Stores a migration job, or deletes it if `record` is `None`.
    fn set_move(&self, number: u32, record: Option<&MoveRecord>) -> Result<(), MetadataError>;
}

forward! {
    Namespace => policies;
    /// Returns every policy number with its expression.
    fn policy_expressions(&self) -> Result<Vec<(u32, String)>, MetadataError>;
    /// Assigns `expression` to a policy number.
    fn keep_policy(&self, number: u32, expression: &str) -> Result<(), MetadataError>;
    /// Requests a policy walk starting at `ino`.
    fn request_walk(&self, ino: Ino) -> Result<(), MetadataError>;
    /// Returns the mark last passed to [`Namespace::note_policies`].
    fn noted_policies(&self) -> Result<Option<u64>, MetadataError>;
    /// Records that the configured policies identified by `mark` have been applied to all pins.
    /// This makes a checkpoint due, because the manifest includes the policies.
    fn note_policies(&self, mark: u64) -> Result<(), MetadataError>;
    /// Visits the inodes that have their own policy. Scans the whole inode table.
    fn each_policy(&self, visit: &mut dyn FnMut(Ino, &str) -> ControlFlow<()>)
        -> Result<(), MetadataError>;
}

forward! {
    Namespace => staging;
    /// Returns the value that each staged record stores for `leaf`, paired with `leaf`.
    fn staged_at(&self, leaf: u64) -> Result<Vec<(u64, Vec<u8>)>, MetadataError>;
    /// Returns all staged records with their bitmaps.
    fn staged(&self) -> Result<Vec<(Ino, StagedRecord)>, MetadataError>;
}

forward! {
    Namespace => catalog;
    /// Commits new content for files, several hundred per transaction.
    ///
    /// Returns one flag per commit. The flag is false if the inode's version has changed, the inode
    /// was deleted, or shared content has lost its last reference.
    ///
    /// # Errors
    /// Fails with `Storage`, `NoSpace` or `Contended`, or with `QuotaExceeded` for growth that was
    /// not staged first. Earlier pages remain committed.
    fn commit_contents(&self, commits: &[ContentCommit]) -> Result<Vec<bool>, MetadataError>;
    /// Returns the content record of `root`, if any.
    fn content(&self, root: &Cid) -> Result<Option<ContentRecord>, MetadataError>;
    /// Returns the replication queue row of `root`, if any.
    fn queue_row(&self, root: &Cid) -> Result<Option<QueueRecord>, MetadataError>;
    /// Returns up to `limit` content records after `after`, in CID byte order.
    fn contents_page(&self, after: Option<&Cid>, limit: usize)
        -> Result<Vec<(Cid, ContentRecord)>, MetadataError>;
    /// Returns up to `limit` queue rows after `after`, in CID byte order.
    fn queue_page(&self, after: Option<&Cid>, limit: usize)
        -> Result<Vec<(Cid, QueueRecord)>, MetadataError>;
    /// Updates the replicas, pin state, limits and queue rows of `roots`, many per transaction.
    ///
    /// Missing records are skipped, `refs` is never changed, and unreferenced content gets no queue
    /// row. After a conflict, `change` may run again for the same root with the current rows.
    fn update_contents(&self, roots: &[Cid], change: &mut ContentChange<'_>)
        -> Result<(), MetadataError>;
    /// Applies `change` to every content record, page by page, and returns the number of records.
    fn update_all_contents(&self, change: &mut ContentChange<'_>) -> Result<u64, MetadataError>;
    /// Visits every content record in one snapshot, until `visit` breaks.
    fn each_content(&self, visit: &mut dyn FnMut(&Cid, &ContentRecord) -> ControlFlow<()>)
        -> Result<(), MetadataError>;
    /// Records read times, in seconds, on records that are at least `apart_s` out of date. The rows
    /// are not marked dirty, because a read does not justify a checkpoint.
    ///
    /// # Errors
    /// Fails with `Storage`, `NoSpace` or `Contended`.
    fn set_contents_read(&self, times: &[(Cid, i64)], apart_s: i64)
        -> Result<(), MetadataError>;
    /// Removes a departed backend's replicas from every content record.
    fn forget_backend(&self, backend: &BackendId) -> Result<u64, MetadataError>;
}

forward! {
    Namespace => pins;
    /// Returns the next page of queued roots after the key `after`, riskiest first ([`Risk`]), each
    /// with its index key. An empty page marks the end.
    fn waiting_page(&self, after: Option<&[u8]>) -> Result<Vec<(Vec<u8>, Cid)>, MetadataError>;
}

forward! {
    Namespace => events;
    /// Records an event for the next checkpoint.
    ///
    /// # Errors
    /// `Storage`.
    fn append_event(&self, event: &EventRecord) -> Result<(), MetadataError>;
    /// Records events in one transaction, and returns the number of older events dropped to stay
    /// within the limit.
    ///
    /// # Errors
    /// Fails with `Storage`. No event is recorded in that case.
    fn append_events(&self, events: &[EventRecord]) -> Result<u64, MetadataError>;
    /// Returns the range of numbers of the unsealed events.
    fn event_numbers(&self) -> Range<u64>;
    /// Returns the number of unsealed events.
    fn event_rows(&self) -> u64;
    /// Visits the unsealed events from number `from` on, in one snapshot.
    fn visit_events(
        &self,
        from: u64,
        visit: &mut dyn FnMut(u64, EventRecord) -> ControlFlow<()>,
    ) -> Result<(), MetadataError>;
    /// Deletes the rows of the events below `end`, which must be in durable files.
    fn events_sealed(&self, end: u64) -> Result<(), MetadataError>;
    /// Loads the unsealed events of a recovered checkpoint. `sealed` is the first number after the
    /// sealed files. Subsequent events get unused numbers.
    ///
    /// # Errors
    /// Fails with `Storage` or any error from the iterator.
    fn load_events(
        &self,
        sealed: u64,
        events: &mut dyn Iterator<Item = Result<(u64, EventRecord), MetadataError>>,
    ) -> Result<u64, MetadataError>;
}

forward! {
    Namespace => marks;
    /// Visits the rows of `tables` in one snapshot, until `visit` breaks. Each content record is
    /// visited once, with its replicas. Events and restore points are not visited.
    fn each_row(&self, tables: &[Table], visit: &mut dyn FnMut(Change) -> ControlFlow<()>)
        -> Result<(), MetadataError>;
    /// Visits the rows for a delta (`only_marked`) or a base.
    ///
    /// A delta consists of the rows changed since the marks were last cleared, read from one
    /// snapshot, and the events not yet checkpointed. A base consists of every row, each read at
    /// some point during this call, and the events not yet sealed into a file.
    /// [`Namespace::rows_since`] makes a base consistent.
    ///
    /// All visited rows are durable in the engine on return. A checkpoint must not contain changes
    /// that the engine could still lose, because no later delta would undo them.
    ///
    /// # Errors
    /// Fails with `Damaged`, `Storage` or the first error from `visit`, which ends the scan.
    fn snapshot_rows(
        &self,
        only_marked: bool,
        visit: &mut dyn FnMut(Change) -> Result<(), MetadataError>,
    ) -> Result<MarkToken, MetadataError>;
    /// Visits the rows changed and the events added since `since`, from one snapshot. Applied to a
    /// base, whose rows were read at different times, they yield the tree as of this snapshot.
    ///
    /// # Errors
    /// Same as [`Namespace::snapshot_rows`].
    fn rows_since(
        &self,
        since: &MarkToken,
        visit: &mut dyn FnMut(Change) -> Result<(), MetadataError>,
    ) -> Result<MarkToken, MetadataError>;
    /// Records that checkpoint `sequence` is about to be written. [`Namespace::snapshot_rows`]
    /// makes the record durable, so the database knows the number of every existing checkpoint
    /// unless it has lost acknowledged writes.
    fn note_checkpoint(&self, sequence: u64) -> Result<(), MetadataError>;
    /// Returns the sequence number of the newest checkpoint that was started, or 0 if none was.
    fn noted_checkpoint(&self) -> Result<u64, MetadataError>;
    /// Clears the marks covered by `token`. Call this once the checkpoint is durable. Rows that
    /// changed again are marked in a later epoch and stay dirty.
    ///
    /// # Errors
    /// Fails with `Storage`. The remaining marks are then included in the next checkpoint.
    fn clear_marks(&self, token: &MarkToken) -> Result<(), MetadataError>;
    /// Returns whether anything changed since the marks were cleared. O(1).
    fn has_marks(&self) -> Result<bool, MetadataError>;
    /// Returns whether [`Namespace::rows_since`] has anything to visit. O(1).
    fn has_changed_since(&self, token: &MarkToken) -> Result<bool, MetadataError>;
}

forward! {
    Namespace => loader;
    /// Loads a recovered checkpoint into an empty tree and rebuilds the derived rows (directory
    /// order, parents, orphans, counters, next inode number).
    ///
    /// `rows` must yield each row once, in its latest state. Rows are not marked dirty, because the
    /// checkpoint already contains them.
    ///
    /// # Errors
    /// Fails with `Storage` or any error from the iterator. The tree must not be used afterwards.
    fn load_rows(&self, rows: &mut dyn Iterator<Item = Result<Change, MetadataError>>)
        -> Result<u64, MetadataError>;
    /// Performs the bulk-insert step of [`Namespace::load_rows`]. Content records need no other
    /// step, so a separate thread can load them.
    ///
    /// # Errors
    /// Same as [`Namespace::load_rows`].
    fn load_in_bulk(&self, rows: &mut dyn Iterator<Item = Result<Change, MetadataError>>)
        -> Result<u64, MetadataError>;
    /// Like [`Namespace::update_all_contents`], for a freshly loaded tree that is not in use yet.
    /// Uses a single commit that blocks all others, and marks no rows dirty. Intended for state
    /// that every recovery recomputes.
    fn update_loaded_contents(&self, change: &mut ContentChange<'_>)
        -> Result<u64, MetadataError>;
}

impl Namespace {
    /// Drops the local replica of each of `roots` that is unreferenced when the transaction reads
    /// it.
    ///
    /// Deletes the record if no backend holds a replica, or if it has had no local replica since
    /// before `oldest_s`. Returns the number of deleted records.
    ///
    /// # Errors
    /// Fails with `Storage` or `Contended`. Earlier pages remain committed.
    pub fn remove_unreferenced(
        &self,
        roots: &[Cid],
        (now_s, oldest_s): (i64, i64),
    ) -> Result<u64, MetadataError> {
        self.catalog.remove_unreferenced(roots, now_s, oldest_s)
    }

    /// Merges `new` replicas into `into`. An existing replica on the same backend is replaced if it
    /// is lost, corrupt or released, or if it was only claimed and is now verified.
    pub fn merge_copies(into: &mut Vec<CopyRecord>, new: &[CopyRecord]) {
        merge_copies(into, new);
    }

    /// Returns up to `limit` pins that match `wanted`, in key order, after the key `after`.
    ///
    /// At most `max_examined` rows are read, so the cost does not depend on how selective the
    /// filter is. A page may therefore be empty without being the last.
    pub fn pins_page(
        &self,
        order: &PinOrder,
        after: Option<&[u8]>,
        (limit, max_examined): (usize, usize),
        wanted: &mut dyn FnMut(&Cid, &ContentRecord) -> bool,
    ) -> Result<PinPage, MetadataError> {
        self.pins.pins_page(order, after, limit, max_examined, wanted)
    }
}
