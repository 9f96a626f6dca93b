//! Copies any number of earlier file versions to backends in bounded memory.
//!
//! The work is split into rounds. Each round scans the versions until it has planned enough copies,
//! and then makes them.

use std::collections::{BTreeMap, BTreeSet};

use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{ContentRecord, MetadataError};

use crate::error::Result;
use crate::machine::{DomainSet, Locations, Wanted, choose};
use crate::shared::Shared;

/// The limit is high, because planning each round reads all versions.
const MAX_COPIES_PER_ROUND: usize = 8192;

/// The next contents to copy, by destination.
#[derive(Default)]
pub(super) struct Round {
    roots: BTreeMap<BackendId, BTreeSet<Cid>>,
    /// The total size of the sets in `roots`.
    copies: usize,
}

impl Round {
    pub fn is_full(&self) -> bool {
        self.copies >= MAX_COPIES_PER_ROUND
    }

    pub fn add(&mut self, destination: &BackendId, root: &Cid) {
        let is_new = self.roots.entry(destination.clone()).or_default().insert(*root);
        self.copies += usize::from(is_new);
    }
}

/// Plans and runs rounds until one is not full or makes no progress. `copy` returns the number
/// of contents that it has copied.
pub(super) fn copy_in_rounds(
    plan: impl Fn() -> Result<Round, MetadataError>,
    copy: impl Fn(&BackendId, &[Cid]) -> Result<usize>,
) -> Result<()> {
    loop {
        let round = plan()?;
        let is_last = !round.is_full();

        let mut copied = 0;
        for (destination, roots) in round.roots {
            copied += copy(&destination, &Vec::from_iter(roots))?;
        }
        if is_last || copied == 0 {
            return Ok(());
        }
    }
}

/// Chooses the backend for a content that is to get a single copy, and returns its index in
/// `locations`.
pub(super) fn sole_destination(
    shared: &Shared,
    locations: &Locations,
    root: &Cid,
    record: &ContentRecord,
    preferred: Option<&BackendId>,
) -> Option<usize> {
    let wanted = Wanted {
        root,
        bytes: record.stored_bytes(),
        policy: &shared.machine.policy_of(record),
        copies: 1,
        tier: None,
        successor: preferred.and_then(|id| locations.number(id)),
        untimely: &[],
    };
    choose(&wanted, &DomainSet::default(), &[], locations).selected.first().copied()
}
