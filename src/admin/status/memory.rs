//! Reports the current use of each part of the memory budget.
//!
//! A volume divides its budget into named parts, one for each cache or buffer.

use cairnfs_base::telemetry::resident_bytes;
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::operations::status::report::{Memory, MemoryPart};

/// Returns the bytes that `part` uses, if known.
fn used_bytes(volume: &Volume, part: &str) -> Option<u64> {
    // Some caches count entries, not bytes. Their use is estimated as the same fraction of their
    // budget as of their capacity.
    let prorate = |bytes: u64, capacity: u64, count: u64| bytes * count / capacity.max(1);
    let memory = &volume.memory;
    let (cached_rows, cached_directories) = volume.vfs.cached();
    let (block_cache_bytes, verified_entries) = volume.store.cached();
    match part {
        "dirty" => {
            let (_, in_memory) = volume.vfs.dirty_bytes();
            Some(in_memory)
        }
        // Three quarters of this part are for metadata rows, and one quarter for directories.
        "rows" => Some(
            prorate(memory.rows / 4 * 3, memory.cached_rows() as u64, cached_rows)
                + prorate(memory.rows / 4, memory.cached_directories() as u64, cached_directories),
        ),
        "requests" => Some(volume.vfs.held_bytes()),
        "node_cache" => Some(block_cache_bytes),
        "verified" => {
            Some(prorate(memory.verified, memory.verified_entries() as u64, verified_entries))
        }
        "engine_writes" => Some(volume.namespace.engine().write_buffer_bytes()),
        _ => None,
    }
}

/// The limit and the use of one part of the budget.
pub(crate) struct PartUse {
    pub name: &'static str,
    pub limit: u64,
    /// `None` if the part's use is not measured.
    pub used: Option<u64>,
}

pub(crate) fn parts(volume: &Volume) -> Vec<PartUse> {
    let limits = volume.memory.parts();
    limits
        .into_iter()
        .map(|(name, limit)| PartUse { name, limit, used: used_bytes(volume, name) })
        .collect()
}

/// Returns the memory section of `cairn status`.
pub(crate) fn report(volume: &Volume) -> Memory {
    let (resident_bytes, most_resident_bytes) = resident_bytes();
    let parts = parts(volume).into_iter().map(|part| MemoryPart {
        part: part.name.to_owned(),
        most_bytes: part.limit,
        used_bytes: part.used,
    });

    Memory {
        budget_bytes: volume.memory.budget,
        resident_bytes,
        most_resident_bytes,
        parts: parts.collect(),
    }
}
