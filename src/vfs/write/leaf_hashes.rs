//! The leaf hashes of one staging that were computed before its commit.

use std::collections::BTreeMap;
use std::ops::Range;

use super::streaming_upload::StreamingUpload;
use crate::content::Link;
use crate::types::SegmentId;

/// Hashes of one staging's leaves.
#[derive(Default)]
pub(crate) struct LeafHashes {
    staging: Option<SegmentId>,
    /// By leaf: the generation that was hashed, and the link to it.
    leaves: BTreeMap<u64, (u64, Link)>,
    /// What the last writes wrote without a gap.
    pub run: Range<u64>,
    pub upload: StreamingUpload,
}

impl LeafHashes {
    /// What is known of this staging's leaves.
    pub fn of(&mut self, staging: SegmentId) -> &mut BTreeMap<u64, (u64, Link)> {
        if self.staging.replace(staging) != Some(staging) {
            self.leaves.clear();
            self.upload = StreamingUpload::default();
        }
        &mut self.leaves
    }
}
