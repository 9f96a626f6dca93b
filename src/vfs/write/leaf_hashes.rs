//! The leaf hashes of one staging that were computed before its commit.
//!
//! Each write to a leaf raises that leaf's *generation*. A hash is kept with the generation that it
//! was computed for, so the commit can tell whether it is still valid.

use std::collections::BTreeMap;
use std::ops::Range;

use cairnfs_base::content::Link;
use cairnfs_base::types::{RangeChecksums, SegmentId};

use super::streaming_upload::StreamingUpload;

/// The hash of one leaf, which is valid while the leaf stays in the same generation.
#[derive(Debug, Clone)]
pub(crate) struct LeafHash {
    /// The generation of the leaf that was hashed.
    pub generation: u64,
    pub link: Link,
    /// The checksums of the bytes that were hashed, if they were taken.
    pub checksums: Option<RangeChecksums>,
}

/// Hashes of one staging's leaves.
#[derive(Default)]
pub(crate) struct LeafHashes {
    /// The staging that the hashes belong to.
    staging: Option<SegmentId>,
    /// The hashes by leaf index.
    leaves: BTreeMap<u64, LeafHash>,
    /// The byte range of the latest run of sequential writes.
    pub sequential_range: Range<u64>,
    /// The latest write has filled the first leaf of a file that had no staging file yet.
    pub has_full_leaf_in_memory: bool,
    /// The upload of the hashed leaves to backends, which begins before the commit.
    pub upload: StreamingUpload,
}

impl LeafHashes {
    /// Returns whether a leaf of `staging` was hashed in this generation.
    pub fn has(&self, staging: SegmentId, index: u64, generation: u64) -> bool {
        self.staging == Some(staging)
            && self.leaves.get(&index).is_some_and(|hash| hash.generation == generation)
    }

    pub fn get(&self, index: u64) -> Option<&LeafHash> {
        self.leaves.get(&index)
    }

    /// Returns the known hashes for `staging`, discarding those of any other staging.
    pub fn for_staging(&mut self, staging: SegmentId) -> &mut BTreeMap<u64, LeafHash> {
        if self.staging.replace(staging) != Some(staging) {
            self.leaves.clear();
            self.upload = StreamingUpload::default();
        }
        &mut self.leaves
    }
}
