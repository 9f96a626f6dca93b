//! Selects and collects the rows that are written to new index objects.
//!
//! The local index keeps recent rows in memory and older ones in runs. It records which index
//! object (see `stored`) describes each pack, so that only the other packs need to be exported.

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::Arc;

use super::object::{KeyedRow, PackRows};
use super::runs::{Entry, Key, Run};
use super::table::IndexedPack;
use super::{Index, State};

/// The memory that a pack's name and bookkeeping take, measured in rows.
const PACK_OVERHEAD_ROWS: u64 = 4;

/// A number of packs, and the total number of their rows.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PackCount {
    pub packs: u64,
    pub rows: u64,
}

/// For the ID of each index object, the count of the packs in it that are not retired. An object
/// whose packs are all retired has an empty count.
pub(super) type Membership = HashMap<u64, PackCount>;

/// The packs to export, with the parts of the index that hold their rows.
pub(super) struct Export {
    packs: Vec<IndexedPack>,
    /// Rows that have not been written to a run yet.
    memtable: Vec<Entry>,
    runs: Vec<Arc<Run>>,
}

impl State {
    /// Returns whether a pack belongs in an index object. A retired pack, which awaits deletion,
    /// does not. Nor does a pack with rows that the index has skipped, because only the pack's own
    /// table of contents lists all of its blocks.
    fn is_exportable(&self, pack: &IndexedPack) -> bool {
        pack.skipped == 0 && !self.retired.contains(&*pack.name)
    }
}

impl Index {
    /// Counts the exportable packs of each index object. Packs that are in none count under ID 0.
    pub(super) fn membership(&self) -> Membership {
        let state = self.state.read();
        let mut membership = Membership::new();
        for pack in state.packs.iter() {
            let count = membership.entry(pack.stored_in).or_default();
            if state.is_exportable(pack) {
                count.packs += 1;
                count.rows += u64::from(pack.rows);
            }
        }
        membership
    }

    /// Records that the index object `object` describes `packs`. A pack whose length differs from
    /// the indexed one is ignored.
    pub(super) fn set_stored(&self, object: u64, packs: &[PackRows]) {
        let mut state = self.state.write();
        for stored in packs {
            state.packs.set_stored(&stored.name, stored.bytes, object);
        }
    }

    /// Selects the oldest packs that none of `retained_objects` describes, up to about `max_rows`
    /// rows.
    pub(super) fn export(&self, retained_objects: &HashSet<u64>, max_rows: u64) -> Export {
        let state = self.state.read();
        let mut packs = Vec::new();
        let mut selected_rows = 0;
        for pack in state.packs.iter() {
            if !state.is_exportable(pack) || retained_objects.contains(&pack.stored_in) {
                continue;
            }
            if selected_rows >= max_rows {
                break;
            }
            selected_rows += u64::from(pack.rows) + PACK_OVERHEAD_ROWS;
            packs.push(pack.clone());
        }

        // Rows and runs that refer only to packs with lower numbers are not needed.
        let oldest = packs.iter().map(|pack| pack.number).min().unwrap_or(u32::MAX);
        Export {
            memtable: state.memtable.iter().filter(|row| row.pack >= oldest).copied().collect(),
            runs: state.runs.iter().filter(|run| run.newest_pack >= oldest).cloned().collect(),
            packs,
        }
    }
}

impl Export {
    /// Reads the rows of the selected packs. This scans whole runs, which is why it works on a
    /// snapshot and holds no lock of the index.
    pub fn read(self) -> io::Result<Vec<PackRows>> {
        let mut entries: HashMap<u32, Vec<Entry>> =
            self.packs.iter().map(|pack| (pack.number, Vec::new())).collect();
        let on_disk = self.runs.iter().flat_map(|run| run.rows_from(Key::FIRST));
        for entry in self.memtable.iter().copied().map(Ok).chain(on_disk) {
            let entry = entry?;
            if let Some(rows) = entries.get_mut(&entry.pack) {
                rows.push(entry);
            }
        }

        let rows_of = |pack: &IndexedPack| {
            let mut entries = entries.remove(&pack.number).unwrap_or_default();
            if entries.len() != pack.rows as usize {
                return Err(io::Error::other(format!("it lacks blocks of {}", pack.name)));
            }
            entries.sort_unstable_by_key(|entry| entry.position);
            let row = |&Entry { key, offset, len, .. }: &Entry| KeyedRow { key, offset, len };
            let rows = entries.iter().map(row).collect();
            Ok(PackRows { name: pack.name.to_string(), bytes: pack.bytes, rows })
        };
        self.packs.iter().map(rows_of).collect()
    }
}
