//! Stores recent events as rows in the engine, until they are sealed.
//!
//! Each event gets the next number of a rising sequence. Checkpoints include these rows. A recovery
//! therefore restores the events that are not in a file yet.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use parking_lot::Mutex;

use super::record::EventRecord;
use crate::database::Database;
use crate::engine::scan::Scan;
use crate::engine::traits::Reader;
use crate::error::Result;
use crate::keys;
use crate::records::{decode, encode};

/// Maximum number of unsealed events. If sealing keeps failing, the oldest are dropped, which is
/// acceptable for an audit trail.
const MAX_UNSEALED: u64 = 65_536;
/// Events deleted or loaded per transaction.
const EVENTS_PER_TRANSACTION: u64 = 4096;
/// Event numbers skipped after a recovery. The numbers assigned since the checkpoint are unknown,
/// and a client with a saved cursor would miss events that reused them.
const RECOVERY_NUMBER_GAP: u64 = 1 << 20;

/// Returns the keys of the `count` oldest rows, starting at event `from`.
fn oldest_keys(reader: &dyn Reader, from: u64, count: u64) -> Result<Vec<Vec<u8>>> {
    if count == 0 {
        return Ok(Vec::new());
    }
    reader.key_page(&keys::number(keys::EVENT, from), &[keys::EVENT + 1], count as usize)
}

/// Visits the events numbered `from..to` in a snapshot. There are at most [`MAX_UNSEALED`].
pub(crate) fn between(
    reader: &dyn Reader,
    from: u64,
    to: u64,
    visit: &mut dyn FnMut(u64, EventRecord) -> Result<()>,
) -> Result<()> {
    let start = keys::number(keys::EVENT, from);
    let end = keys::number(keys::EVENT, to);
    reader.try_scan(&start, &end, |key, value| {
        visit(keys::number_in(key).unwrap_or(0), decode(key, value)?).map(ControlFlow::Continue)
    })
}

/// The event numbers that are in use, and the number of rows.
struct Counters {
    /// The number that the next event gets.
    next: u64,
    /// The first event that is not sealed into a file.
    first_unsealed: u64,
    /// The number of unsealed events, which may be less than `next - first_unsealed` after a
    /// recovery.
    rows: u64,
}

/// The events that are not sealed into a file yet.
pub struct EventRows {
    /// Lock order: before the commit lock.
    counters: Mutex<Counters>,
    db: Arc<Database>,
}

impl EventRows {
    /// Counts the rows. The next number is never one that a checkpoint or a file has used.
    pub fn open(db: &Arc<Database>) -> Result<Arc<Self>> {
        // The first event that no checkpoint contains.
        let checkpointed: u64 = db.row(keys::EVENTS_TAKEN)?.unwrap_or(0);
        // Event numbers start at 1.
        let first_unsealed = db.row::<u64>(keys::EVENTS_SEALED)?.unwrap_or(0).max(1);
        let mut next = checkpointed.max(first_unsealed);
        let mut rows = 0;
        let start = keys::number(keys::EVENT, first_unsealed);
        db.snapshot()?.scan(&start, &[keys::EVENT + 1], &mut |key, _| {
            next = keys::number_in(key).map_or(next, |number| next.max(number.saturating_add(1)));
            rows += 1;
            ControlFlow::Continue(())
        })?;

        let counters = Mutex::new(Counters { next, first_unsealed, rows });
        Ok(Arc::new(Self { counters, db: Arc::clone(db) }))
    }

    pub fn append_event(&self, event: &EventRecord) -> Result<()> {
        self.append_events(std::slice::from_ref(event)).map(drop)
    }

    /// Records events in one transaction, and returns the number of older events dropped to stay
    /// within the limit.
    pub fn append_events(&self, events: &[EventRecord]) -> Result<u64> {
        self.db.engine().admit()?;

        // Number and commit under one lock, so that a checkpoint's snapshot contains every event
        // below the number that it records.
        let mut counters = self.counters.lock();
        let _commit_lock = self.db.lock();
        let mut transaction = self.db.engine().begin()?;
        let mut next = counters.next;
        for event in events {
            transaction.put(&keys::number(keys::EVENT, next), &encode(event));
            next += 1;
        }

        // Drop the oldest events beyond the limit. They then count as sealed, although no file has
        // them.
        let rows = counters.rows + events.len() as u64;
        let excess = rows.saturating_sub(MAX_UNSEALED).min(counters.rows);
        let dropped = oldest_keys(self.db.snapshot()?.as_ref(), counters.first_unsealed, excess)?;
        dropped.iter().for_each(|key| transaction.delete(key));

        let mut first_unsealed = counters.first_unsealed;
        if let Some(last) = dropped.last().and_then(|key| keys::number_in(key)) {
            first_unsealed = last.saturating_add(1);
            transaction.put(keys::EVENTS_SEALED, &encode(&first_unsealed));
        }

        transaction.commit()?.require()?;
        let dropped = dropped.len() as u64;
        counters.next = next;
        counters.first_unsealed = first_unsealed;
        counters.rows = rows - dropped;
        self.db.count_commit();
        Ok(dropped)
    }

    /// Returns the range of numbers that the unsealed events have.
    pub fn event_numbers(&self) -> Range<u64> {
        let counters = self.counters.lock();
        debug_assert!(
            counters.first_unsealed <= counters.next,
            "an event was sealed before it had a number"
        );
        counters.first_unsealed..counters.next
    }

    /// Returns the number of unsealed events.
    pub fn event_rows(&self) -> u64 {
        self.counters.lock().rows
    }

    /// Visits the unsealed events from number `from` on, in one snapshot.
    pub fn visit_events(
        &self,
        from: u64,
        visit: &mut dyn FnMut(u64, EventRecord) -> ControlFlow<()>,
    ) -> Result<()> {
        let snapshot = self.db.snapshot()?;
        let first_unsealed = self.event_numbers().start;
        let start = keys::number(keys::EVENT, from.max(first_unsealed));
        snapshot.try_scan(&start, &[keys::EVENT + 1], |key, value| {
            Ok(visit(keys::number_in(key).unwrap_or(0), decode(key, value)?))
        })
    }

    /// Deletes the rows of the events below `end`, which are now in a file.
    pub fn events_sealed(&self, end: u64) -> Result<()> {
        let start = {
            let mut counters = self.counters.lock();
            // If the metadata was rolled back, the files can be ahead of it. Skip
            // ahead so that no number is reused.
            counters.next = counters.next.max(end);
            let start = counters.first_unsealed;
            counters.first_unsealed = start.max(end);
            start
        };

        let start_key = keys::number(keys::EVENT, start);
        let end_key = keys::number(keys::EVENT, end);
        let sealed_keys = self.db.snapshot()?.key_page(&start_key, &end_key, usize::MAX)?;
        for keys in sealed_keys.chunks(EVENTS_PER_TRANSACTION as usize) {
            self.db.run(|tx| {
                keys.iter().for_each(|key| tx.inner.delete(key));
                Ok(())
            })?;
            let mut counters = self.counters.lock();
            counters.rows = counters.rows.saturating_sub(keys.len() as u64);
        }

        if start < end {
            self.db.run(|tx| {
                tx.inner.put(keys::EVENTS_SEALED, &encode(&end));
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Loads the unsealed events of a recovered checkpoint. `first_unsealed` is the first number
    /// after the sealed files. Subsequent events get unused numbers. Returns the number of events
    /// loaded.
    pub fn load_events(
        &self,
        first_unsealed: u64,
        events: &mut dyn Iterator<Item = Result<(u64, EventRecord)>>,
    ) -> Result<u64> {
        let first_unsealed = first_unsealed.max(1);
        let mut next = first_unsealed;
        let mut count = 0;
        loop {
            let page: Vec<(u64, EventRecord)> =
                events.take(EVENTS_PER_TRANSACTION as usize).collect::<Result<_, _>>()?;
            if page.is_empty() {
                break;
            }

            let unsealed = || page.iter().filter(|(number, _)| *number >= first_unsealed);
            self.db.run(|tx| {
                for (number, event) in unsealed() {
                    tx.inner.put(&keys::number(keys::EVENT, *number), &encode(event));
                }
                Ok(())
            })?;
            next = unsealed().fold(next, |next, (number, _)| next.max(number.saturating_add(1)));
            count += unsealed().count() as u64;
        }

        let next = next.saturating_add(RECOVERY_NUMBER_GAP);
        // The next number is persisted by the first event that uses it; see `open`.
        self.db.run(|tx| {
            tx.inner.put(keys::EVENTS_SEALED, &encode(&first_unsealed));
            Ok(())
        })?;

        let mut counters = self.counters.lock();
        counters.first_unsealed = first_unsealed;
        counters.next = counters.next.max(next);
        counters.rows = count;
        Ok(count)
    }
}
