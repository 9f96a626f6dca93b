//! The state of a gateway: its block source and its file tree.

use std::sync::Arc;

use super::tree::Tree;
use crate::node::source::Source;

/// What is served, and how.
pub struct Gateway {
    /// Blocks.
    pub source: Arc<dyn Source>,
    /// Files as they are now; with them, files and directories by CID are for browsers, too.
    pub tree: Option<Arc<dyn Tree>>,
}

pub(super) type SharedGateway = Arc<Gateway>;
