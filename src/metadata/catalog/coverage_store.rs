//! Loads, saves and queries the coverage table of a volume.
//!
//! The table counts files by the set of locations that hold them (see `coverage`), and is
//! maintained in memory. It is saved at a clean shutdown, so that the next open need not scan every
//! content record.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairnfs_base::types::BackendId;
use cairnfs_base::types::macros::component;
use serde::{Deserialize, Serialize};

use super::backends;
use super::coverage::{Coverage, FileCoverage, Holders, Tally};
use super::notes::{Note, Notes};
use super::stats::Stats;
use crate::database::Database;
use crate::engine::scan::Scan;
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::records::{ContentRecord, decode, encode};

/// The stored form of the coverage table. It is valid only while the metadata has the same
/// `fingerprint`.
#[derive(Serialize, Deserialize)]
struct SavedCoverage {
    fingerprint: u64,
    /// Earlier releases stored coarser rows under another name. Each side recounts the table when
    /// it finds the other's.
    #[serde(rename = "rows_by_policy")]
    rows: Vec<(Holders, Tally)>,
}

component! {
    /// The totals of the files that each set of locations holds.
    pub struct Holdings(db: &Arc<Database>, notes: &Arc<Notes>) {
        db: Arc<Database> = Arc::clone(db),
        notes: Arc<Notes> = Arc::clone(notes),
    }
}

impl Holdings {
    /// Returns file counts by the set of locations that hold them.
    pub fn coverage(&self) -> FileCoverage {
        let commit_state = self.db.lock();
        FileCoverage {
            table: commit_state.coverage().clone(),
            current_files: commit_state.stats().files,
        }
    }

    /// Returns `(replicas, occupied bytes)` for each backend and the local store. The holes of
    /// sparse files occupy no space.
    pub fn stored_per_backend(&self) -> BTreeMap<BackendId, (u64, u64)> {
        let commit_state = self.db.lock();
        let mut stored = commit_state.stats().backends.clone();
        for (holders, tally) in &commit_state.coverage().rows {
            if tally.hole_bytes == 0 {
                continue;
            }
            for holder in &holders.copies {
                if let Some((_, bytes)) = stored.get_mut(&holder.id) {
                    *bytes = bytes.saturating_add_signed(-tally.hole_bytes);
                }
            }
        }

        stored
    }

    /// Returns the total size of all files minus their holes. Holes in shared content are
    /// subtracted once, regardless of how many files share it.
    pub fn bytes_without_holes(&self) -> u64 {
        let commit_state = self.db.lock();
        let holes: i64 = commit_state.coverage().rows.values().map(|tally| tally.hole_bytes).sum();
        commit_state.stats().bytes.saturating_add_signed(-holes)
    }

    /// Saves the table, so that the next open needs no scan unless a content record changes first.
    pub fn save_coverage(&self) -> Result<()> {
        let (stats, coverage) = {
            let commit_state = self.db.lock();
            (commit_state.stats().clone(), commit_state.coverage().clone())
        };
        let rows = coverage.rows.into_iter().collect();
        let saved = SavedCoverage { fingerprint: self.fingerprint(&stats)?, rows };
        self.notes.write(&Note::Coverage, &saved)
    }

    /// Loads the saved table, or recounts it. No transaction may run meanwhile.
    pub(crate) fn open_coverage(&self) -> Result<()> {
        let stats = self.db.stats();
        let fingerprint = self.fingerprint(&stats)?;
        let coverage = match self.notes.read::<SavedCoverage>(&Note::Coverage) {
            Ok(Some(saved)) if saved.fingerprint == fingerprint => {
                Coverage { rows: saved.rows.into_iter().collect() }
            }
            Ok(_) | Err(MetadataError::Damaged { .. }) => self.count_coverage()?,
            Err(error) => return Err(error),
        };
        self.db.lock().reset(stats, coverage);
        Ok(())
    }

    /// Builds the table by scanning every content record.
    fn count_coverage(&self) -> Result<Coverage> {
        let snapshot = self.db.snapshot()?;
        let since = backends::trusted_since(snapshot.as_ref())?;
        let mut coverage = Coverage::default();
        snapshot.each(&[keys::CONTENT], |key, value| {
            // A damaged row must not prevent the open: `fsck` reports and repairs it.
            if let Ok(record) = decode::<ContentRecord>(key, value)
                && record.is_pin()
            {
                coverage.add_record(&record, &since);
            }
        })?;

        Ok(coverage)
    }

    /// Returns a hash that changes with every checkpoint and every replica update (the counters
    /// include the time of the latest one).
    fn fingerprint(&self, stats: &Stats) -> Result<u64> {
        let mut bytes = encode(stats);
        bytes.extend(self.db.engine().get(keys::CHECKPOINT)?.unwrap_or_default());
        Ok(xxhash_rust::xxh3::xxh3_64(&bytes))
    }
}
