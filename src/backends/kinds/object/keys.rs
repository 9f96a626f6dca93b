//! The object keys of blocks.

use cairnfs_base::types::Cid;

use crate::layout::blocks::shard_of;

pub(crate) const BLOCKS: &str = "blocks/";

/// Returns the key `blocks/<shard>/<cid>` for a CID string.
pub(super) fn key_of(text: &str) -> String {
    format!("{BLOCKS}{}/{text}", shard_of(text))
}

pub(crate) fn key_of_cid(cid: &Cid) -> String {
    key_of(&cid.to_string())
}
