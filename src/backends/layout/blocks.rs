//! The `blocks` layout: one file or object per block, sharded by CID.
//!
//! A *shard* is a subdirectory named after two characters of the block's name, which keeps each
//! directory small. This module also knows the paths at which Kubo, the IPFS node, stores blocks.

use std::path::{Path, PathBuf};

use ::cid::multibase::Base;
use cairnfs_base::types::Cid;

/// Number of leading [`block_paths`] that are named by CID. The rest are named by multihash.
pub(crate) const CID_PATH_COUNT: usize = 3;

/// Returns the paths under `folder` where a block may be stored.
///
/// The first are named by CID: flat, sharded, or sharded under a backend's `blocks` directory. The
/// rest are named by multihash, as in a Kubo repository or its `blocks` directory (go-ds-flatfs,
/// `next-to-last/2`), or in a Kubo bucket (go-ds-s3, with each `keyTransform`).
#[must_use]
pub fn block_paths(folder: &Path, cid: &Cid) -> Vec<PathBuf> {
    let cid_text = cid.to_string();
    let sharded = Path::new(&shard_of(&cid_text)).join(&cid_text);

    // Kubo's key is the multihash in base32, without the one-character multibase prefix. Its shard
    // is the two characters before the last.
    let key = ::cid::multibase::encode(Base::Base32Upper, cid.hash().to_bytes()).split_off(1);
    let shard = key.len().checked_sub(3).and_then(|start| key.get(start..start + 2)).unwrap_or("_");
    let flatfs = Path::new(shard).join(format!("{key}.data"));

    // The order matters: the `as_is` index stores positions in this list.
    let blocks = Path::new("blocks");
    vec![
        folder.join(&cid_text),
        folder.join(&sharded),
        folder.join(blocks).join(&sharded),
        folder.join(&flatfs),
        folder.join(blocks).join(&flatfs),
        folder.join(shard).join(&key),
        folder.join(&key).join("data"),
        folder.join(&key),
    ]
}

/// Returns the shard directory for a CID string: the two characters before the last, in lower case.
///
/// The last base32 character is skipped because it carries fewer bits. Lower case avoids collisions
/// on case-insensitive filesystems, since `CIDv0` is base58.
pub(crate) fn shard_of(text: &str) -> String {
    let end = text.len().saturating_sub(1);
    text.get(end.saturating_sub(2)..end).unwrap_or("_").to_ascii_lowercase()
}
