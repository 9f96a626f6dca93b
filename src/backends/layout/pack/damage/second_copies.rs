//! Stores, verifies and repairs the second copies of blocks that many files depend on.
//!
//! The *first copy* of a block is the one that a put stores, in a pack or as a separate object. A
//! *second copy* is an ordinary block in a separate pack, which only its name marks as such.
//! Compaction never merges that pack with the others, so that the two copies of a block never share
//! an object.

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::{Block, Cid};

use crate::error::{ErrorKind, Result};
use crate::kind_named;
use crate::layout::pack::backend::{ATTEMPTS_MAX, PackBackend, Refresh, index_error};
use crate::layout::pack::head::Positions;
use crate::layout::pack::index::{BlockLocation, Index};
use crate::layout::pack::label::NamedPack;
use crate::layout::pack::name::{as_second, is_second};
use crate::layout::second_copies::{Copies, SecondCopies};
use crate::marker::FIRST_FORMAT;

/// A copy counts as damaged after this many bad reads, since one may fail in transit.
const READ_ATTEMPTS: usize = 3;

/// The state of every copy of one block.
#[derive(Default)]
struct Inspection {
    /// The data of any intact copy.
    intact_data: Option<Bytes>,
    /// Whether a first copy is intact.
    has_intact_first: bool,
    /// Whether a second copy is intact.
    has_intact_second: bool,
    damaged_in_packs: Vec<BlockLocation>,
    /// Whether the block exists as a separate object that is damaged.
    has_damaged_unpacked: bool,
}

/// The result of reading one copy of a block.
enum CopyState {
    Intact(Bytes),
    Damaged,
    Missing,
}

/// Reads one copy of the block `cid` through `read`, and repeats a read that returns damaged data.
async fn verify<F>(cid: &Cid, read: impl Fn() -> F) -> Result<CopyState>
where
    F: Future<Output = Result<Option<Bytes>>>,
{
    for _ in 0..READ_ATTEMPTS {
        match read().await.map(|data| data.map(|data| Block { cid: *cid, data })) {
            Ok(Some(block)) if block.is_intact() => return Ok(CopyState::Intact(block.data)),
            Ok(Some(_)) => {}
            Ok(None) => return Ok(CopyState::Missing),
            Err(error) if error.kind == ErrorKind::NotFound => return Ok(CopyState::Missing),
            Err(error) if error.kind == ErrorKind::Corrupt => {}
            Err(error) => return Err(error),
        }
    }

    Ok(CopyState::Damaged)
}

impl PackBackend {
    /// Returns whether this kind of backend has no fees of its own. A backend that charges for each
    /// write gets no extra copies, and relies on its provider's redundancy.
    pub(in crate::layout::pack) fn has_free_writes(&self) -> bool {
        kind_named(self.kind).is_none_or(|kind| kind.fees.is_none())
    }

    /// Returns whether a second copy of this block can be stored in a pack.
    fn can_store_twice(&self, cid: &Cid) -> bool {
        self.limits.block.is_some() && Index::supports(cid)
    }

    /// Reads every copy of a block. If one seems lost, refreshes the index and reads them again.
    async fn inspect(&self, cid: &Cid) -> Result<Inspection> {
        self.ready().await?;
        let inspection = self.inspect_indexed(cid).await?;
        if !self.needs_repair(cid, &inspection) {
            return Ok(inspection);
        }
        // Another writer may have moved a copy.
        self.refresh(Refresh::RecentPacks).await?;
        self.inspect_indexed(cid).await
    }

    /// Reads the packed copies that the index lists, and the separate object unless one of those is
    /// an intact first copy.
    async fn inspect_indexed(&self, cid: &Cid) -> Result<Inspection> {
        let whole_block = None;
        let mut inspection = Inspection::default();
        for location in self.index.find_all(cid).map_err(|error| index_error(&error))? {
            match verify(cid, || self.read_at(cid, &location, whole_block)).await? {
                CopyState::Intact(data) => {
                    inspection.intact_data = Some(data);
                    inspection.has_intact_second |= is_second(&location.pack);
                    inspection.has_intact_first |= !is_second(&location.pack);
                }
                CopyState::Damaged => inspection.damaged_in_packs.push(location),
                CopyState::Missing => self.forget([location.pack.as_str()]),
            }
        }
        if inspection.has_intact_first {
            return Ok(inspection);
        }

        let read_unpacked = || async { self.inner.get(cid, whole_block.cloned()).await.map(Some) };
        match verify(cid, read_unpacked).await? {
            CopyState::Intact(data) => {
                inspection.intact_data = Some(data);
                inspection.has_intact_first = true;
            }
            CopyState::Damaged => inspection.has_damaged_unpacked = true,
            CopyState::Missing => {}
        }
        Ok(inspection)
    }

    fn needs_repair(&self, cid: &Cid, inspection: &Inspection) -> bool {
        let lacks_second = !inspection.has_intact_second && self.can_store_twice(cid);
        !inspection.has_intact_first || lacks_second || !inspection.damaged_in_packs.is_empty()
    }

    /// Marks these copies as dead (deleted), so that lookups skip them.
    async fn release_copies(&self, copies: &[BlockLocation]) -> Result<()> {
        let mut dead = Positions::new();
        for location in copies {
            dead.entry(location.pack.clone()).or_default().insert(location.position.into());
        }

        if dead.is_empty() {
            return Ok(());
        }

        for _ in 0..ATTEMPTS_MAX {
            let current = self.refresh_head().await?;
            if self.swap_head(current, dead.clone(), |_| {}).await? {
                return Ok(());
            }
        }
        Err(self.contended())
    }
}

#[async_trait]
impl SecondCopies for PackBackend {
    fn wants_second_copy(&self, cid: &Cid) -> bool {
        // If the index cannot be read, another copy does no harm.
        let has_second = |locations: Vec<BlockLocation>| {
            locations.iter().any(|location| is_second(&location.pack))
        };
        self.can_store_twice(cid) && !self.index.find_all(cid).is_ok_and(has_second)
    }

    async fn put_second_copies(&self, blocks: &[Block]) -> Result<()> {
        self.ready_for_lookups().await?;
        for part in self.split_into_packs(blocks.to_vec()) {
            let NamedPack { name, sealed } = self.seal(self.limits.form, part).await?;
            self.upload(&as_second(&name), &sealed).await?;
        }
        Ok(())
    }

    async fn read_copies(&self, cid: &Cid) -> Result<Copies> {
        let inspection = self.inspect(cid).await?;
        Ok(Copies {
            needs_repair: self.needs_repair(cid, &inspection),
            intact: inspection.intact_data,
        })
    }

    async fn repair_copies(&self, block: &Block) -> Result<()> {
        let inspection = self.inspect(&block.cid).await?;
        let blocks = std::slice::from_ref(block);
        if !inspection.has_intact_second && self.can_store_twice(&block.cid) {
            self.put_second_copies(blocks).await?;
        }

        if inspection.has_damaged_unpacked {
            match self.inner.delete(&block.cid).await {
                // The upload then overwrites it.
                Err(error) if error.kind == ErrorKind::Denied => {}
                deleted => deleted?,
            }
        }
        if !inspection.has_intact_first {
            if self.is_small(block) {
                self.commit(blocks.to_vec()).await?;
            } else {
                self.put_unpacked(blocks).await?;
            }
        }
        self.release_copies(&inspection.damaged_in_packs).await
    }

    async fn repair_marker(&self) -> Result<bool> {
        self.pack_store.repair_marker(FIRST_FORMAT).await
    }

    async fn packs_after(&self, after: &str, limit: usize) -> Result<Vec<String>> {
        self.ready().await?;
        Ok(self.index.live_packs_after(after, limit).into_iter().map(|(name, _)| name).collect())
    }

    async fn repair_structure(&self, pack: &str) -> Result<bool> {
        self.rewrite_if_damaged(pack).await
    }
}
