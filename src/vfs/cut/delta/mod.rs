//! Stores an open file in an automatic restore point as the bytes that have changed (decision 0051).
//!
//! The point still has the file's true CID, but its new leaves are not uploaded. Whatever reads such
//! a version first rebuilds them in the local store, from the committed content and the deltas.

mod format;
mod rebuild;
mod write;

pub(super) use self::write::DeltaWriter;
use crate::store::BaseReader;
use crate::types::Cid;
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::read::content::BaseContent;

/// Returns the bytes that a base has in the range of a leaf, which may be none.
fn base_leaf(vfs: &Vfs, root: Option<Cid>, size: u64, index: u64) -> Result<Vec<u8>, VfsError> {
    let leaf_size = u64::from(vfs.options.profile.chunk_size);
    let start = index.saturating_mul(leaf_size);
    let mut bytes = vec![0; size.saturating_sub(start).min(leaf_size) as usize];
    BaseContent { vfs, root, size }.read_at(start, &mut bytes)?;
    Ok(bytes)
}
