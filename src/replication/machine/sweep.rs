//! Progress of the periodic sweep over all contents.

use crate::types::{Cid, Timestamp};

/// State of the sweep, which runs page by page between other work.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// Whether a sweep was requested since the last one started.
    pub(super) wanted: bool,
    pub(super) running: bool,
    pub(super) after: Option<Cid>,
    /// End time of the last sweep.
    pub(super) ended: Option<Timestamp>,
}
