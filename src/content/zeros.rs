//! Zeros in a file's DAG. A leaf of zeros has a CID that is known, and so has a
//! node whose children are full subtrees of them: both are told from the link,
//! and nothing below is loaded, read or visited.

use bytes::Bytes;
use parking_lot::Mutex;

use super::dag::{encode_inner, leaf};
use super::link::Link;
use super::profile::Profile;
use crate::types::cid;

/// Levels above the leaves that are known: more than 64-bit sizes have.
const LEVELS: u32 = 6;

/// The full subtrees of zeros of a profile.
#[derive(Debug)]
pub struct Zeros {
    pub(super) profile: Profile,
    /// By level, leaves first.
    full: Vec<Link>,
    /// The nodes of the levels above the leaves.
    nodes: Vec<Bytes>,
    /// The leaf's own block.
    leaf: Bytes,
    /// A leaf that is not full, of the length that was asked for last.
    last: Mutex<Option<Link>>,
}

impl Zeros {
    /// Hashes one leaf and one node a level.
    #[must_use]
    pub fn new(profile: &Profile) -> Self {
        let zeros = vec![0; profile.chunk_size as usize];
        let (link, block) = leaf(profile, &zeros);
        let (mut full, mut nodes) = (vec![link], Vec::new());
        for _ in 0..LEVELS {
            let Some(below) = full.last().copied() else { break };
            if below.size.checked_mul(profile.max_links as u64).is_none() {
                break;
            }
            let (link, block) = encode_inner(profile, &vec![below; profile.max_links]);
            full.push(link);
            nodes.push(block);
        }
        Self {
            profile: *profile,
            full,
            nodes,
            leaf: block.unwrap_or_else(|| zeros.into()),
            last: Mutex::default(),
        }
    }

    /// The link to a full subtree of zeros; level 0 is a leaf.
    #[must_use]
    pub fn full(&self, level: u32) -> Option<Link> {
        self.full.get(level as usize).copied()
    }

    /// The node of [`Zeros::full`]; `None` for a leaf.
    pub(super) fn node(&self, level: u32) -> Option<&Bytes> {
        self.nodes.get((level as usize).checked_sub(1)?)
    }

    /// The leaf as it is stored.
    #[must_use]
    pub fn leaf_block(&self) -> Bytes {
        self.leaf.clone()
    }

    /// Whether everything below a link is zeros, as far as can be told without
    /// loading it: it is a full subtree of this profile, or a file's last leaf.
    #[must_use]
    pub fn covers(&self, link: &Link) -> bool {
        if let Some(full) = self.full.iter().find(|full| full.size == link.size) {
            return full.cid == link.cid;
        }
        let chunk = u64::from(self.profile.chunk_size);
        if link.size == 0 || link.size > chunk || link.cid.codec() != cid::RAW {
            return false;
        }
        let mut last = self.last.lock();
        if last.is_none_or(|known| known.size != link.size) {
            *last = Some(leaf(&self.profile, &vec![0; link.size as usize]).0);
        }
        last.is_some_and(|known| known.cid == link.cid)
    }
}
