//! Integrity checks and usage accounting, for `fsck` and `status`.

use bytes::Bytes;

use super::disk::OpenMode;
use super::error::{Result, StoreError};
use super::layout;
use super::local::{LocalStore, StoreUsage, VerifyProblem};
use crate::types::{Cid, SegmentId};

/// Index entries checked between progress reports.
const PAGE_ROWS: usize = 1024;

impl LocalStore {
    /// Rehashes every block, or only checks presence and length if `deep` is false. Calls `report`
    /// for each problem, and `progress` periodically with the blocks and bytes checked.
    ///
    /// # Errors
    /// `Index`. Errors in individual blocks are passed to `report` instead.
    pub fn verify(
        &self,
        deep: bool,
        report: &mut dyn FnMut(VerifyProblem),
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<()> {
        let mut blocks = 0;
        let mut bytes = 0;
        let mut after = None;
        loop {
            let mut page = self.index.page(after.as_ref(), PAGE_ROWS)?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            after = Some(*last);

            // Read in disk order instead of hash order.
            page.sort_by_key(|(_, location)| (location.segment, location.offset));
            for (cid, location) in page {
                let _gate = self.gate.read();
                let checked = match self.files.holds(&location) {
                    Ok(true) if deep => self.rehash(&cid, location).map(drop),
                    Ok(true) => Ok(()),
                    Ok(false) => Err(StoreError::SegmentMissing { cid, segment: location.segment }),
                    Err(error) => Err(error),
                };

                // Ignore a block that was moved or dropped in the meantime.
                if let Err(error) = checked
                    && self.index.get(&cid)? == Some(location)
                {
                    report(VerifyProblem { cid, error });
                }
                blocks += 1;
                bytes += u64::from(location.len);
            }
            progress(blocks, bytes);
        }
    }

    /// Like [`LocalStore::get`], but always reads from disk and verifies the hash.
    ///
    /// # Errors
    /// Same as [`LocalStore::get`].
    pub fn reread(&self, cid: &Cid) -> Result<Option<Bytes>> {
        let _gate = self.gate.read();
        let Some(location) = self.find(cid)? else { return Ok(None) };
        self.rehash(cid, location).map(Some)
    }

    /// Returns used and available space. The first call stats every segment file; later calls only
    /// query the underlying filesystem.
    ///
    /// # Errors
    /// `Io`.
    pub fn usage(&self) -> Result<StoreUsage> {
        let root = self.layout.root();
        let space = self.disk.space(root).map_err(|error| StoreError::io(root, error))?;
        Ok(StoreUsage {
            used_bytes: self.used()?,
            capacity_bytes: space.capacity,
            available_bytes: space.available.saturating_sub(super::local::RESERVE_BYTES),
        })
    }

    /// Returns the total size of all segments.
    pub(super) fn used(&self) -> Result<u64> {
        match self.used.total() {
            Some(total) => Ok(total),
            None => self.count_used(),
        }
    }

    /// Recomputes disk usage from the segment files, because the running total is approximate.
    ///
    /// # Errors
    /// `Io`.
    pub fn recount(&self) -> Result<()> {
        self.count_used().map(drop)
    }

    fn count_used(&self) -> Result<u64> {
        self.used.recount(|| {
            let mut used = 0;
            self.for_each_segment(&mut |id| {
                used += self.allocated(id)?;
                Ok(())
            })?;
            Ok(used)
        })
    }

    pub(super) fn allocated(&self, id: SegmentId) -> Result<u64> {
        let path = self.layout.file(id);
        match self.disk.open(&path, OpenMode::Read).and_then(|file| file.stat()) {
            Ok(stat) => Ok(stat.allocated),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
            Err(error) => Err(StoreError::io(&path, error)),
        }
    }

    /// Visits every segment file, packs first.
    pub(super) fn for_each_segment(
        &self,
        visit: &mut dyn FnMut(SegmentId) -> Result<()>,
    ) -> Result<()> {
        let list =
            |dir: &std::path::Path| self.disk.list(dir).map_err(|error| StoreError::io(dir, error));
        let folders = list(&self.layout.segments())?;
        let flat = folders.iter().map(|shard| (self.layout.segments().join(shard), "seg"));
        for (folder, extension) in std::iter::once((self.layout.packs(), "car")).chain(flat) {
            for name in list(&folder)? {
                if let Some(id) = layout::parse_segment_name(&name, extension)
                    && self.layout.file(id) == folder.join(&name)
                {
                    visit(id)?;
                }
            }
        }

        Ok(())
    }
}
