//! Counts the bytes of the dead blocks in each pack.
//!
//! Compaction uses these counts to choose the packs that are worth rewriting. The lengths come from
//! the index's rows, which are in memory (`memtable`) or in sorted files (`runs`).

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use super::runs::{Entry, Key, Run};
use super::{Bitmap, Index};

/// The total size of a pack's blocks and the size of its dead ones, before any compression.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::layout::pack) struct PackBytes {
    pub total: u64,
    pub dead: u64,
}

struct PartlyDeadPack {
    name: Arc<str>,
    dead: Bitmap,
    bytes: PackBytes,
}

/// The packs that have dead blocks, with the parts of the index that hold their rows.
pub(in crate::layout::pack) struct DeadBlocks {
    packs: HashMap<u32, PartlyDeadPack>,
    memtable: Vec<Entry>,
    runs: Vec<Arc<Run>>,
}

impl Index {
    /// Takes a snapshot from which the dead bytes can be counted without a lock.
    pub(in crate::layout::pack) fn dead_blocks(&self) -> DeadBlocks {
        let state = self.state.read();
        let mut packs = HashMap::new();
        for (name, dead) in &state.dead {
            let Some(pack) = state.packs.get(name) else { continue };
            let bytes = PackBytes { total: pack.blocks, dead: 0 };
            let partly_dead =
                PartlyDeadPack { name: Arc::clone(&pack.name), dead: dead.clone(), bytes };
            packs.insert(pack.number, partly_dead);
        }

        // Rows and runs that refer only to packs with lower numbers are not needed.
        let oldest = packs.keys().min().copied().unwrap_or(u32::MAX);
        DeadBlocks {
            memtable: state.memtable.iter().filter(|row| row.pack >= oldest).copied().collect(),
            runs: state.runs.iter().filter(|run| run.newest_pack >= oldest).cloned().collect(),
            packs,
        }
    }
}

impl DeadBlocks {
    /// Returns the sizes for each pack that has dead blocks. This scans whole runs, which is why it
    /// works on a snapshot and holds no lock of the index.
    pub fn count(mut self) -> io::Result<HashMap<Arc<str>, PackBytes>> {
        let on_disk = self.runs.iter().flat_map(|run| run.rows_from(Key::FIRST));
        for entry in self.memtable.iter().copied().map(Ok).chain(on_disk) {
            let entry = entry?;
            if let Some(pack) = self.packs.get_mut(&entry.pack)
                && pack.dead.contains(entry.position)
            {
                pack.bytes.dead += u64::from(entry.len);
            }
        }

        Ok(self.packs.into_values().map(|pack| (pack.name, pack.bytes)).collect())
    }
}
