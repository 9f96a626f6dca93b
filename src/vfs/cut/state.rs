//! The state that the cuts of one volume share.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;

use super::bursts::Bursts;
use super::capture::{Capture, Captures};
use crate::content::Link;
use crate::metadata::RestorePoint;
use crate::store::{Hold, RetainedBlocks};
use crate::types::{Cid, Ino};

/// The cuts in progress, and what decides on automatic ones.
#[derive(Default)]
pub(crate) struct Cuts {
    pub(in crate::vfs) captures: Arc<Captures>,
    /// Locked while a restore point is created.
    pub(super) point: Mutex<PointState>,
    pub(in crate::vfs) bursts: Bursts,
}

/// A point whose moment is fixed, and whose dirty files are still to be sealed.
pub(super) struct BegunPoint {
    pub point: RestorePoint,
    pub capture: Capture,
    /// [`Bursts::writes`] before that moment.
    pub writes: u64,
    pub hold: Hold,
}

#[derive(Default)]
pub(super) struct PointState {
    pub begun: Option<BegunPoint>,
    /// So little was uncommitted at the moment of `begun` that a request may finish it.
    pub is_quick: bool,
    /// [`Bursts::writes`] before the newest point.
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
