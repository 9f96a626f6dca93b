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
    /// Maps a leaf index to the generation that was hashed and the resulting link.
    leaves: BTreeMap<u64, (u64, Link)>,
    /// The byte range of the latest run of sequential writes.
    pub run: Range<u64>,
    pub upload: StreamingUpload,
}

impl LeafHashes {
    /// Returns the known hashes for `staging`, discarding those of any other staging.
    pub fn of(&mut self, staging: SegmentId) -> &mut BTreeMap<u64, (u64, Link)> {
        if self.staging.replace(staging) != Some(staging) {
            self.leaves.clear();
            self.upload = StreamingUpload::default();
        }
        &mut self.leaves
    }
}
