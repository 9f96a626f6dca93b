//! Counts files by the set of locations that hold their content.
//!
//! Status must say how many files each backend could restore, and how many have no reachable
//! copy, without a scan. Both follow from this table, which has one row per distinct set of
//! holders. Every commit updates it in memory. It is saved at a clean shutdown and recounted
//! after a crash, so it adds no write to a transaction.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use serde::{Deserialize, Serialize};

use super::backends;
use super::notes::Note;
use super::stats::{Stats, TrustedSince};
use crate::metadata::error::MetadataError;
use crate::metadata::keys;
use crate::metadata::namespace::Namespace;
use crate::metadata::records::{ContentRecord, CopyState, decode, encode};
use crate::types::BackendId;

/// A location with a good copy.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Holder {
    pub id: BackendId,
    /// False while the copy is suspect: it was last checked before the backend's `trusted_since`.
    pub trusted: bool,
}

/// All good copies of a content.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Holders {
    /// Sorted by id.
    pub copies: Vec<Holder>,
    /// There is no good copy, and at least one is known to be corrupt or lost.
    pub all_bad: bool,
}

impl Holders {
    pub(crate) fn of(record: &ContentRecord, since: &TrustedSince) -> Self {
        let holder = |copy: &crate::metadata::records::CopyRecord| Holder {
            id: copy.backend.clone(),
            trusted: since.get(&copy.backend).is_none_or(|since| copy.at >= *since),
        };
        let mut copies: Vec<Holder> = record.good_copies().map(holder).collect();
        copies.sort_unstable();
        let all_bad = copies.is_empty()
            && (record.has_copy(CopyState::Corrupt) || record.has_copy(CopyState::Lost));
        Self { copies, all_bad }
    }
}

/// Signed, so that it can also describe one transaction's change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Tally {
    files: i64,
    hole_bytes: i64,
}

/// Non-empty files, including those in snapshots, by their holders.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Coverage(BTreeMap<Holders, Tally>);

/// A saved table is valid only for the metadata state that has this fingerprint.
#[derive(Serialize, Deserialize)]
struct Saved {
    fingerprint: u64,
    rows: Vec<(Holders, Tally)>,
}

impl Coverage {
    /// Adds (`sign` 1) or removes (`sign` -1) a referenced content.
    pub(crate) fn count(&mut self, record: &ContentRecord, since: &TrustedSince, sign: i64) {
        let tally = Tally {
            files: sign * record.refs.cast_signed(),
            hole_bytes: sign * record.holes.min(record.size).cast_signed(),
        };
        let row = self.0.entry(Holders::of(record, since)).or_default();
        row.files += tally.files;
        row.hole_bytes += tally.hole_bytes;
    }

    fn add(&mut self, holders: &Holders, change: Tally) {
        let Some(row) = self.0.get_mut(holders) else {
            if change != Tally::default() {
                self.0.insert(holders.clone(), change);
            }
            return;
        };
        row.files += change.files;
        row.hole_bytes += change.hole_bytes;
        if *row == Tally::default() {
            self.0.remove(holders);
        }
    }

    /// Applies a committed transaction, which also made all copies on `distrusted` suspect.
    pub(crate) fn apply(&mut self, change: &Self, distrusted: &[BackendId]) {
        if !distrusted.is_empty() {
            for (mut holders, tally) in std::mem::take(&mut self.0) {
                for holder in &mut holders.copies {
                    holder.trusted &= !distrusted.contains(&holder.id);
                }
                self.add(&holders, tally);
            }
        }
        for (holders, tally) in &change.0 {
            self.add(holders, *tally);
        }
    }

    /// Number of files whose holders match.
    pub fn files(&self, matches: impl Fn(&Holders) -> bool) -> u64 {
        let rows = self.0.iter().filter(|(holders, _)| matches(holders));
        rows.map(|(_, tally)| tally.files).sum::<i64>().try_into().unwrap_or(0)
    }
}

impl Namespace {
    /// Files by the locations that hold them.
    pub(crate) fn coverage(&self) -> Coverage {
        self.sequenced.lock().coverage.clone()
    }

    /// Per location: its copies, and the bytes that they occupy. Holes occupy none.
    pub(crate) fn stored_per_backend(&self) -> BTreeMap<BackendId, (u64, u64)> {
        let sequenced = self.sequenced.lock();
        let mut stored = sequenced.stats.backends.clone();
        for (holders, tally) in sequenced.coverage.0.iter().filter(|(_, t)| t.hole_bytes != 0) {
            for holder in &holders.copies {
                if let Some((_, bytes)) = stored.get_mut(&holder.id) {
                    *bytes = bytes.saturating_add_signed(-tally.hole_bytes);
                }
            }
        }
        stored
    }

    /// The size of all files, less their holes. The holes of a content count once, however many
    /// files have it.
    pub(crate) fn bytes_without_holes(&self) -> u64 {
        let sequenced = self.sequenced.lock();
        let holes: i64 = sequenced.coverage.0.values().map(|tally| tally.hole_bytes).sum();
        sequenced.stats.bytes.saturating_add_signed(-holes)
    }

    /// Saves the table, so that the next open needs no scan unless a content changes first.
    pub(crate) fn save_coverage(&self) -> Result<(), MetadataError> {
        let (stats, coverage) = {
            let sequenced = self.sequenced.lock();
            (sequenced.stats.clone(), sequenced.coverage.clone())
        };
        let rows = coverage.0.into_iter().collect();
        self.write_note(&Note::Coverage, &Saved { fingerprint: self.fingerprint(&stats)?, rows })
    }

    /// Loads the saved table, or recounts it. No transaction may run meanwhile.
    pub(crate) fn open_coverage(&self) -> Result<(), MetadataError> {
        let fingerprint = self.fingerprint(&self.stats())?;
        let coverage = match self.read_note::<Saved>(&Note::Coverage) {
            Ok(Some(saved)) if saved.fingerprint == fingerprint => {
                Coverage(saved.rows.into_iter().collect())
            }
            Ok(_) | Err(MetadataError::Damaged { .. }) => self.count_coverage()?,
            Err(error) => return Err(error),
        };
        self.sequenced.lock().coverage = coverage;
        Ok(())
    }

    pub(crate) fn count_coverage(&self) -> Result<Coverage, MetadataError> {
        let snapshot = self.engine.snapshot()?;
        let since = backends::trusted_since(snapshot.as_ref())?;
        let mut coverage = Coverage::default();
        snapshot.scan(&[keys::CONTENT], &[keys::CONTENT + 1], &mut |key, value| {
            // A damaged row must not prevent the open: `fsck` reports and repairs it.
            if let Ok(record) = decode::<ContentRecord>(key, value)
                && record.refs > 0
            {
                coverage.count(&record, &since, 1);
            }
            ControlFlow::Continue(())
        })?;
        Ok(coverage)
    }

    /// Changes with any copy (the counters hold the time of the latest one) or checkpoint.
    fn fingerprint(&self, stats: &Stats) -> Result<u64, MetadataError> {
        let mut bytes = encode(stats);
        bytes.extend(self.engine.get(keys::CHECKPOINT)?.unwrap_or_default());
        Ok(xxhash_rust::xxh3::xxh3_64(&bytes))
    }
}
