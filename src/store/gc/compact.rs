//! Compaction of underused segments: moves live blocks out of mostly dead packs, and punches
//! unindexed ranges out of flat segments.
//!
//! To *punch* a range is to deallocate it, which leaves a hole in the file. A range of a flat
//! segment becomes unindexed when the same block is sealed again in another segment.
//!
//! An emptied pack is removed by the next GC pass, once the new locations are durable.

use std::collections::{HashMap, HashSet};

use cairnfs_base::runtime::failpoint;
use cairnfs_base::types::{Block, Cid, SegmentId};

use super::sweep::{CollectReport, PAGE_ROWS, SegmentUsage, punch_pages};
use crate::error::{Result, StoreError};
use crate::index::Location;
use crate::layout;
use crate::layout::SegmentKind;
use crate::local::LocalStore;
use crate::segments::pack::IfPending;

/// Maximum index entries compacted per GC pass, to bound memory and time.
const MAX_ENTRIES_PER_PASS: u64 = 64 * 1024;
/// Maximum bytes moved per GC pass.
const MAX_MOVED_BYTES: u64 = 256 << 20;
/// Bytes moved between syncs.
const BATCH_BYTES: usize = 4 << 20;
/// Segments with less garbage than this are not compacted.
pub(super) const MIN_GARBAGE_BYTES: u64 = 1 << 20;

/// Compacts the segments in `files`, except the `busy` ones, which may still gain index entries.
///
/// Stops early if the disk is full; the next GC pass continues with the space that this one freed.
pub(super) fn compact(
    store: &LocalStore,
    files: &HashSet<SegmentId>,
    busy: &HashSet<SegmentId>,
    segment_usage: &HashMap<SegmentId, SegmentUsage>,
    is_live: &dyn Fn(&Cid) -> bool,
    report: &mut CollectReport,
) -> Result<()> {
    let chosen = choose_segments(store, files, busy, segment_usage)?;
    let locations = blocks_in(store, &chosen)?;
    // Readers hold the gate lock while they use a location. Taking it exclusively waits for those
    // that looked up a location before its index entry changed.
    drop(store.gate.write());

    let mut blocks_to_move = Vec::new();
    for blocks in locations.chunk_by(|(_, a), (_, b)| a.segment == b.segment) {
        let (_, Location { segment: id, .. }) = blocks[0];
        match layout::kind(id) {
            // Since it was chosen, the segment was handed to the kernel, which reads it directly
            // (FUSE passthrough) and would see the holes.
            SegmentKind::Flat if store.is_passed_through(id) => {}
            SegmentKind::Flat => report.bytes_freed += punch_gaps(store, id, blocks)?,
            SegmentKind::Pack => blocks_to_move.extend_from_slice(blocks),
        }
    }

    match relocate(store, &blocks_to_move, is_live) {
        Ok(bytes) => {
            report.bytes_moved += bytes;
            report.more |= bytes > 0;
        }
        Err(StoreError::NoSpace) => tracing::debug!("not enough free space to compact packs"),
        Err(error) => return Err(error),
    }

    Ok(())
}

/// Scans the index for the blocks in the `chosen` segments, and returns them in disk order.
fn blocks_in(store: &LocalStore, chosen: &HashSet<SegmentId>) -> Result<Vec<(Cid, Location)>> {
    let mut locations: Vec<(Cid, Location)> = Vec::new();
    if chosen.is_empty() {
        return Ok(locations);
    }

    let mut last_scanned = None;
    loop {
        let page = store.index.page(last_scanned.as_ref(), PAGE_ROWS)?;
        let Some((last, _)) = page.last() else { break };
        last_scanned = Some(*last);
        locations
            .extend(page.into_iter().filter(|(_, location)| chosen.contains(&location.segment)));
    }

    locations.sort_by_key(|(_, location)| (location.segment, location.offset));
    Ok(locations)
}

/// A segment that has enough garbage to be compacted.
struct Candidate {
    id: SegmentId,
    garbage_bytes: u64,
    usage: SegmentUsage,
}

/// Selects segments with enough garbage, preferring those with the most.
fn choose_segments(
    store: &LocalStore,
    files: &HashSet<SegmentId>,
    busy: &HashSet<SegmentId>,
    segment_usage: &HashMap<SegmentId, SegmentUsage>,
) -> Result<HashSet<SegmentId>> {
    let mut candidates = Vec::new();
    for id in files.difference(busy) {
        let Some(usage) = segment_usage.get(id) else { continue };
        let allocated = store.allocated_bytes(*id)?;
        let garbage = allocated.saturating_sub(usage.bytes);
        let is_worthwhile = match layout::kind(*id) {
            SegmentKind::Flat => garbage >= MIN_GARBAGE_BYTES && !store.is_passed_through(*id),
            // The cost is proportional to the live bytes, so more than half must be garbage.
            SegmentKind::Pack => garbage >= MIN_GARBAGE_BYTES && garbage > allocated / 2,
        };
        if is_worthwhile {
            candidates.push(Candidate { id: *id, garbage_bytes: garbage, usage: *usage });
        }
    }

    candidates.sort_by_key(|candidate| (std::cmp::Reverse(candidate.garbage_bytes), candidate.id));
    let mut entries = 0;
    let mut moved_bytes = 0;
    let mut chosen = HashSet::new();
    for Candidate { id, usage, .. } in candidates {
        // A flat segment is punched in place, so none of its data moves.
        let bytes = if layout::kind(id) == SegmentKind::Pack { usage.bytes } else { 0 };
        if entries + usage.blocks <= MAX_ENTRIES_PER_PASS && moved_bytes + bytes <= MAX_MOVED_BYTES
        {
            entries += usage.blocks;
            moved_bytes += bytes;
            chosen.insert(id);
        }
    }

    Ok(chosen)
}

/// Punches out the gaps between `locations` and returns the bytes freed. An old flat segment never
/// gains index entries, so the gaps stay unreferenced.
fn punch_gaps(store: &LocalStore, id: SegmentId, locations: &[(Cid, Location)]) -> Result<u64> {
    debug_assert!(
        locations.is_sorted_by_key(|(_, location)| location.offset),
        "unsorted locations would punch out live blocks"
    );

    let path = store.layout.file(id);
    let io = |error| StoreError::io(&path, error);
    let file = store.files.open_for_writing(id)?;
    let before = file.stat().map_err(io)?;

    let mut gap_start = 0;
    for (_, location) in locations {
        if location.offset > gap_start {
            punch_pages(file.as_ref(), gap_start, location.offset, before.len).map_err(io)?;
            failpoint::reach("store.compact.trimmed");
        }
        gap_start = gap_start.max(location.offset + u64::from(location.len));
    }

    if gap_start < before.len {
        punch_pages(file.as_ref(), gap_start, before.len, before.len).map_err(io)?;
    }

    let after = file.stat().map_err(io)?;
    Ok(before.allocated.saturating_sub(after.allocated))
}

/// Appends live blocks to the open pack and returns the bytes moved. Skips blocks that are corrupt,
/// or that died or moved in the meantime.
fn relocate(
    store: &LocalStore,
    locations: &[(Cid, Location)],
    is_live: &dyn Fn(&Cid) -> bool,
) -> Result<u64> {
    let mut moved_bytes = 0;
    let mut batch: Vec<Block> = Vec::new();
    let mut downloaded: Vec<Cid> = Vec::new();
    let mut batch_bytes = 0;
    for (index, (cid, location)) in locations.iter().enumerate() {
        if is_live(cid) && store.index.get(cid)? == Some(*location) {
            let gate = store.gate.read();
            // Verify the hash first. The copy gets a new checksum, which would hide existing
            // damage.
            match store.rehash(cid, *location) {
                Ok(data) => {
                    batch_bytes += data.len();
                    batch.push(Block { cid: *cid, data });
                    if store.is_download(cid, location) {
                        downloaded.push(*cid);
                    }
                }
                Err(error) => tracing::warn!(%error, "cannot read a block; compaction skips it"),
            }
            drop(gate);
        }

        let is_last = index + 1 == locations.len();
        if batch_bytes >= BATCH_BYTES || is_last {
            store_batch(store, &batch, &downloaded)?;
            downloaded.clear();
            moved_bytes += batch_bytes as u64;
            batch.clear();
            batch_bytes = 0;
        }
    }

    Ok(moved_bytes)
}

/// Durably appends `batch` to the open pack. The blocks in `downloaded` came from a backend, which
/// is recorded again for their new locations.
fn store_batch(store: &LocalStore, batch: &[Block], downloaded: &[Cid]) -> Result<()> {
    let ticket = {
        let recent = store.gate.read();
        let blocks: Vec<&Block> = batch.iter().collect();
        store.put(&recent, &blocks, IfPending::Rewrite)?
    };
    store.sync(ticket)?;
    failpoint::reach("store.compact.moved");

    downloaded.iter().try_for_each(|cid| store.record_download(cid))
}
