//! Finds the contents that only history needs: snapshots and restore points, but no present file.
//!
//! A content is such if all its references come from versions and from the files of snapshots. So
//! the search reads those, and not the present tree.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ops::ControlFlow;
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Cid, Ino};

use super::sweep::Versions;
use crate::database::Database;
use crate::engine::scan::Scan;
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::records::{ContentRecord, InodeRecord, decode};

/// The number of contents that one search holds in memory.
const MAX_CONTENTS: usize = 100_000;

/// A snapshot or a pinned restore point, which keeps contents until it is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ContentKeeper {
    /// The snapshot in whose tree the volume's root has this number.
    Snapshot(Ino),
    /// The restore point with this number.
    Point(u64),
}

/// A content that only history needs.
pub struct HistoryContent {
    pub root: Cid,
    pub record: ContentRecord,
    /// Sorted. Empty if only automatic restore points have it.
    pub keepers: Vec<ContentKeeper>,
    /// The references that the search has found.
    history_refs: u64,
}

/// The result of a search.
pub struct HistoryContents {
    pub contents: Vec<HistoryContent>,
    /// False if the search has reached a limit, so that there may be others.
    pub is_complete: bool,
}

/// Ends a scan early.
enum Stop {
    RowLimit,
    Failed(MetadataError),
}

impl From<MetadataError> for Stop {
    fn from(error: MetadataError) -> Self {
        Self::Failed(error)
    }
}

/// The state of one search.
struct Search<'s> {
    db: &'s Database,
    is_wanted: &'s dyn Fn(&ContentRecord) -> bool,
    remaining_rows: u64,
    found: HashMap<Cid, HistoryContent>,
    is_complete: bool,
}

impl Search<'_> {
    /// Notes that an earlier state of the file `ino` has the content `root`.
    fn add(
        &mut self,
        ino: Ino,
        root: Cid,
        has_reference: bool,
        keepers: impl Iterator<Item = ContentKeeper>,
    ) -> Result<(), Stop> {
        self.remaining_rows = self.remaining_rows.checked_sub(1).ok_or(Stop::RowLimit)?;
        let is_full = self.found.len() == MAX_CONTENTS;
        let content = match self.found.entry(root) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(vacant) => {
                // Most files of a snapshot are unchanged, and need no entry.
                let present = self.db.row::<InodeRecord>(&keys::inode(ino))?;
                if present.is_some_and(|inode| inode.content == Some(root)) {
                    return Ok(());
                }

                let record = self.db.row::<ContentRecord>(&keys::of_cid(keys::CONTENT, &root))?;
                let Some(record) = record.filter(self.is_wanted) else { return Ok(()) };
                if is_full {
                    self.is_complete = false;
                    return Ok(());
                }
                vacant.insert(HistoryContent { root, record, keepers: Vec::new(), history_refs: 0 })
            }
        };

        content.history_refs += u64::from(has_reference);
        content.keepers.extend(keepers);
        content.keepers.sort_unstable();
        content.keepers.dedup();
        Ok(())
    }

    fn add_versions(&mut self, versions: &Versions) -> Result<(), Stop> {
        versions.each_seen_version(&mut |version| {
            let pinned = version.seen_by.iter().filter(|point| point.is_pinned());
            let keepers = pinned.map(|point| ContentKeeper::Point(point.number));
            self.add(version.ino, version.root, version.has_reference, keepers)
        })
    }

    fn add_snapshots(&mut self) -> Result<(), Stop> {
        let rows = self.db.snapshot()?;
        rows.try_scan(&keys::inode(Ino::SNAPSHOTS), &[keys::INODE + 1], |row, value| {
            let ino = Ino(keys::number_in(row).unwrap_or_default());
            if let Some(root) = decode::<InodeRecord>(row, value)?.content {
                let keeper = std::iter::once(ContentKeeper::Snapshot(Ino::ROOT.in_tree_of(ino)));
                let has_reference = true;
                self.add(ino.in_tree_of(Ino::ROOT), root, has_reference, keeper)?;
            }
            Ok(ControlFlow::Continue(()))
        })
    }
}

component! {
    /// Searches for the contents that only history needs.
    pub struct HistoryOnly(db: &Arc<Database>, versions: &Arc<Versions>) {
        db: Arc<Database> = Arc::clone(db),
        versions: Arc<Versions> = Arc::clone(versions),
    }
}

impl HistoryOnly {
    /// Returns those contents whose record `is_wanted`, after reading at most `max_rows` files.
    pub fn search(
        &self,
        max_rows: u64,
        is_wanted: &dyn Fn(&ContentRecord) -> bool,
    ) -> Result<HistoryContents> {
        let mut search = Search {
            db: &self.db,
            is_wanted,
            remaining_rows: max_rows,
            found: HashMap::new(),
            is_complete: true,
        };
        match search.add_versions(&self.versions).and_then(|()| search.add_snapshots()) {
            Ok(()) => {}
            Err(Stop::RowLimit) => search.is_complete = false,
            Err(Stop::Failed(error)) => return Err(error),
        }

        let found = search.found.into_values();
        let contents = found.filter(|content| content.history_refs == content.record.refs);
        Ok(HistoryContents { contents: contents.collect(), is_complete: search.is_complete })
    }
}
