//! Crash recovery, run whenever a store is opened.
//!
//! The part of a pack up to its mark is durable and indexed. Anything after the mark may be torn,
//! and is cut off.

use std::collections::HashSet;
use std::sync::Arc;

use cairnfs_base::runtime::failpoint;
use cairnfs_base::types::SegmentId;

use super::disk::{Disk, DiskFile, OpenMode};
use super::error::StoreError;
use super::index::{BlockIndex, IndexMark};
use super::layout::{self, Layout, SegmentKind};
use super::segments::pack::{PREFIX_LEN, PackWriter};
use super::staging::tag::TAG_EXTENSION;

/// Creates the directories, truncates unindexed pack tails, and resumes the newest pack if it is
/// not full.
///
/// A pack without a mark was never indexed. It is deleted here only if it is empty, because losing
/// the index must not destroy the blocks. Otherwise garbage collection removes it.
pub(super) fn recover(
    disk: &dyn Disk,
    layout: &Layout,
    index: &dyn BlockIndex,
    packs: &PackWriter,
) -> Result<(), StoreError> {
    for dir in [layout.packs(), layout.segments(), layout.staging()] {
        disk.make_dir(&dir).map_err(|error| StoreError::io(&dir, error))?;
    }
    disk.sync_dir(layout.root()).map_err(|error| StoreError::io(layout.root(), error))?;

    let folder = layout.packs();
    let names = disk.list(&folder).map_err(|error| StoreError::io(&folder, error))?;
    let mut on_disk: HashSet<_> =
        names.iter().filter_map(|name| layout::parse_segment_name(name, "car")).collect();
    on_disk.retain(|id| layout::kind(*id) == SegmentKind::Pack);

    let mut marks = index.marks()?;
    marks.sort_by_key(|mark| mark.segment);
    // New segment ids must exceed all existing ones.
    for mark in &marks {
        layout::note_id(mark.segment);
    }
    for id in &on_disk {
        layout::note_id(*id);
    }

    let newest_pack =
        marks.iter().rev().find(|mark| on_disk.contains(&mark.segment)).map(|mark| mark.segment);
    // Each pack that has a mark is taken out of `on_disk`.
    for mark in marks.iter().filter(|mark| mark.len > 0) {
        if !on_disk.remove(&mark.segment) {
            tracing::error!(pack = %mark.segment, "a pack is missing; its blocks need a replica");
            continue;
        }

        let Some(file) = truncate_to_mark(disk, layout, mark)? else { continue };
        if newest_pack == Some(mark.segment) {
            packs.resume(mark.segment, file, mark.len);
        }
    }

    // The remaining packs have no mark.
    remove_empty_packs(disk, layout, on_disk)
}

/// Opens a pack and cuts off whatever follows its mark. Returns `None` if the pack is shorter than
/// its mark, and so has lost indexed blocks.
fn truncate_to_mark(
    disk: &dyn Disk,
    layout: &Layout,
    mark: &IndexMark,
) -> Result<Option<Arc<dyn DiskFile>>, StoreError> {
    let path = layout.file(mark.segment);
    let io = |error| StoreError::io(&path, error);
    let file = disk.open(&path, OpenMode::ReadWrite).map_err(io)?;
    let len = file.stat().map_err(io)?.len;
    if len > mark.len {
        tracing::info!(pack = %mark.segment, from = len, to = mark.len, "truncating pack tail");
        file.set_len(mark.len).map_err(io)?;
        failpoint::reach("store.recover.cut");
    } else if len < mark.len {
        tracing::error!(pack = %mark.segment, len, indexed = mark.len, "a pack is truncated");
        return Ok(None);
    }
    Ok(Some(file))
}

/// Removes those of the unindexed `packs` that hold no block, and warns about the others.
fn remove_empty_packs(
    disk: &dyn Disk,
    layout: &Layout,
    packs: HashSet<SegmentId>,
) -> Result<(), StoreError> {
    for id in packs {
        let path = layout.file(id);
        let io = |error| StoreError::io(&path, error);
        let len = disk.open(&path, OpenMode::Read).map_err(io)?.stat().map_err(io)?.len;
        // Every pack begins with a fixed header, so an empty one is no longer than that.
        if len <= PREFIX_LEN {
            disk.remove(&path).map_err(io)?;
        } else {
            tracing::warn!(
                pack = %id,
                "a local pack is not in the index, as is normal after a crash; garbage collection removes it"
            );
        }
    }

    Ok(())
}

/// Removes staging files that are not in `keep`, with their tags, and returns their number.
pub(super) fn discard_staging(
    disk: &dyn Disk,
    layout: &Layout,
    keep: &[SegmentId],
) -> Result<u64, StoreError> {
    let keep: HashSet<SegmentId> = keep.iter().copied().collect();
    let folder = layout.staging();
    let mut removed = 0;
    for name in disk.list(&folder).map_err(|error| StoreError::io(&folder, error))? {
        let tagged = name.strip_suffix(TAG_EXTENSION).and_then(|stem| stem.strip_suffix('.'));
        let is_tag = tagged.is_some();
        let Some((_, id)) = layout::parse_staging_name(tagged.unwrap_or(&name)) else { continue };
        if !keep.contains(&id) {
            let path = folder.join(name);
            disk.remove(&path).map_err(|error| StoreError::io(&path, error))?;
            failpoint::reach("store.recover.discarded");
            removed += u64::from(!is_tag);
        }
    }

    Ok(removed)
}
