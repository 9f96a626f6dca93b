//! Tracks the rows that changed since the last checkpoint, and reads the rows for the next one.
//!
//! A transaction writes a dirty mark for each row it changes, keyed by the current epoch. Taking a
//! checkpoint snapshot starts a new epoch. Once the checkpoint is durable, the marks of earlier
//! epochs are cleared; later changes keep theirs.
//!
//! The marked rows make up a delta. A base has every row, and replaces all earlier deltas. Both
//! also carry entries of the event log, which are selected by their numbers and have no marks.

use std::ops::ControlFlow;
use std::sync::Arc;

use cairnfs_base::types::{Cid, Ino, Name};
use parking_lot::Mutex;

use super::change::Change;
use super::tables::Table;
use crate::database::{Database, read_row};
use crate::engine::row_buffer::scan_in_batches;
use crate::engine::scan::{Scan, continue_if};
use crate::engine::traits::{Engine, Reader};
use crate::error::{MetadataError, Result};
use crate::events::unsealed::{self, EventRows};
use crate::journal::tracker::JournalCover;
use crate::keys;
use crate::records::{Stored, damaged, decode, encode};
use crate::restore_points::records::OWNER;

/// Maximum number of marks held in memory or deleted per transaction.
const MARKS_PER_PAGE: usize = 1024;

/// Identifies a checkpoint's snapshot, so that the marks it covers can be cleared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MarkToken {
    /// The snapshot covers the marks of all lower epochs.
    epoch: u64,
    /// The snapshot covers all events below this number.
    pub events: u64,
    /// Number of rows visited.
    pub rows: u64,
    /// How much of the journal the checkpoint makes obsolete.
    pub journal: JournalCover,
    /// The number of files in the snapshot.
    pub files: u64,
    /// The total size of those files.
    pub bytes: u64,
}

/// Decodes a row into a [`Change`]. Returns `None` for tables that are not checkpointed.
pub(crate) fn change_of(key: &[u8], value: Option<&[u8]>) -> Result<Option<Change>> {
    fn row<T: Stored>(key: &[u8], value: Option<&[u8]>) -> Result<Option<T>> {
        value.map(|value| decode(key, value)).transpose()
    }

    let too_short = || damaged(key, "the key is too short");
    let ino = || keys::number_in(key).map(Ino).ok_or_else(too_short);
    let rest = || keys::rest_of(key).ok_or_else(too_short);
    Ok(Some(match key.first() {
        Some(&keys::INODE) => Change::Inode(ino()?, row(key, value)?),
        Some(&keys::DENTRY) => {
            let name = Name::new(rest()?).map_err(|e| damaged(key, e.to_string()))?;
            Change::Dentry(ino()?, name, row(key, value)?)
        }
        Some(&keys::XATTR) => Change::Xattr(ino()?, rest()?.to_vec(), value.map(<[u8]>::to_vec)),
        Some(&keys::CONTENT) => {
            let cid =
                Cid::try_from(keys::without_table(key)).map_err(|e| damaged(key, e.to_string()))?;
            Change::Content(cid, row(key, value)?)
        }
        _ => return Ok(None),
    }))
}

/// Returns the first epoch at or after `from` that has marks.
fn first_marked_epoch(reader: &dyn Reader, from: u64) -> Result<Option<u64>> {
    let first = reader.first(&keys::number(keys::MARK, from), &[keys::MARK + 1])?;
    Ok(first.and_then(|(key, _)| keys::number_in(key.as_slice())))
}

/// Returns the epochs at or after `from` that have marks: normally one, plus one per failed
/// checkpoint.
fn marked_epochs(reader: &dyn Reader, from: u64) -> Result<Vec<u64>> {
    let mut epochs = Vec::new();
    let mut start = from;
    while let Some(epoch) = first_marked_epoch(reader, start)? {
        epochs.push(epoch);
        start = epoch.saturating_add(1);
    }
    Ok(epochs)
}

/// Returns the highest epoch that has marks, or else the first that is not checkpointed.
pub(crate) fn last_epoch(engine: &dyn Engine) -> Result<u64> {
    let checkpointed = read_row(engine, keys::MARKS_TAKEN)?.unwrap_or(0);
    Ok(marked_epochs(engine.snapshot()?.as_ref(), checkpointed)?
        .last()
        .copied()
        .unwrap_or(checkpointed))
}

/// Visits each row that is marked in `epochs` exactly once.
fn visit_marked(
    reader: &dyn Reader,
    epochs: &[u64],
    visit: &mut dyn FnMut(Change) -> Result<()>,
) -> Result<()> {
    debug_assert!(epochs.is_sorted(), "epochs are out of order");
    for (index, epoch) in epochs.iter().enumerate() {
        let later_epochs = &epochs[index + 1..];
        let mut start = keys::number(keys::MARK, *epoch);
        let end = keys::end_of(&start);
        loop {
            let page = reader.key_page(&start, &end, MARKS_PER_PAGE)?;
            for mark in &page {
                let key =
                    keys::rest_of(mark).ok_or_else(|| damaged(mark, "the key is too short"))?;

                // A row that is marked several times is visited in its last epoch.
                if !is_marked_in(reader, later_epochs, key)?
                    && let Some(change) = change_of(key, reader.get(key)?.as_deref())?
                {
                    visit(change)?;
                }
            }

            match page.last() {
                Some(last) if page.len() == MARKS_PER_PAGE => start = keys::successor(last),
                _ => break,
            }
        }
    }

    Ok(())
}

/// Returns whether the row at `key` has a mark in any of `epochs`.
fn is_marked_in(reader: &dyn Reader, epochs: &[u64], key: &[u8]) -> Result<bool> {
    let mut is_marked = false;
    for epoch in epochs {
        let mark = [&keys::number(keys::MARK, *epoch), key].concat();
        is_marked |= reader.get(&mark)?.is_some();
    }
    Ok(is_marked)
}

/// The rows that a checkpoint file is to contain.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Selection {
    /// The rows that have a dirty mark, for a delta.
    Marked,
    /// Every row, for a base.
    All,
}

/// Supplies the rows of checkpoints.
pub struct DirtyMarks {
    /// The marks and events that durable checkpoints cover.
    checkpointed: Mutex<MarkToken>,
    db: Arc<Database>,
    events: Arc<EventRows>,
}

impl DirtyMarks {
    pub fn open(db: &Arc<Database>, events: &Arc<EventRows>) -> Result<Arc<Self>> {
        let checkpointed = Mutex::new(MarkToken {
            files: 0,
            bytes: 0,
            epoch: db.row(keys::MARKS_TAKEN)?.unwrap_or(0),
            events: db.row(keys::EVENTS_TAKEN)?.unwrap_or(0),
            rows: 0,
            journal: JournalCover::default(),
        });
        Ok(Arc::new(Self { checkpointed, db: Arc::clone(db), events: Arc::clone(events) }))
    }

    /// Visits the rows of `tables` in one snapshot, until `visit` breaks. Each content record is
    /// visited once, with its replicas. Events and restore points are not visited.
    pub(crate) fn each_row(
        &self,
        tables: &[Table],
        visit: &mut dyn FnMut(Change) -> ControlFlow<()>,
    ) -> Result<()> {
        let mut prefixes: Vec<u8> = Vec::new();
        for table in tables {
            let prefix = match table {
                Table::Inodes => keys::INODE,
                Table::Dentries => keys::DENTRY,
                Table::Xattrs => keys::XATTR,
                Table::Contents | Table::Copies => keys::CONTENT,
                Table::Events => continue,
            };
            if !prefixes.contains(&prefix) {
                prefixes.push(prefix);
            }
        }

        let snapshot = self.db.snapshot()?;
        let mut proceed = true;
        for prefix in prefixes {
            // The attributes of inode 0 are Cairn's own rows, such as restore points. Skip them.
            let start = if prefix == keys::XATTR {
                keys::number(prefix, OWNER.0 + 1)
            } else {
                vec![prefix]
            };
            snapshot.try_scan::<MetadataError>(&start, &[prefix + 1], |key, value| {
                let change = change_of(key, Some(value))?;
                proceed = change.is_none_or(|change| visit(change).is_continue());
                Ok(continue_if(proceed))
            })?;
            if !proceed {
                break;
            }
        }

        Ok(())
    }

    /// Visits the rows for a delta (`only_marked`) or a base.
    ///
    /// A delta consists of the rows changed since the marks were last cleared, read from one
    /// snapshot, and the events not yet checkpointed. A base consists of every row, each read at
    /// some point during this call, and the events not yet moved to a file of their own.
    /// [`Self::rows_since`] makes a base consistent.
    ///
    /// All visited rows are durable in the engine on return. A checkpoint must not contain changes
    /// that the engine could still lose, because no later delta would undo them.
    pub fn snapshot_rows(
        &self,
        only_marked: bool,
        visit: &mut dyn FnMut(Change) -> Result<()>,
    ) -> Result<MarkToken> {
        let mut since = *self.checkpointed.lock();
        // A base replaces the preceding deltas, so it must include their events.
        let first_event = if only_marked { since.events } else { 0 };
        since.events = self.events.event_numbers().start.max(first_event);
        let selection = if only_marked { Selection::Marked } else { Selection::All };
        self.visit_rows(&since, selection, visit)
    }

    /// Visits the rows changed and the events added since `since`, from one snapshot. Applied to a
    /// base, whose rows were read at different times, they yield the tree as of this snapshot.
    pub fn rows_since(
        &self,
        since: &MarkToken,
        visit: &mut dyn FnMut(Change) -> Result<()>,
    ) -> Result<MarkToken> {
        self.visit_rows(since, Selection::Marked, visit)
    }

    /// Returns a token for [`Self::rows_since`] that also selects the rows that were already dirty
    /// when `base` was taken.
    pub fn with_earlier_marks(&self, base: &MarkToken) -> MarkToken {
        MarkToken { epoch: self.checkpointed.lock().epoch, ..*base }
    }

    /// Starts a new epoch, and visits the selected rows and the events added after `since`.
    fn visit_rows(
        &self,
        since: &MarkToken,
        selection: Selection,
        visit: &mut dyn FnMut(Change) -> Result<()>,
    ) -> Result<MarkToken> {
        // Read before the snapshot, which then has every event below this number.
        let events = self.events.event_numbers().end;
        let (mut snapshot, mut token) = {
            let mut commit_state = self.db.lock();
            let token = MarkToken {
                epoch: commit_state.next_epoch(),
                events,
                rows: 0,
                journal: self.db.journal().snapshot(),
                files: commit_state.stats().files,
                bytes: commit_state.stats().bytes,
            };
            (self.db.snapshot()?, token)
        };

        let mut rows = 0;
        let mut count_and_visit = |change| {
            rows += 1;
            visit(change)
        };
        if selection == Selection::Marked {
            let reader = snapshot.as_ref();
            visit_marked(reader, &marked_epochs(reader, since.epoch)?, &mut count_and_visit)?;
        } else {
            // An open snapshot keeps all later writes in memory, so a base uses many short ones.
            drop(snapshot);
            self.visit_all(&mut count_and_visit)?;
            snapshot = self.db.snapshot()?;
        }

        let reader = snapshot.as_ref();
        unsealed::between(reader, since.events, token.events, &mut |number, event| {
            count_and_visit(Change::Event(number, event))
        })?;

        token.rows = rows;
        drop(snapshot);
        self.db.persist()?;
        Ok(token)
    }

    /// Visits every row of the checkpointed tables, from a series of snapshots.
    fn visit_all(&self, visit: &mut dyn FnMut(Change) -> Result<()>) -> Result<()> {
        let tables = [keys::INODE, keys::DENTRY, keys::XATTR, keys::CONTENT];
        scan_in_batches(self.db.engine().as_ref(), &tables, &mut |key, value| {
            let Some(change) = change_of(key, Some(value))? else { return Ok(()) };
            visit(change)
        })
    }

    /// Records that checkpoint `sequence` is about to be written. [`Self::snapshot_rows`]
    /// makes the record durable, so the database knows the number of every existing checkpoint
    /// unless it has lost acknowledged writes.
    pub fn note_checkpoint(&self, sequence: u64) -> Result<()> {
        self.db.run(|tx| {
            let recorded = tx.get::<u64>(keys::CHECKPOINT)?.unwrap_or(0);
            tx.inner.put(keys::CHECKPOINT, &encode(&recorded.max(sequence)));
            Ok(())
        })
    }

    /// Records in the engine's write-ahead log that the tree equals the last checkpoint, if it
    /// does. Call this before the first change after opening the volume.
    ///
    /// A repair of damaged metadata (`redo_log`) can replay the log onto a checkpoint only if the
    /// log shows where that checkpoint was taken. It recognizes that place by the writes to
    /// `keys::CHECKPOINT` and `keys::MARKS_TAKEN`.
    pub fn anchor_log(&self) -> Result<()> {
        let checkpointed = self.checkpointed.lock().epoch;
        if first_marked_epoch(self.db.snapshot()?.as_ref(), checkpointed)?.is_some() {
            return Ok(());
        }

        // Rewriting both counters with their present values puts them into the engine's log.
        let anchored = self.db.run(|tx| {
            for key in [keys::CHECKPOINT, keys::MARKS_TAKEN] {
                let value = tx.get::<u64>(key)?.unwrap_or(0);
                tx.inner.put(key, &encode(&value));
            }
            Ok(())
        });
        match anchored {
            // A full volume must still mount.
            Err(MetadataError::NoSpace) => Ok(()),
            anchored => anchored,
        }
    }

    /// Returns the sequence of the newest checkpoint that was started, or 0 if none was.
    pub fn noted_checkpoint(&self) -> Result<u64> {
        Ok(self.db.row(keys::CHECKPOINT)?.unwrap_or(0))
    }

    /// Clears the marks covered by `token`. Call this once the checkpoint is durable. Rows that
    /// changed again are marked in a later epoch and stay dirty.
    pub fn clear_marks(&self, token: &MarkToken) -> Result<()> {
        let checkpointed = self.checkpointed.lock().epoch;
        let end = keys::number(keys::MARK, token.epoch);
        let is_dropped_by_engine = self.db.engine().expire(&[keys::MARK], &end);
        if !is_dropped_by_engine {
            self.delete_marks(keys::number(keys::MARK, checkpointed), &end)?;
        }

        self.db.run(|tx| {
            tx.inner.put(keys::MARKS_TAKEN, &encode(&token.epoch));
            tx.inner.put(keys::EVENTS_TAKEN, &encode(&token.events));
            Ok(())
        })?;

        let mut checkpointed = self.checkpointed.lock();
        checkpointed.epoch = checkpointed.epoch.max(token.epoch);
        checkpointed.events = checkpointed.events.max(token.events);
        Ok(())
    }

    /// Deletes the marks with keys in `start..end`, one page per transaction.
    fn delete_marks(&self, mut start: Vec<u8>, end: &[u8]) -> Result<()> {
        loop {
            let mut page = self.db.snapshot()?.key_page(&start, end, MARKS_PER_PAGE)?;
            // Marks of past epochs are never written again, so these deletions cannot conflict.
            self.db.run(|tx| {
                page.iter().for_each(|mark| tx.inner.delete(mark));
                Ok(())
            })?;

            let is_full_page = page.len() == MARKS_PER_PAGE;
            match page.pop() {
                Some(last) if is_full_page => start = last,
                _ => return Ok(()),
            }
        }
    }

    /// Returns whether anything has changed since the marks were cleared.
    pub fn has_marks(&self) -> Result<bool> {
        let checkpointed = *self.checkpointed.lock();
        self.has_changed_since(&checkpointed)
    }

    /// Returns whether [`Self::rows_since`] has anything to visit.
    pub fn has_changed_since(&self, token: &MarkToken) -> Result<bool> {
        let has_new_events = self.events.event_numbers().end > token.events;
        Ok(has_new_events
            || first_marked_epoch(self.db.snapshot()?.as_ref(), token.epoch)?.is_some())
    }

    /// Returns whether inodes, names or extended attributes changed since the marks were cleared,
    /// and before the snapshot of `until` if one is given. Events, replica states and restore
    /// points do not count.
    pub fn has_file_changes(&self, until: Option<&MarkToken>) -> Result<bool> {
        let checkpointed = self.checkpointed.lock().epoch;
        let snapshot = self.db.snapshot()?;
        for epoch in marked_epochs(snapshot.as_ref(), checkpointed)? {
            if until.is_some_and(|token| epoch >= token.epoch) {
                break;
            }

            for table in [keys::INODE, keys::DENTRY, keys::XATTR] {
                // A mark's key is its epoch followed by the row's key. The range omits inode 0,
                // whose rows are not files.
                let marks = keys::number(keys::MARK, epoch);
                let start = [marks.as_slice(), &keys::number(table, OWNER.0 + 1)].concat();
                if snapshot.first(&start, &[marks.as_slice(), &[table + 1]].concat())?.is_some() {
                    return Ok(true);
                }
            }
        }

        Ok(false)
    }

    /// Counts the marks that are pending for the next delta, by scanning them.
    #[cfg(any(test, feature = "testing"))]
    pub fn mark_count(&self) -> Result<u64> {
        let checkpointed = self.checkpointed.lock().epoch;
        let mut count = 0;
        let start = keys::number(keys::MARK, checkpointed);
        self.db.snapshot()?.scan(&start, &[keys::MARK + 1], &mut |_, _| {
            count += 1;
            ControlFlow::Continue(())
        })?;
        Ok(count)
    }
}
