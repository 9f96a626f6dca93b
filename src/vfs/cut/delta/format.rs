//! The stored format of a delta, which is the difference between two versions of a file.
//!
//! A delta has three parts: the changed bytes, an [`Index`] that says where they belong, and a
//! trailer. The changed bytes are in the order of the index's leaves and ranges.
//!
//! A file's chain of deltas starts from its base.

use std::io;
use std::ops::Range;

use cairnfs_base::types::Cid;
use serde::{Deserialize, Serialize};

/// The length of the trailer, which has the length of the index as 8 bytes in little-endian order,
/// followed by one byte with the format's version.
pub(super) const TRAILER_LEN: usize = 9;
const VERSION: u8 = 1;
/// The unit in which two leaves are compared.
const SECTOR: usize = 512;

/// The index, which is stored in postcard's encoding.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Index {
    pub file_size: u64,
    /// The runs of leaves that are all zeros in the file, but not necessarily in the base. Unlike
    /// `leaves`, this list is complete, and replaces that of the previous delta.
    pub zeros: Vec<Range<u64>>,
    /// The leaves that have changed since the previous delta of the chain, or since the base.
    pub leaves: Vec<LeafEdit>,
}

/// Turns the previous state of a leaf, truncated or zero-extended to `size`, into the new one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LeafEdit {
    /// The position of the leaf in the file, counted in leaves.
    pub index: u64,
    /// The CID of the leaf after the edit.
    pub cid: Cid,
    /// The length of the leaf after the edit, in bytes.
    pub size: u32,
    /// The ranges of bytes within the leaf that the delta replaces.
    pub ranges: Vec<Range<u32>>,
}

pub(super) fn damaged(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("a restore point's delta {problem}"))
}

impl LeafEdit {
    /// Returns the edit from `old` to `new`, and appends its bytes to `data`.
    pub fn between(index: u64, cid: Cid, mut old: Vec<u8>, new: &[u8], data: &mut Vec<u8>) -> Self {
        old.resize(new.len(), 0);
        let mut ranges: Vec<Range<u32>> = Vec::new();
        let mut start = 0;
        for (before, after) in old.chunks(SECTOR).zip(new.chunks(SECTOR)) {
            let end = start + after.len() as u32;
            if before != after {
                data.extend_from_slice(after);
                match ranges.last_mut().filter(|last| last.end == start) {
                    Some(last) => last.end = end,
                    None => ranges.push(start..end),
                }
            }
            start = end;
        }

        Self { index, cid, size: start, ranges }
    }

    /// Returns the number of changed bytes that the delta stores for this edit.
    pub fn data_len(&self) -> usize {
        self.ranges.iter().map(ExactSizeIterator::len).sum()
    }

    /// Turns `leaf` into its new state. `data` has the bytes of the edit's ranges, one after the
    /// other.
    pub fn apply(&self, leaf: &mut Vec<u8>, mut data: &[u8]) -> io::Result<()> {
        leaf.resize(self.size as usize, 0);
        for range in &self.ranges {
            let invalid_range = || damaged("has an invalid range");
            let target =
                leaf.get_mut(range.start as usize..range.end as usize).ok_or_else(invalid_range)?;
            let (bytes, rest) = data.split_at_checked(range.len()).ok_or_else(invalid_range)?;
            target.copy_from_slice(bytes);
            data = rest;
        }
        Ok(())
    }
}

impl Index {
    /// Encodes the index, followed by the trailer.
    pub fn encode(&self) -> io::Result<Vec<u8>> {
        let mut bytes = postcard::to_stdvec(self).map_err(io::Error::other)?;
        bytes.extend((bytes.len() as u64).to_le_bytes());
        bytes.push(VERSION);
        Ok(bytes)
    }

    /// Returns the length of the encoded index that a trailer gives.
    pub fn len_in(trailer: [u8; TRAILER_LEN]) -> io::Result<u64> {
        match trailer {
            [len @ .., VERSION] => Ok(u64::from_le_bytes(len)),
            _ => Err(damaged("is from a later release")),
        }
    }

    /// Decodes an index without its trailer. Fails if an edit exceeds `leaf_size`.
    pub fn decode(bytes: &[u8], leaf_size: u32) -> io::Result<Self> {
        let fits =
            |edit: &LeafEdit| edit.size <= leaf_size && edit.data_len() <= edit.size as usize;
        match postcard::from_bytes::<Self>(bytes) {
            Ok(index) if index.leaves.iter().all(fits) => Ok(index),
            _ => Err(damaged("has no valid index")),
        }
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::cid;

    use super::*;

    #[test]
    fn edit_turns_any_leaf_into_any_other() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..500 {
            let mut old = vec![0; random.usize(..5000)];
            random.fill(&mut old);
            let mut new = old.clone();
            new.resize(random.usize(1..5000), 0);
            let changes = random.usize(..4);
            for _ in 0..changes {
                let at = random.usize(..new.len());
                new[at] ^= 1;
            }

            let mut data = Vec::new();
            let edit = LeafEdit::between(0, cid::of_raw(&new), old.clone(), &new, &mut data);
            assert!(data.len() == edit.data_len() && data.len() <= changes * SECTOR);
            edit.apply(&mut old, &data).unwrap();
            assert_eq!(old, new);
        }
    }

    #[test]
    fn version_1_is_stable() {
        let cid = cid::of_raw(b"");
        let edit = LeafEdit { index: 2, cid, size: 100, ranges: vec![0..4, 8..9] };
        let index = Index { file_size: 7, zeros: vec![3..5, 6..7], leaves: vec![edit] };
        let body =
            [&[7, 2, 3, 5, 6, 7, 1, 2, 36], &cid.to_bytes()[..], &[100, 2, 0, 4, 8, 9]].concat();
        let trailer = [51, 0, 0, 0, 0, 0, 0, 0, 1];
        assert_eq!(index.encode().unwrap(), [&body[..], &trailer].concat());
        assert_eq!(Index::len_in(trailer).unwrap(), 51);
        assert_eq!(Index::decode(&body, 100).unwrap(), index);
        assert!(Index::decode(&body, 99).is_err());
    }
}
