//! Loads the rows of a checkpoint into the engine.
//!
//! A recovery starts with an empty engine (the key-value store of the metadata). A checkpoint has
//! only the primary rows, so the derived ones, such as the order of directories and the counters,
//! are rebuilt here.

use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Cid, FileKind, Ino};

use super::change::Change;
use crate::catalog::backends::count_content;
use crate::catalog::pins::{IndexedRows, index_pin};
use crate::catalog::references::{ContentChange, update_content};
use crate::database::{Database, Tx};
use crate::engine::row_buffer::scan_in_batches;
use crate::engine::scan::Scan;
use crate::error::Result;
use crate::format::raise_loaded_format;
use crate::journal::chains::Chains;
use crate::keys;
use crate::namespace::quota::manage::QuotaManager;
use crate::namespace::quota::records::orphan_row;
use crate::records::{DentryRecord, InodeRecord, OrderRecord, damaged, decode, encode};
use crate::restore_points::manage::RestorePoints;

/// Directory entries processed per transaction when counting links.
const ENTRIES_PER_PAGE: usize = 1024;
/// Inode numbers skipped after a recovery, so that none is reused. Inodes that were deleted, or
/// created after the checkpoint, leave no row.
const RECOVERY_INO_GAP: u64 = 1 << 32;

component! {
    /// Loads checkpoints and journal records.
    pub struct Loader(
        db: &Arc<Database>,
        chains: &Arc<Chains>,
        quota: &Arc<QuotaManager>,
        points: &Arc<RestorePoints>,
    ) {
        db: Arc<Database> = Arc::clone(db),
        chains: Arc<Chains> = Arc::clone(chains),
        quota: Arc<QuotaManager> = Arc::clone(quota),
        points: Arc<RestorePoints> = Arc::clone(points),
    }
}

impl Loader {
    /// Loads a recovered checkpoint into an empty tree and rebuilds the derived rows (directory
    /// order, parents, orphans, counters, next inode number).
    ///
    /// `rows` must yield each row once, in its latest state. Rows are not marked dirty, because the
    /// checkpoint already contains them. Returns the number of rows.
    pub fn load_rows(&self, rows: &mut dyn Iterator<Item = Result<Change>>) -> Result<u64> {
        let mut highest_ino = Ino::ROOT.0;
        let mut has_hard_links = false;
        // The rows can be read only once, so these are noted while the loader consumes them.
        let count = self.load_in_bulk(&mut rows.inspect(|change| {
            if let Ok(Change::Inode(ino, inode)) = change {
                has_hard_links |=
                    inode.iter().any(|row| row.kind != FileKind::Directory && row.nlink > 1);
                // A frozen inode belongs to a snapshot, and its number is from a reserved range.
                if !ino.is_frozen() {
                    highest_ino = highest_ino.max(ino.0);
                }
            }
        }))?;

        self.points.load()?;
        self.db.load_ignore_rules()?;
        self.chains.open_journal()?;
        self.skip_used_inode_numbers(highest_ino)?;

        if has_hard_links {
            self.count_links()?;
        }
        self.quota.recount_quotas()?;
        Ok(count)
    }

    /// Makes new inode numbers start well above all that the volume may have used. Also raises the
    /// metadata format to what the rows need.
    fn skip_used_inode_numbers(&self, highest_loaded: u64) -> Result<()> {
        // A restore point may have versions of inodes that no longer have a row.
        let points = self.db.restore_points();
        let highest_ino =
            highest_loaded.max(points.newest().map_or(0, |point| point.first_new_ino));
        let next_ino = highest_ino.saturating_add(RECOVERY_INO_GAP);

        self.db.run(|tx| {
            raise_loaded_format(tx)?;
            tx.inner.put(keys::NEXT_INO, &encode(&next_ino));
            Ok(())
        })?;
        self.db.restart_numbers(next_ino);
        Ok(())
    }

    /// Performs the bulk-insert step of [`Self::load_rows`]. Content records need no other
    /// step, so a separate thread can load them.
    pub fn load_in_bulk(&self, rows: &mut dyn Iterator<Item = Result<Change>>) -> Result<u64> {
        let mut count = 0;
        self.db.run_bulk(|tx| {
            for row in &mut *rows {
                load_row(tx, &row?)?;
                // The checkpoint already has the row, so it needs no dirty mark.
                tx.marked.clear();
                count += 1;
            }
            Ok(())
        })?;
        Ok(count)
    }

    /// Applies `change` to every content record of a freshly loaded tree that is not in use yet,
    /// and returns the number of records.
    ///
    /// Uses a single commit that blocks all others, and marks no rows dirty. Intended for state
    /// that every recovery recomputes.
    pub fn update_loaded_contents(&self, change: &mut ContentChange<'_>) -> Result<u64> {
        let mut commit_state = self.db.lock();
        let mut count = 0;
        self.db.run_locked(&mut commit_state, self.db.begin_bulk()?, |tx| {
            let has_queued = tx.first_key_with_prefix(&[keys::QUEUE])?.is_some();
            scan_in_batches(self.db.engine().as_ref(), &[keys::CONTENT], &mut |key, value| {
                let root = Cid::try_from(keys::without_table(key))
                    .map_err(|e| damaged(key, e.to_string()))?;
                let row =
                    if has_queued { tx.get(&keys::of_cid(keys::QUEUE, &root))? } else { None };
                update_content(tx, &root, &decode(key, value)?, row.as_ref(), change)?;
                tx.marked.clear();
                count += 1;
                Ok(())
            })
        })?;
        Ok(count)
    }

    /// Counts the names per parent of every inode with several links.
    pub(super) fn count_links(&self) -> Result<()> {
        let mut start = vec![keys::DENTRY];
        loop {
            let page = self.db.snapshot()?.page(&start, &[keys::DENTRY + 1], ENTRIES_PER_PAGE)?;
            self.db
                .run(|tx| page.iter().try_for_each(|(key, value)| count_link(tx, key, value)))?;

            let Some((last, _)) = page.last() else { return Ok(()) };
            start = keys::successor(last);
        }
    }
}

/// Counts a directory entry as a link in its parent, if its inode has several links.
fn count_link(tx: &mut Tx<'_>, key: &[u8], value: &[u8]) -> Result<()> {
    let dentry: DentryRecord = decode(key, value)?;
    let Some(parent) = keys::number_in(key) else { return Ok(()) };
    if dentry.kind == FileKind::Directory {
        return Ok(());
    }

    // A dangling entry must not abort the recovery; `check` reports it.
    let inode: Option<InodeRecord> = tx.get(&keys::inode(dentry.ino))?;
    if inode.is_some_and(|inode| inode.nlink > 1) {
        let count_key = keys::under(keys::PARENT, dentry.ino, &parent.to_be_bytes());
        let count = tx.get::<u32>(&count_key)?.unwrap_or(0);
        tx.inner.put(&count_key, &encode(&(count + 1)));
    }
    Ok(())
}

/// Writes one row of a checkpoint, and the rows that are derived from it.
fn load_row(tx: &mut Tx<'_>, change: &Change) -> Result<()> {
    match change {
        Change::Inode(ino, Some(inode)) => {
            // The root is the only inode that the empty tree already has.
            let before = if *ino == Ino::ROOT { Some(tx.inode(*ino)?) } else { None };
            if !ino.is_frozen() {
                tx.delta.inode(before.as_ref(), Some(inode));
            }
            if inode.nlink == 0 {
                tx.inner.put(&keys::number(keys::ORPHAN, ino.0), &orphan_row(&[]));
            }
            tx.put_inode(*ino, inode);
        }
        Change::Dentry(parent, name, Some(dentry)) => {
            let order = keys::under(keys::ORDER, *parent, &dentry.cookie.to_be_bytes());
            let row = OrderRecord { name: name.clone(), ino: dentry.ino, kind: dentry.kind };
            tx.inner.put(&order, &encode(&row));
            tx.put(keys::under(keys::DENTRY, *parent, name.as_bytes()), dentry);
        }
        Change::Xattr(ino, name, Some(value)) => {
            tx.inner.put(&keys::under(keys::XATTR, *ino, name), value);
        }
        Change::Content(root, Some(record)) => {
            count_content(tx, None, Some(record))?;
            index_pin(tx, root, IndexedRows::ABSENT, IndexedRows::unqueued(record));
            tx.put(keys::of_cid(keys::CONTENT, root), record);
        }
        // Deletions were applied when the deltas were merged into the base. Events are read
        // separately, by `load_events`.
        _ => {}
    }

    Ok(())
}
