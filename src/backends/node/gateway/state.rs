//! The state of a gateway: its block source and its file tree.

use std::sync::Arc;

use super::tree::Tree;
use crate::node::source::Source;

/// The data sources of a gateway.
pub struct Gateway {
    /// Source of blocks for `/ipfs`.
    pub source: Arc<dyn Source>,
    /// Live file tree for `/files`. If set, `/ipfs` also serves deserialized files and directories.
    pub tree: Option<Arc<dyn Tree>>,
}

pub(super) type SharedGateway = Arc<Gateway>;
