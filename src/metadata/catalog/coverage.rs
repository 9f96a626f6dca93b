//! Counts files by the set of locations that hold their content.
//!
//! Status must say how many files each backend could restore, and how many have no reachable
//! copy, without a scan. Both follow from this table, which has one row per distinct set of
//! holders. Every commit updates it in memory. It is saved at a clean shutdown and recounted
//! after a crash, so it adds no write to a transaction.

use std::collections::{BTreeMap, HashMap};
use std::ops::AddAssign;

use cairnfs_base::types::{BackendId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::records::{ContentRecord, CopyRecord, CopyState, PinState};

/// A location with a good copy.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Holder {
    pub id: BackendId,
    /// False while the copy is suspect: it was last checked before the backend's `trusted_since`.
    pub trusted: bool,
}

/// The locations that hold a good replica of one root.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Holders {
    /// Sorted by id.
    pub copies: Vec<Holder>,
    /// Whether the content has no good copy, and at least one that is known to be corrupt or lost.
    pub all_bad: bool,
    /// The numbers of the policies that apply to the content. They decide which copies it needs.
    pub policies: Vec<u32>,
    /// Whether every location has answered that it cannot supply the content.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_lost: bool,
}

impl Holders {
    /// Returns the holders of a content. `since` decides which of their copies are trusted.
    pub fn of(record: &ContentRecord, since: &TrustedSince) -> Self {
        let holder = |copy: &CopyRecord| Holder {
            id: copy.backend.clone(),
            trusted: since.get(&copy.backend).is_none_or(|since| copy.at >= *since),
        };
        let mut copies: Vec<Holder> = record.good_copies().map(holder).collect();
        copies.sort_unstable();

        let all_bad = copies.is_empty()
            && (record.has_copy(CopyState::Corrupt) || record.has_copy(CopyState::Lost));
        Self { copies, all_bad, policies: record.policies.clone(), is_lost: record.is_lost() }
    }

    /// Returns a record without data or copies, which has the policies of these contents.
    pub fn blank_record(&self) -> ContentRecord {
        ContentRecord {
            size: 0,
            tsize: 0,
            blocks: 0,
            refs: 1,
            profile: String::new(),
            min: 0,
            target: 0,
            max: 0,
            pin: PinState::AtTarget,
            copies: Vec::new(),
            holes: 0,
            policies: self.policies.clone(),
            created_s: 0,
            accessed_s: 0,
            ignored_refs: 0,
        }
    }

    pub fn has_trusted(&self, id: &BackendId) -> bool {
        self.copies.iter().any(|copy| copy.trusted && copy.id == *id)
    }
}

/// File, pin and hole counts. Signed, so that it can also describe one transaction's change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tally {
    /// The references to the pins: one per file, and those of snapshots and restore points.
    files: i64,
    pins: i64,
    /// The bytes that one copy of each pin occupies.
    stored_bytes: i64,
    /// The bytes of the pins that are holes of sparse files. They are part of a content's size, but
    /// occupy no space.
    pub(super) hole_bytes: i64,
}

impl Tally {
    /// Returns what one referenced content contributes.
    fn of(record: &ContentRecord) -> Self {
        Self {
            files: record.refs.cast_signed(),
            pins: 1,
            stored_bytes: record.stored_bytes().cast_signed(),
            hole_bytes: record.holes.min(record.size).cast_signed(),
        }
    }

    fn negated(self) -> Self {
        Self {
            files: -self.files,
            pins: -self.pins,
            stored_bytes: self.stored_bytes.wrapping_neg(),
            hole_bytes: -self.hole_bytes,
        }
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        self.files += other.files;
        self.pins += other.pins;
        self.stored_bytes = self.stored_bytes.wrapping_add(other.stored_bytes);
        self.hole_bytes += other.hole_bytes;
    }
}

/// The coverage table: the number of non-empty files, including those in snapshots, for each set of
/// locations that holds their content.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Coverage {
    pub(super) rows: BTreeMap<Holders, Tally>,
}

impl Coverage {
    /// Counts a referenced content record.
    pub(crate) fn add_record(&mut self, record: &ContentRecord, since: &TrustedSince) {
        *self.rows.entry(Holders::of(record, since)).or_default() += Tally::of(record);
    }

    /// Reverses [`Self::add_record`].
    pub(crate) fn remove_record(&mut self, record: &ContentRecord, since: &TrustedSince) {
        *self.rows.entry(Holders::of(record, since)).or_default() += Tally::of(record).negated();
    }

    /// Adds `change` to the row of `holders`. A row whose counts are all zero is not kept.
    fn add(&mut self, holders: &Holders, change: Tally) {
        let Some(row) = self.rows.get_mut(holders) else {
            if change != Tally::default() {
                self.rows.insert(holders.clone(), change);
            }
            return;
        };

        *row += change;
        if *row == Tally::default() {
            self.rows.remove(holders);
        }
    }

    /// Applies a committed transaction, which also made all copies on `distrusted` suspect.
    pub fn apply(&mut self, change: &Self, distrusted: &[BackendId]) {
        if !distrusted.is_empty() {
            for (mut holders, tally) in std::mem::take(&mut self.rows) {
                for holder in &mut holders.copies {
                    holder.trusted &= !distrusted.contains(&holder.id);
                }
                self.add(&holders, tally);
            }
        }

        for (holders, tally) in &change.rows {
            self.add(holders, *tally);
        }
    }

    /// Returns the number of referenced contents whose holders match.
    pub(crate) fn pins(&self, matches: impl Fn(&Holders) -> bool) -> u64 {
        self.sum(matches, |tally| tally.pins)
    }

    /// Adds up one `field` over the rows whose holders match. A negative total counts as 0.
    fn sum(&self, matches: impl Fn(&Holders) -> bool, field: fn(&Tally) -> i64) -> u64 {
        let rows = self.rows.iter().filter(|(holders, _)| matches(holders));
        rows.map(|(_, tally)| field(tally)).sum::<i64>().try_into().unwrap_or(0)
    }
}

/// The table at one moment, for counting files as a user counts them.
pub struct FileCoverage {
    pub(super) table: Coverage,
    /// The files of the current tree, without those in snapshots.
    pub(super) current_files: u64,
}

impl FileCoverage {
    /// Returns each set of holders that some content has.
    pub fn holders(&self) -> impl Iterator<Item = &Holders> {
        self.table.rows.keys()
    }

    /// Returns the number of files whose holders match. It may be an estimate, but it is 0 only if
    /// no file matches.
    ///
    /// The table counts references, and snapshots and restore points add references of their own.
    /// If the references outnumber the current files, pins are counted instead, so that files with
    /// equal content count as one.
    pub fn files(&self, matches: impl Fn(&Holders) -> bool) -> u64 {
        let references = self.table.sum(|_| true, |tally| tally.files);
        if references <= self.current_files {
            self.table.sum(matches, |tally| tally.files)
        } else {
            self.deduplicated_files(matches)
        }
    }

    /// Returns the bytes that one more copy of each matching content would occupy.
    pub fn bytes(&self, matches: impl Fn(&Holders) -> bool) -> u64 {
        self.table.sum(matches, |tally| tally.stored_bytes)
    }

    /// Counts each matching pin as one file. If every pin matches, then so does every file, and
    /// the result is at least the number of current files.
    fn deduplicated_files(&self, matches: impl Fn(&Holders) -> bool) -> u64 {
        let matching_pins = self.table.pins(matches);
        if matching_pins == self.table.pins(|_| true) {
            matching_pins.max(self.current_files)
        } else {
            matching_pins
        }
    }
}

/// The time since which each backend is trusted. A backend without an entry has always been
/// trusted.
pub type TrustedSince = HashMap<BackendId, Timestamp>;
