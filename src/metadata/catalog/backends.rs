//! Stores the runtime state of the backends, which must survive a restart.
//!
//! Each backend has a [`BackendRecord`], and each migration job a [`MoveRecord`]. Two flags of the
//! whole volume are kept here too: whether the replication queue is paused, and whether the local
//! store is a cache.
//!
//! Raising a backend's `trusted_since` time makes all of its replicas suspect with a single write.

use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{BackendId, Timestamp};

use super::coverage::TrustedSince;
use super::notes::Note;
use crate::database::{Database, Tx};
use crate::engine::scan::Scan;
use crate::engine::traits::Reader;
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::records::{BackendRecord, ContentRecord, MoveRecord, damaged, decode, encode};

fn backend_key(id: &BackendId) -> Vec<u8> {
    [&[keys::BACKEND], id.as_str().as_bytes()].concat()
}

/// Parses the output of [`backend_key`].
fn parse_backend_key(key: &[u8]) -> Option<BackendId> {
    std::str::from_utf8(keys::without_table(key)).ok()?.parse().ok()
}

/// Returns the `trusted_since` time of each backend. Rows that do not decode are skipped.
pub(crate) fn trusted_since(reader: &dyn Reader) -> Result<TrustedSince> {
    let mut since = TrustedSince::new();
    reader.each(&[keys::BACKEND], |key, value| {
        if let Some(id) = parse_backend_key(key)
            && let Ok(record) = decode::<BackendRecord>(key, value)
        {
            since.insert(id, record.trusted_since);
        }
    })?;
    Ok(since)
}

/// Updates the volume's counters for a content record that changes from `before` to `after`.
///
/// The counters depend on which replicas are trusted. The backend rows are read in this
/// transaction, so that a concurrent change of trust conflicts with a change of replicas.
pub(crate) fn count_content(
    tx: &mut Tx<'_>,
    before: Option<&ContentRecord>,
    after: Option<&ContentRecord>,
) -> Result<()> {
    let records = before.into_iter().chain(after);
    for copy in records.flat_map(ContentRecord::good_copies) {
        if !tx.trusted_since.contains_key(&copy.backend) {
            let record: Option<BackendRecord> = tx.get(&backend_key(&copy.backend))?;
            let since = record.map_or_else(Timestamp::default, |record| record.trusted_since);
            tx.trusted_since.insert(copy.backend.clone(), since);
        }
    }
    tx.delta.content(before, after, &tx.trusted_since);
    Ok(())
}

component! {
    /// The rows of backends, and of the migrations between them.
    pub struct BackendRows(db: &Arc<Database>) {
        db: Arc<Database> = Arc::clone(db),
    }
}

impl BackendRows {
    /// Returns the record of every backend that has one.
    pub fn backend_records(&self) -> Result<Vec<(BackendId, BackendRecord)>> {
        let rows = self.db.snapshot()?.below(&[keys::BACKEND])?;
        let mut records = Vec::with_capacity(rows.len());
        for (key, value) in &rows {
            let id =
                parse_backend_key(key).ok_or_else(|| damaged(key, "the key has no backend ID"))?;
            records.push((id, decode(key, value)?));
        }
        Ok(records)
    }

    pub fn is_queue_paused(&self) -> Result<bool> {
        Ok(self.db.engine().get(keys::PAUSED)?.is_some())
    }

    pub fn set_queue_paused(&self, paused: bool) -> Result<()> {
        self.set_flag(keys::PAUSED, paused)
    }

    /// Returns whether the local store was last recorded as a cache. In that mode no content record
    /// lists a local replica.
    pub fn is_cache_noted(&self) -> Result<bool> {
        Ok(self.db.engine().get(keys::CACHE)?.is_some())
    }

    /// Records whether the local store is a cache.
    pub fn note_cache(&self, cache: bool) -> Result<()> {
        self.set_flag(keys::CACHE, cache)
    }

    /// Stores a flag as the presence or absence of the row `key`.
    fn set_flag(&self, key: &[u8], is_set: bool) -> Result<()> {
        self.db.run(|tx| {
            if is_set {
                tx.inner.put(key, &[1]);
            } else {
                tx.inner.delete(key);
            }
            Ok(())
        })
    }

    /// Stores a backend's record, or deletes it if `record` is `None`. The backend's replicas must
    /// be removed before its record. If `trusted_since` changes, it must be later than the last
    /// check of every replica on the backend.
    pub fn set_backend_record(&self, id: &BackendId, record: Option<&BackendRecord>) -> Result<()> {
        self.db.run(|tx| {
            let before: Option<BackendRecord> = tx.get(&backend_key(id))?;
            let old_since = before.map(|record| record.trusted_since).unwrap_or_default();
            let new_since = record.map(|record| record.trusted_since).unwrap_or_default();
            // `tx.delta` is this transaction's change to the volume's counters, and `touched` makes
            // the commit store them. Here the backend's count of trusted replicas is reset.
            if old_since != new_since {
                tx.delta.distrusted.push(id.clone());
                tx.delta.touched = true;
            }

            if let Some(record) = record {
                tx.inner.put(&backend_key(id), &encode(record));
            } else {
                tx.delta.forgotten.push(id.clone());
                tx.delta.touched = true;
                tx.inner.delete(&backend_key(id));
                tx.inner.delete(&Note::Backend(id).key());
            }

            Ok(())
        })
    }

    /// Returns all migration jobs, ordered by number.
    pub fn move_records(&self) -> Result<Vec<(u32, MoveRecord)>, MetadataError> {
        let rows = self.db.snapshot()?.below(&[keys::MOVE])?;
        let mut records = Vec::with_capacity(rows.len());
        for (key, value) in &rows {
            let number = key.get(keys::TABLE_LEN..).and_then(|bytes| bytes.try_into().ok());
            let number = number.ok_or_else(|| damaged(key, "invalid number"))?;
            records.push((u32::from_be_bytes(number), decode(key, value)?));
        }
        Ok(records)
    }

    /// Stores a migration job, or deletes it if `record` is `None`.
    pub fn set_move(&self, number: u32, record: Option<&MoveRecord>) -> Result<(), MetadataError> {
        self.db.run(|tx| {
            match record {
                Some(record) => tx.inner.put(&move_key(number), &encode(record)),
                None => tx.inner.delete(&move_key(number)),
            }
            Ok(())
        })
    }
}

fn move_key(number: u32) -> Vec<u8> {
    [&[keys::MOVE], number.to_be_bytes().as_slice()].concat()
}
