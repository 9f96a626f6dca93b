//! Tracks the packed blocks that also exist as separate objects, here called *twins*.
//!
//! A deletion must remove a block in both forms. Twins are rare, and a request for each packed block
//! would nearly always name an object that does not exist. A twin that this record misses stays
//! behind until the next garbage collection lists it.

use std::collections::HashSet;

use cairnfs_base::runtime::progress;
use cairnfs_base::types::Cid;

use super::PackBackend;
use crate::backend::ListPage;
use crate::error::Result;
use crate::layout::pack::name::is_second;
use crate::layout::pack_layout::PackLayout;

/// Beyond this many twins, every block is assumed to be one.
const MAX_TWINS: usize = 16_384;
const BLOCKS_PER_PAGE: usize = 1000;

/// The twins that listings and uploads have shown.
#[derive(Default)]
pub(super) struct Twins {
    blocks: HashSet<Cid>,
    /// Whether a listing of the separate objects has reached its end.
    is_listed: bool,
    has_overflowed: bool,
}

impl PackBackend {
    /// Returns whether a block is in a pack, not counting one of second copies.
    pub(super) fn is_packed(&self, cid: &Cid) -> bool {
        self.pack_of(cid).is_some_and(|pack| !is_second(&pack))
    }

    /// Returns whether twins are tracked. On a disk, removing a missing file costs next to nothing.
    fn tracks_twins(&self) -> bool {
        !self.is_directory()
    }

    /// Records that these blocks exist as separate objects.
    pub(super) fn note_separate<'c>(&self, cids: impl Iterator<Item = &'c Cid>) {
        for cid in cids.filter(|cid| self.tracks_twins() && self.is_packed(cid)) {
            let mut twins = self.twins.lock();
            if twins.blocks.len() < MAX_TWINS {
                twins.blocks.insert(*cid);
            } else {
                twins.has_overflowed = true;
            }
        }
    }

    /// Returns those of `cids` that may exist as separate objects.
    pub(super) async fn separate_among(&self, cids: &[Cid]) -> Result<Vec<Cid>> {
        let (packed, mut separate): (Vec<Cid>, Vec<Cid>) =
            cids.iter().partition(|cid| self.tracks_twins() && self.is_packed(cid));

        let mut cursor = None;
        while !packed.is_empty() && !self.twins.lock().is_listed {
            cursor = self.list_separate(cursor.as_deref(), BLOCKS_PER_PAGE).await?.next;
            progress::report();
        }

        let twins = self.twins.lock();
        let is_twin = |cid: &Cid| twins.has_overflowed || twins.blocks.contains(cid);
        separate.extend(packed.into_iter().filter(is_twin));
        Ok(separate)
    }

    /// Lists one page of the inner backend, and notes its twins.
    pub(super) async fn list_separate(&self, from: Option<&str>, limit: usize) -> Result<ListPage> {
        let page = self.inner.list(from, limit).await?;
        self.note_separate(page.blocks.iter().map(|(cid, _)| cid));
        self.twins.lock().is_listed |= page.next.is_none();
        Ok(page)
    }
}
