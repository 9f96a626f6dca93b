//! Computes a Filecoin piece commitment (`CommP`) and its CIDs (FRC-0069).
//!
//! A *piece* is the unit of data in a Filecoin storage deal, and its commitment identifies it.
//!
//! Each 127 bytes become four 254-bit leaves (Fr32 padding). The commitment is the root of their
//! binary SHA-256 tree, in which each node has its two highest bits cleared.

use std::io::{self, Write};

use multihash::Multihash;

use crate::types::{Cid, cid};

/// The multicodec and multihash codes of piece CIDs.
const UNSEALED_COMMITMENT: u64 = 0xf101;
const SHA2_256_TRUNC254_PADDED: u64 = 0x1012;
const FR32_SHA2_256_TRUNC254_PADDED_BINARY_TREE: u64 = 0x1011;
/// The bytes of data in a *quad*, the unit that is padded into four leaves.
const QUAD_BYTES: usize = 127;

/// The size of a quad after padding.
const PADDED_QUAD_BYTES: u64 = 128;
/// Clears the two highest bits of a node when applied to its last byte, which leaves 254 bits.
const LAST_BYTE_MASK: u8 = 0x3f;

/// The size of a node of the tree, including a leaf.
const NODE_BYTES: u64 = 32;
/// The bit offsets of the four leaves within a quad.
const LEAF_BIT_OFFSETS: [usize; 4] = [0, 254, 508, 762];

type TreeNode = [u8; 32];

/// Returns the bytes of data that fit into a piece of a padded size.
pub fn capacity(piece_size: u64) -> u64 {
    piece_size / PADDED_QUAD_BYTES * QUAD_BYTES as u64
}

/// Returns the length of the data that a version 2 piece CID commits to.
pub fn data_size(piece: &Cid) -> Option<u64> {
    if piece.hash().code() != FR32_SHA2_256_TRUNC254_PADDED_BINARY_TREE {
        return None;
    }
    // The digest holds the length of the padding, the tree's height and its root. A tree has 32
    // bytes per leaf, and the height is limited so that its size cannot overflow.
    let (padding, rest) = unsigned_varint::decode::u64(piece.hash().digest()).ok()?;
    let height = rest.first().filter(|height| **height < 58)?;
    capacity(NODE_BYTES << height).checked_sub(padding)
}

fn parent(left: &TreeNode, right: &TreeNode) -> TreeNode {
    let mut node = cid::sha256([*left, *right].as_flattened());
    node[31] &= LAST_BYTE_MASK;
    node
}

/// The commitment to some data, as a piece CID of each version.
pub struct Commitment {
    pub v1: Cid,
    pub v2: Cid,
    pub data_size: u64,
    /// The padded size: a power of two.
    pub piece_size: u64,
}

/// The root of a complete subtree.
#[derive(Clone, Copy, Default)]
struct Peak {
    height: u8,
    root: TreeNode,
}

/// Computes the [`Commitment`] of the bytes that are written to it.
#[derive(Default)]
pub struct CommP {
    /// The bytes of the current quad, which is not full yet.
    partial: Vec<u8>,
    /// Number of bytes written so far.
    len: u64,
    /// The complete subtrees, tallest first.
    peaks: Vec<Peak>,
}

impl CommP {
    /// Appends a subtree, and merges it with the preceding ones as long as their heights are equal.
    fn push(&mut self, mut height: u8, mut root: TreeNode) {
        while let Some(left) = self.peaks.pop_if(|peak| peak.height == height) {
            height += 1;
            root = parent(&left.root, &root);
        }
        self.peaks.push(Peak { height, root });
    }

    /// Hashes `partial`, filled up with zeros.
    fn push_quad(&mut self) {
        let mut bytes = [0; QUAD_BYTES + 1];
        bytes[..self.partial.len()].copy_from_slice(&self.partial);
        self.partial.clear();
        // Each leaf takes the next 254 bits, which need not start at a byte boundary. Every byte of
        // a leaf is therefore shifted out of two adjacent input bytes.
        for first_bit in LEAF_BIT_OFFSETS {
            let start = first_bit / 8;
            let shift = first_bit % 8;
            let mut leaf: TreeNode = std::array::from_fn(|n| {
                (u16::from_le_bytes([bytes[start + n], bytes[start + n + 1]]) >> shift) as u8
            });
            leaf[31] &= LAST_BYTE_MASK;
            self.push(0, leaf);
        }
    }

    /// Pads the data with zeros to a complete tree, and returns its commitment.
    pub fn finish(mut self) -> io::Result<Commitment> {
        if !self.partial.is_empty() || self.len == 0 {
            self.push_quad();
        }

        // Pair the lowest peak with a subtree of zeros until a single root is left.
        let mut zeros_height = 0;
        let mut zeros_root = [0; 32];
        while let [.., _, Peak { height, .. }] = self.peaks[..] {
            while zeros_height < height {
                zeros_height += 1;
                zeros_root = parent(&zeros_root, &zeros_root);
            }
            self.push(height, zeros_root);
        }

        let Peak { height, root } = self.peaks.pop().unwrap_or_default();
        let piece_size = NODE_BYTES << height;
        let mut buffer = unsigned_varint::encode::u64_buffer();
        let padding = unsigned_varint::encode::u64(capacity(piece_size) - self.len, &mut buffer);
        let hash = |code, digest: &[u8]| Multihash::wrap(code, digest).map_err(io::Error::other);
        let v2_digest = [padding, &[height], &root].concat();
        let v2 = hash(FR32_SHA2_256_TRUNC254_PADDED_BINARY_TREE, &v2_digest)?;
        Ok(Commitment {
            v1: Cid::new_v1(UNSEALED_COMMITMENT, hash(SHA2_256_TRUNC254_PADDED, &root)?),
            v2: Cid::new_v1(cid::RAW, v2),
            data_size: self.len,
            piece_size,
        })
    }
}

impl Write for CommP {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let len = data.len().min(QUAD_BYTES - self.partial.len());
        self.partial.extend_from_slice(&data[..len]);
        self.len += len as u64;
        if self.partial.len() == QUAD_BYTES {
            self.push_quad();
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn piece_cids_match_the_vectors() {
        let vectors = include_str!("../../../../tests/fixtures/commp.json");
        let vectors: Vec<Value> = serde_json::from_str(vectors).unwrap();
        assert_eq!(vectors.len(), 10);

        for vector in vectors {
            let data: Vec<u8> =
                (0..vector["size"].as_u64().unwrap()).map(|n| (n % 251) as u8).collect();
            let mut hasher = CommP::default();
            hasher.write_all(&data).unwrap();
            let found = hasher.finish().unwrap();
            assert_eq!(vector["piece_cid_v1"], found.v1.to_string());
            assert_eq!(vector["piece_cid_v2"], found.v2.to_string());
            assert_eq!(vector["padded_piece_size"], found.piece_size);
            assert_eq!(data_size(&found.v2), Some(data.len() as u64));
        }
    }
}
