//! A block: a CID and its bytes.

use bytes::Bytes;

use super::cid;
use super::cid::Cid;

/// A block of data and its content identifier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Block {
    /// The codec and hash of `data`.
    pub cid: Cid,
    /// The content: at most 2 MiB, the limit common to IPFS implementations.
    pub data: Bytes,
}

impl Block {
    /// The largest block that is read or written, in bytes.
    pub const MAX_LEN: usize = 2 * 1024 * 1024;

    /// Hashes `data` into a raw block.
    #[must_use]
    pub fn raw(data: Bytes) -> Self {
        Self { cid: cid::of_raw(&data), data }
    }

    /// Returns whether the data matches the CID.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        cid::verify(&self.cid, &self.data) == cid::Verdict::Match
    }
}
