//! The state that one restore point leaves to the next.

use std::collections::{BTreeMap, HashMap};

use super::capture::Capture;
use crate::content::Link;
use crate::metadata::RestorePoint;
use crate::store::{Hold, RetainedBlocks};
use crate::types::{Cid, Ino};

/// A point whose moment is fixed, and whose dirty files are still to be sealed.
pub(super) struct BegunPoint {
    pub point: RestorePoint,
    pub capture: Capture,
    /// `Bursts::writes` before that moment.
    pub writes: u64,
    pub hold: Hold,
}

#[derive(Default)]
pub(super) struct PointState {
    pub begun: Option<BegunPoint>,
    /// So little was uncommitted at the moment of `begun` that a request may finish it.
    pub is_quick: bool,
    /// `Bursts::writes` before the newest point.
    pub writes: u64,
    /// The deltas of the newest automatic point.
    pub deltas: ChainTips,
}

pub(super) type ChainTips = HashMap<Ino, ChainTip>;

/// The newest delta of a file.
pub(super) struct ChainTip {
    pub root: Cid,
    pub base: Option<Cid>,
    pub length: usize,
    /// The leaves that differ from the base, with which the next state is compared.
    pub leaves: BTreeMap<u64, Link>,
    #[expect(dead_code, reason = "it keeps the leaves in the store until it is dropped")]
    pub retained: RetainedBlocks,
}
