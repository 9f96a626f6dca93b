//! Recognition of all-zero regions in a file's DAG.
//!
//! A full leaf of zeros has a known CID, as does a full subtree of such leaves. Both can be
//! identified from the link alone, without loading or visiting anything below it.

use std::sync::LazyLock;

use bytes::Bytes;

use super::dag::{encode_inner, leaf};
use super::link::Link;
use super::profile::Profile;
use crate::types::{Cid, cid, sha256};

/// Maximum levels precomputed above the leaves.
const LEVELS: u32 = 6;

/// The precomputed all-zero subtrees of a profile.
#[derive(Debug)]
pub struct Zeros {
    pub(super) profile: Profile,
    /// The link to the full subtree of each level, starting with the leaf.
    full: Vec<Link>,
    /// Encoded nodes of the levels above the leaves.
    nodes: Vec<Bytes>,
    /// The encoded all-zero leaf.
    leaf: Bytes,
}

/// Returns the all-zero subtrees for the file `root`. Its CID version selects the profile.
pub fn zeros_for(root: &Cid) -> &'static Zeros {
    static V0: LazyLock<Zeros> = LazyLock::new(|| Zeros::new(&Profile::UNIXFS_V0_2015));
    static V1: LazyLock<Zeros> = LazyLock::new(|| Zeros::new(&Profile::UNIXFS_V1_2025));
    if root.version() == ::cid::Version::V0 { &V0 } else { &V1 }
}

impl Zeros {
    /// Returns whether `id` is a full leaf or subtree of zeros.
    pub fn is_full_subtree(&self, id: &Cid) -> bool {
        self.full.iter().any(|full| full.cid == *id)
    }

    /// Precomputes the subtrees by hashing one leaf and one node per level.
    #[must_use]
    pub fn new(profile: &Profile) -> Self {
        let zeros = vec![0; profile.chunk_size as usize];
        let (link, block) = leaf(profile, &zeros);
        let mut full = vec![link];
        let mut nodes = Vec::new();
        for _ in 0..LEVELS {
            let Some(child) = full.last().copied() else { break };
            // Stop before the size of a subtree overflows.
            if child.size.checked_mul(profile.max_links as u64).is_none() {
                break;
            }
            let (link, block) = encode_inner(profile, &vec![child; profile.max_links]);
            full.push(link);
            nodes.push(block);
        }

        Self { profile: *profile, full, nodes, leaf: block.unwrap_or_else(|| zeros.into()) }
    }

    /// Returns the link to a full all-zero subtree. Level 0 is a leaf.
    #[must_use]
    pub fn full(&self, level: u32) -> Option<Link> {
        self.full.get(level as usize).copied()
    }

    /// Returns the encoded root node of [`Zeros::full`], or `None` for a leaf.
    pub(super) fn node(&self, level: u32) -> Option<&Bytes> {
        self.nodes.get((level as usize).checked_sub(1)?)
    }

    /// Returns the encoded block of the all-zero leaf.
    #[must_use]
    pub fn leaf_block(&self) -> Bytes {
        self.leaf.clone()
    }

    /// Returns whether `link` is known to be all zeros without loading it: either a full subtree of
    /// this profile or a short raw leaf.
    #[must_use]
    pub fn covers(&self, link: &Link) -> bool {
        if let Some(full) = self.full.iter().find(|full| full.size == link.size) {
            return full.cid == link.cid;
        }
        let chunk = u64::from(self.profile.chunk_size);
        if link.size == 0 || link.size > chunk || link.cid.codec() != cid::RAW {
            return false;
        }
        self.profile.raw_leaves
            && link.cid == cid::v1(cid::RAW, &sha256::of_zeros(link.size as usize))
    }
}
