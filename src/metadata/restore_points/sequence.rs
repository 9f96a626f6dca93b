//! Numbers the saved states of a volume in the order of their creation, whatever the clock says.
//!
//! The *sequence* of a restore point, a snapshot or a backup is the time of its creation in
//! nanoseconds, raised if necessary to follow the previous sequence. A state that has none, because
//! an earlier release or another volume made it, can therefore be placed among them by its time. A
//! recovered volume, which may have lost its last numbers, continues above them too.

use std::collections::VecDeque;
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Ino, Timestamp};
use parking_lot::Mutex;

use super::records::{Points, RestorePoint};
use crate::database::Database;
use crate::engine::traits::transact;
use crate::error::Result;
use crate::keys;
use crate::records::{decode, encode};

/// The extended attribute on a snapshot's root that holds its sequence.
const SNAPSHOT_ATTRIBUTE: &[u8] = b"system.cairn.sequence";
/// The number of sequences that [`Sequences::has_issued`] remembers.
const REMEMBERED: usize = 4096;

/// Returns the sequence for a state that is created at `now`. `stored` is the value of the row
/// [`keys::SEQUENCE`], which checkpoints lack, so the newest point counts too.
pub(super) fn next_sequence(
    stored: Option<Vec<u8>>,
    points: &Points,
    now: Timestamp,
) -> Result<i64> {
    let stored =
        stored.map(|value| decode(keys::SEQUENCE, &value).map(u64::cast_signed)).transpose()?;
    let last = stored.max(points.newest().map(RestorePoint::place_in_order));
    Ok(now.as_nanos().max(last.map_or(i64::MIN, |last| last.saturating_add(1))))
}

component! {
    /// Issues the sequences of snapshots and backups.
    pub struct Sequences(db: &Arc<Database>) {
        /// The last sequences that were issued since the volume was opened, in ascending order.
        issued: Mutex<VecDeque<i64>> = Mutex::default(),
        db: Arc<Database> = Arc::clone(db),
    }
}

impl Sequences {
    /// Returns the sequence for a state that is about to be saved.
    pub fn issue(&self, now: Timestamp) -> Result<i64> {
        // Restore points get their sequences under the same lock.
        let _commit_lock = self.db.lock();
        let points = self.db.restore_points();
        // This bypasses `Database::run`, whose commits count as activity.
        let sequence = transact(self.db.engine().as_ref(), |tx| {
            let sequence = next_sequence(tx.get(keys::SEQUENCE)?, &points, now)?;
            tx.put(keys::SEQUENCE, &encode(&sequence.cast_unsigned()));
            Ok(sequence)
        })?;

        let mut issued = self.issued.lock();
        if issued.len() == REMEMBERED {
            issued.pop_front();
        }
        issued.push_back(sequence);
        Ok(sequence)
    }

    /// Returns whether `sequence` is known to have been issued since the volume was opened. Its
    /// state then has no change that the volume has since lost in a crash or a recovery.
    pub fn has_issued(&self, sequence: i64) -> bool {
        self.issued.lock().contains(&sequence)
    }

    /// Stores the sequence of the snapshot whose root is `top`.
    pub fn set_of_snapshot(&self, top: Ino, sequence: i64) -> Result<()> {
        let key = keys::under(keys::XATTR, top, SNAPSHOT_ATTRIBUTE);
        self.db.run(|tx| {
            tx.inner.put(&key, sequence.to_string().as_bytes());
            tx.marked.push(key.clone());
            Ok(())
        })
    }

    /// Returns the sequence of the snapshot whose root is `top`, if it has one.
    pub fn of_snapshot(&self, top: Ino) -> Result<Option<i64>> {
        let value = self.db.engine().get(&keys::under(keys::XATTR, top, SNAPSHOT_ATTRIBUTE))?;
        Ok(value.and_then(|text| str::from_utf8(&text).ok()?.parse().ok()))
    }
}
