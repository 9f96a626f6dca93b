//! The `blocks` layout: one file or object per block, sharded by CID.

use std::path::{Path, PathBuf};

use ::cid::multibase::Base;

use crate::types::Cid;

/// So many of the first [`block_paths`] are named by the CID, the others by its hash alone.
pub(crate) const BY_CID: usize = 3;

/// Where a block may lie in a folder whose files are named by their CID: flat, in
/// folders as a backend has them, or in a backend's place itself; or by their multihash, as
/// in a repository of Kubo (go-ds-flatfs, `next-to-last/2`) or its `blocks`, and in a bucket
/// of one (go-ds-s3, each `keyTransform`).
#[must_use]
pub fn block_paths(folder: &Path, cid: &Cid) -> Vec<PathBuf> {
    let text = cid.to_string();
    let sharded = Path::new(&shard_of(&text)).join(&text);
    // The first letter says which base it is.
    let key = ::cid::multibase::encode(Base::Base32Upper, cid.hash().to_bytes()).split_off(1);
    let shard = key.len().checked_sub(3).and_then(|at| key.get(at..at + 2)).unwrap_or("_");
    let flatfs = Path::new(shard).join(format!("{key}.data"));
    let blocks = Path::new("blocks");
    vec![
        folder.join(&text),
        folder.join(&sharded),
        folder.join(blocks).join(&sharded),
        folder.join(&flatfs),
        folder.join(blocks).join(&flatfs),
        folder.join(shard).join(&key),
        folder.join(&key).join("data"),
        folder.join(&key),
    ]
}

/// The shard of a CID's text: the two characters before the last one, in lower
/// case, so that no two shards differ only in case (`CIDv0` is base58, and some
/// disks fold case). The last character of base32 carries fewer bits.
pub(crate) fn shard_of(text: &str) -> String {
    let end = text.len().saturating_sub(1);
    text.get(end.saturating_sub(2)..end).unwrap_or("_").to_ascii_lowercase()
}
