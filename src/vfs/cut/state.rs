//! The state that one restore point leaves to the next.
//!
//! A point is taken in two phases: its moment is fixed, and then its dirty files are sealed. An
//! automatic point may store an open file as a delta.

use std::collections::{BTreeMap, HashMap};

use cairnfs_base::content::Link;
use cairnfs_base::types::{Cid, Ino};
use cairnfs_metadata::RestorePoint;
use cairnfs_store::{Hold, RetainedBlocks};

use super::capture::Capture;

/// A point whose moment is fixed, and whose dirty files are still to be sealed.
pub(super) struct BegunPoint {
    pub point: RestorePoint,
    /// Collects the data that the dirty files had at the point's moment.
    pub capture: Capture,
    /// The value of `Bursts::writes` just before the point's moment.
    pub writes: u64,
    /// Keeps garbage collection from deleting the point's content until it is finished.
    pub hold: Hold,
}

/// The restore point in progress, and what the next point needs to know of the last.
#[derive(Default)]
pub(super) struct PointState {
    pub begun: Option<BegunPoint>,
    /// Whether so little data was uncommitted at the moment of `begun` that a filesystem request
    /// may wait for the point to be finished.
    pub is_quick: bool,
    /// The value of `Bursts::writes` just before the newest point. A higher value shows that a file
    /// has been written since.
    pub writes: u64,
    /// The deltas of the newest automatic point.
    pub deltas: ChainTips,
}

pub(super) type ChainTips = HashMap<Ino, ChainTip>;

/// The newest delta of a file.
pub(super) struct ChainTip {
    /// The root CID of the file version that the delta leads to.
    pub root: Cid,
    /// The committed content that the chain of deltas starts from.
    pub base: Option<Cid>,
    /// The number of deltas in the chain.
    pub length: usize,
    /// The leaves that differ from the base, with which the next state is compared.
    pub leaves: BTreeMap<u64, Link>,
    #[expect(dead_code, reason = "it keeps the leaves in the store until it is dropped")]
    pub retained: RetainedBlocks,
}
