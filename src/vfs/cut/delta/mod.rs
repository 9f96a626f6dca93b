//! Stores an open file in an automatic restore point as the bytes that have changed. See
//! `src/docs/design/history.md`.
//!
//! Those bytes are a delta. The point still has the file's true CID, but the new leaves are not
//! uploaded. Whatever reads such a version of the file first rebuilds them in the local store, from
//! the committed content and the deltas.

mod format;
mod rebuild;
mod write;

use std::sync::Arc;

pub(super) use self::write::DeltaWriter;

use cairnfs_base::runtime::Clock;
use cairnfs_base::types::Cid;
use cairnfs_base::types::macros::component;
use cairnfs_metadata::{Catalog, DeltaRows};
use cairnfs_replication::Replicator;
use cairnfs_store::{BaseReader, LocalStore};

use crate::base::Base;
use crate::base::inodes::Inodes;
use crate::base::policies::Policies;
use crate::error::VfsError;
use crate::node::NodeTable;
use crate::options::VfsOptions;
use crate::read::content::ContentReader;
use crate::read::demand_fetch::DemandFetch;
use crate::shared::Shared;
use crate::write::WritePath;
use crate::write::content_builder::ContentBuilder;

/// Reads leaf `index` of the committed content `root`, which is `size` bytes long. The result is
/// empty if the leaf lies beyond the end.
fn base_leaf(
    deltas: &Deltas,
    root: Option<Cid>,
    size: u64,
    index: u64,
) -> Result<Vec<u8>, VfsError> {
    let leaf_size = u64::from(deltas.options.profile.chunk_size);
    let start = index.saturating_mul(leaf_size);
    let mut bytes = vec![0; size.saturating_sub(start).min(leaf_size) as usize];
    deltas.reader.content_of(root, size).read_at(start, &mut bytes)?;
    Ok(bytes)
}

component! {
    /// Stores and rebuilds the versions that are kept as deltas.
    pub(crate) struct Deltas(shared: &Shared, base: &Base, write: &WritePath) {
        catalog: Arc<Catalog> = Arc::clone(&shared.namespace.catalog),
        delta_rows: Arc<DeltaRows> = Arc::clone(&shared.namespace.deltas),
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        inodes: Arc<Inodes> = Arc::clone(&base.inodes),
        policies: Arc<Policies> = Arc::clone(&base.policies),
        fetch: Arc<DemandFetch> = Arc::clone(&base.fetch),
        reader: Arc<ContentReader> = Arc::clone(&base.reader),
        builder: Arc<ContentBuilder> = Arc::clone(&write.builder),
    }
}
