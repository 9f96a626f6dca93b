//! Reads and updates the content records, which describe the data of files.
//!
//! A content's record counts the references to it and lists its replicas, and it has a queue row
//! while replication has work to do. [`Catalog`] runs the transactions, and `references` has the
//! steps within them.

use std::ops::ControlFlow;
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{BackendId, Cid, Ino, cid};

use super::backends::BackendRows;
use super::references::{
    ContentChange, ContentCommit, Reference, commit_content, put_content, put_unreferenced,
    release_content, take_content, update_content,
};
use crate::database::{Database, Tx};
use crate::engine::scan::Scan;
use crate::engine::traits::Reader;
use crate::error::Result;
use crate::keys;
use crate::namespace::inodes::InodeEditor;
use crate::namespace::origin::remove_origin;
use crate::records::{ContentRecord, QueueRecord, Stored, damaged, decode, encode};

/// Maximum number of rows per transaction in a bulk update.
const ROWS_PER_TRANSACTION: usize = 512;

component! {
    /// The content records, their indexes and the replication queue.
    pub struct Catalog(
        db: &Arc<Database>,
        inodes: &Arc<InodeEditor>,
        backends: &Arc<BackendRows>,
    ) {
        db: Arc<Database> = Arc::clone(db),
        inodes: Arc<InodeEditor> = Arc::clone(inodes),
        backends: Arc<BackendRows> = Arc::clone(backends),
    }
}

impl Catalog {
    /// Returns whether a content that had no references has been queued for replication since the
    /// last call, as by a snapshot or a restore. The replication scheduler is told about written
    /// files, but must poll this flag to learn of such contents.
    pub fn take_requeued(&self) -> bool {
        self.db.take_requeued()
    }

    /// Commits new content for files, several hundred per transaction.
    ///
    /// Returns one flag per commit. The flag is false if the inode's version has changed, the inode
    /// was deleted, or shared content has lost its last reference.
    pub fn commit_contents(&self, commits: &[ContentCommit]) -> Result<Vec<bool>> {
        let mut committed = Vec::with_capacity(commits.len());
        for page in commits.chunks(ROWS_PER_TRANSACTION) {
            let flags: Result<Vec<bool>, _> =
                self.db.run(|tx| page.iter().map(|commit| commit_content(tx, commit)).collect());
            committed.extend(flags?);
        }
        Ok(committed)
    }

    /// Records the content of `commits` without attaching it to their files.
    pub fn record_unreferenced(&self, commits: &[ContentCommit]) -> Result<()> {
        commits.chunks(ROWS_PER_TRANSACTION).try_for_each(|page| {
            self.db.run(|tx| page.iter().try_for_each(|commit| put_unreferenced(tx, commit)))
        })
    }

    /// Sets the content of an imported directory, which holds the directory's original blocks.
    /// Without `commit`, removes that content together with the directory's record of the import
    /// (its *origin*). The commit's size and time are not used.
    pub fn set_directory_blocks(&self, ino: Ino, commit: Option<&ContentCommit>) -> Result<()> {
        self.db.run(|tx| {
            let mut inode = tx.inode(ino)?;
            if let Some(root) = inode.content.take() {
                release_content(tx, &root, inode.ctime.seconds)?;
            }

            if let Some(commit @ ContentCommit { root: Some(root), .. }) = commit {
                take_content(tx, root, commit, Reference::New)?;
                inode.content = Some(*root);
            } else {
                remove_origin(tx, ino, &mut inode)?;
            }
            tx.put_inode(ino, &inode);
            Ok(())
        })
    }

    /// Marks an empty file as deliberately empty, so that a recovery does not fall back on its
    /// earlier content. Call this before acknowledging the file at a durability level above the
    /// local disk. It has no effect on a file with content.
    pub fn settle_empty(&self, ino: Ino) -> Result<()> {
        self.inodes.update_inode(ino, &mut |inode| {
            if inode.content.is_none() {
                // `former` is the content that a recovery falls back on.
                inode.former = Some(cid::of_nothing());
            }
            Ok(())
        })?;
        Ok(())
    }

    /// Returns the content record of `root`, if any.
    pub fn content(&self, root: &Cid) -> Result<Option<ContentRecord>> {
        self.db.row(&keys::of_cid(keys::CONTENT, root))
    }

    /// Returns the replication queue row of `root`, if any.
    pub fn queue_row(&self, root: &Cid) -> Result<Option<QueueRecord>> {
        self.db.row(&keys::of_cid(keys::QUEUE, root))
    }

    /// Returns up to `limit` content records after `after`, in CID byte order.
    pub fn contents_page(
        &self,
        after: Option<&Cid>,
        limit: usize,
    ) -> Result<Vec<(Cid, ContentRecord)>> {
        cid_page(self.db.snapshot()?.as_ref(), keys::CONTENT, after, limit)
    }

    /// Returns up to `limit` queue rows after `after`, in CID byte order.
    pub fn queue_page(&self, after: Option<&Cid>, limit: usize) -> Result<Vec<(Cid, QueueRecord)>> {
        cid_page(self.db.snapshot()?.as_ref(), keys::QUEUE, after, limit)
    }

    /// Updates the replicas, pin state, limits and queue rows of `roots`, many per transaction.
    ///
    /// Missing records are skipped, `refs` is never changed, and unreferenced content gets no queue
    /// row. After a conflict, `change` may run again for the same root with the current rows.
    pub fn update_contents(&self, roots: &[Cid], change: &mut ContentChange<'_>) -> Result<()> {
        for page in roots.chunks(ROWS_PER_TRANSACTION) {
            self.db.run(|tx| {
                for root in page {
                    let key = keys::of_cid(keys::CONTENT, root);
                    let Some(before) = tx.get::<ContentRecord>(&key)? else { continue };
                    let row: Option<QueueRecord> = tx.get(&keys::of_cid(keys::QUEUE, root))?;
                    update_content(tx, root, &before, row.as_ref(), change)?;
                }

                Ok(())
            })?;
        }

        Ok(())
    }

    /// Applies `change` to every content record, page by page, and returns the number of records.
    pub fn update_all_contents(&self, change: &mut ContentChange<'_>) -> Result<u64> {
        let mut after = None;
        let mut count = 0;
        loop {
            let page = self.contents_page(after.as_ref(), ROWS_PER_TRANSACTION)?;
            let Some((last, _)) = page.last() else { return Ok(count) };
            after = Some(*last);
            count += page.len() as u64;
            let roots: Vec<Cid> = page.into_iter().map(|(root, _)| root).collect();
            self.update_contents(&roots, change)?;
        }
    }

    /// Visits every content record in one snapshot, until `visit` breaks.
    pub fn each_content(
        &self,
        visit: &mut dyn FnMut(&Cid, &ContentRecord) -> ControlFlow<()>,
    ) -> Result<()> {
        self.db.snapshot()?.try_scan(&[keys::CONTENT], &[keys::CONTENT + 1], |key, value| {
            Ok(visit(&parse_cid_key(key)?, &decode(key, value)?))
        })
    }

    /// Drops the local replica of each of `roots` that is unreferenced when the transaction reads
    /// it.
    ///
    /// Deletes the record if no backend holds a replica, or if it has had no local replica since
    /// before `oldest_s`. Both times are in Unix seconds. Returns the number of deleted records.
    pub fn remove_unreferenced(&self, roots: &[Cid], now_s: i64, oldest_s: i64) -> Result<u64> {
        let mut removed = 0;
        for page in roots.chunks(ROWS_PER_TRANSACTION) {
            removed += self.db.run(|tx| {
                let mut count = 0;
                for root in page {
                    let is_deleted = remove_if_unreferenced(tx, root, now_s, oldest_s)?;
                    count += u64::from(is_deleted);
                }
                Ok(count)
            })?;
        }

        Ok(removed)
    }

    /// Records read times, in seconds, on records that are at least `min_lag_s` out of date. The
    /// rows are not marked dirty, because a read does not justify a checkpoint.
    pub fn set_contents_read(&self, times: &[(Cid, i64)], min_lag_s: i64) -> Result<()> {
        self.db.run(|tx| {
            for (root, read_s) in times {
                let key = keys::of_cid(keys::CONTENT, root);
                let Some(mut record) = tx.get::<ContentRecord>(&key)? else { continue };
                let is_outdated = read_s.saturating_sub(record.accessed_s) >= min_lag_s;
                if record.refs > 0 && is_outdated {
                    record.accessed_s = *read_s;
                    tx.inner.put(&key, &encode(&record));
                }
            }

            Ok(())
        })
    }

    /// Removes a backend's replicas from every content record, and returns the number of records.
    pub fn forget_backend(&self, backend: &BackendId) -> Result<u64> {
        self.update_all_contents(&mut |_, record, _| {
            record.copies.retain(|copy| copy.backend != *backend);
        })
    }

    /// Returns whether the blocks of `root` are stored anywhere. Unlike `DeltaRows::is_stored`, it
    /// does not count a version that must first be rebuilt from deltas.
    pub fn is_stored_in_blocks(&self, root: &Cid) -> Result<bool> {
        let Some(record) = self.content(root)? else { return Ok(false) };
        // An identity CID contains its data, and needs no block.
        let is_inline = root.hash().code() == cid::IDENTITY;
        if record.good_copies().next().is_some() || record.ignored_refs > 0 || is_inline {
            return Ok(true);
        }
        // A cache holds new files without a replica record.
        Ok(record.refs > 0 && record.copies.is_empty() && self.backends.is_cache_noted()?)
    }
}

/// Performs [`Catalog::remove_unreferenced`] for one root. Returns whether the record was deleted.
fn remove_if_unreferenced(tx: &mut Tx<'_>, root: &Cid, now_s: i64, oldest_s: i64) -> Result<bool> {
    let key = keys::of_cid(keys::CONTENT, root);
    let Some(record) = tx.get::<ContentRecord>(&key)? else { return Ok(false) };
    if record.refs > 0 || record.ignored_refs > 0 {
        return Ok(false);
    }

    let is_local = record.copies.iter().any(|copy| copy.backend.is_local());
    let is_expired = !is_local && record.accessed_s < oldest_s;
    let is_on_backend = record.is_elsewhere();
    if !is_on_backend || is_expired {
        tx.remove(key);
        return Ok(true);
    }

    if is_local {
        // Drop the local replica. The content can still be restored from a backend for a while.
        let mut after = record.clone();
        after.copies.retain(|copy| !copy.backend.is_local());
        // From here on, `accessed_s` is the time from which the record expires.
        after.accessed_s = now_s;
        put_content(tx, root, Some(&record), &after)?;
    }
    Ok(false)
}

/// Parses the CID in a key of a table that is keyed by CID.
fn parse_cid_key(key: &[u8]) -> Result<Cid> {
    Cid::try_from(keys::without_table(key)).map_err(|e| damaged(key, e.to_string()))
}

/// Returns up to `limit` rows after `after` from a table keyed by CID.
fn cid_page<T: Stored>(
    reader: &dyn Reader,
    table: u8,
    after: Option<&Cid>,
    limit: usize,
) -> Result<Vec<(Cid, T)>> {
    let start = match after {
        Some(cid) => keys::successor(&keys::of_cid(table, cid)),
        None => vec![table],
    };
    let mut rows = Vec::new();
    reader.scan(&start, &[table + 1], &mut |key, value| {
        if rows.len() == limit {
            return ControlFlow::Break(());
        }
        rows.push(parse_cid_key(key).and_then(|cid| Ok((cid, decode(key, value)?))));
        ControlFlow::Continue(())
    })?;
    rows.into_iter().collect()
}
