//! Finds the replicas that have gone unread for the longest time, in one pass over all contents.
//!
//! A backend with a scrub budget cannot read everything that is due, so it gets only those.

use std::collections::{BTreeMap, BinaryHeap};
use std::time::Duration;

use cairnfs_backends::Scrub;
use cairnfs_base::types::{BackendId, Cid, Timestamp};
use cairnfs_metadata::{ContentRecord, CopyRecord};

use super::planning::locations::{Candidate, Standing};
use super::planning::planner::Moment;
use super::time::apart;

/// The most replicas of one backend that a pass selects.
const MAX_SELECTED: usize = 4096;

/// Returns whether a replica has no verification that counts and is younger than `period`.
pub(super) fn needs_reading(
    copy: &CopyRecord,
    location: &Candidate,
    now: Timestamp,
    period: Duration,
) -> bool {
    !copy.is_fully_verified() || copy.at < location.trusted_since || apart(copy.at, now) >= period
}

/// How far the scrub of one backend is behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubLag {
    /// The earliest time since which a replica has not been read. For one that was never read, that
    /// is the time of its upload.
    pub oldest: Timestamp,
    /// The number of replicas that have no date of verification.
    pub unverified: u64,
}

/// The findings of a pass so far.
#[derive(Debug, Default)]
pub(super) struct UnreadReplicas {
    pub lags: BTreeMap<BackendId, ScrubLag>,
    /// The oldest replicas that are due on each backend with a budget. The newest is on top.
    selected: BTreeMap<BackendId, BinaryHeap<(Timestamp, Cid)>>,
}

impl UnreadReplicas {
    /// Adds the replicas of a page of contents. A replica is due once in each `period`.
    pub fn add(&mut self, page: &[(Cid, ContentRecord)], moment: &Moment<'_>, period: Duration) {
        for (root, record) in page.iter().filter(|(_, record)| record.refs > 0) {
            for copy in record.copies.iter().filter(|copy| !copy.backend.is_local()) {
                let Some((index, Standing::Good)) = moment.places.standing(copy) else { continue };
                let first = ScrubLag { oldest: copy.at, unverified: 0 };
                let lag = self.lags.entry(copy.backend.clone()).or_insert(first);
                lag.oldest = lag.oldest.min(copy.at);
                lag.unverified += u64::from(!copy.is_fully_verified());

                let location = &moment.places.all[index];
                let has_budget = location.settings.scrub == Scrub::Audit;
                if has_budget
                    && location.readable
                    && needs_reading(copy, location, moment.now, period)
                {
                    let selected = self.selected.entry(copy.backend.clone()).or_default();
                    selected.push((copy.at, *root));
                    if selected.len() > MAX_SELECTED {
                        selected.pop();
                    }
                }
            }
        }
    }

    /// Removes and returns the selected replicas, the oldest of each backend first.
    pub fn take_selected(&mut self) -> impl Iterator<Item = (BackendId, Cid)> + use<> {
        std::mem::take(&mut self.selected).into_iter().flat_map(|(id, selected)| {
            selected.into_sorted_vec().into_iter().map(move |(_, root)| (id.clone(), root))
        })
    }
}
