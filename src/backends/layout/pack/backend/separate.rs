//! Finds the blocks that exist as separate objects, so that a deletion names no others.

use cairnfs_base::runtime::progress;
use cairnfs_base::types::Cid;

use super::PackBackend;
use crate::backend::ListPage;
use crate::error::Result;
use crate::layout::pack::name::is_second;
use crate::layout::pack_layout::PackLayout;

const BLOCKS_PER_PAGE: usize = 1000;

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
            self.twins.lock().insert(*cid);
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
        separate.extend(packed.into_iter().filter(|cid| twins.may_contain(cid)));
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
