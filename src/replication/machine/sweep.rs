//! Progress of the periodic sweep over all contents.

use crate::types::{Cid, Timestamp};

/// A look at all contents: in pages, between other work.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// Asked for since the last one began.
    pub(super) wanted: bool,
    pub(super) running: bool,
    pub(super) after: Option<Cid>,
    /// When the last one ended.
    pub(super) ended: Option<Timestamp>,
}
