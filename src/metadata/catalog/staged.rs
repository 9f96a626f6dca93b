//! Records the staged data of files.
//!
//! The bytes are normally in a staging file. These rows say which of them are durable, so that
//! synced writes survive a crash. Each file has one [`StagedRecord`]. It is followed by one row for
//! each leaf with staged data, which says which of the leaf's pages are valid.
//!
//! Some leaf numbers, beyond the size of any file, are reserved for other values, such as the id of
//! the staging file or the bytes of a small file. This module treats all leaf values as opaque.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairnfs_base::types::Ino;
use cairnfs_base::types::macros::component;

use crate::database::{Database, Tx};
use crate::engine::scan::Scan;
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::records::{StagedRecord, damaged, decode, encode};

/// Returns the key of a file's [`StagedRecord`], which is also the prefix of its leaves' keys.
fn header_key(ino: Ino) -> Vec<u8> {
    keys::number(keys::STAGED, ino.0)
}

fn leaf_key(ino: Ino, leaf: u64) -> Vec<u8> {
    keys::under(keys::STAGED, ino, &leaf.to_be_bytes())
}

/// Removes the staged record and its bitmaps.
pub(crate) fn remove_staged(tx: &mut Tx<'_>, ino: Ino) -> Result<()> {
    let header = header_key(ino);
    // Most files have no staged record, and a point lookup is cheaper than a scan.
    if tx.inner.get(&header)?.is_some() {
        for (key, _) in tx.below(&header)? {
            tx.inner.delete(&key);
        }
    }
    Ok(())
}

component! {
    /// The rows of data that is synced but not committed.
    pub struct StagedRows(db: &Arc<Database>) {
        db: Arc<Database> = Arc::clone(db),
    }
}

impl StagedRows {
    /// Records the staged bytes that are durable in the staging file. Replaces the previous record,
    /// writing only the bitmaps that changed.
    pub fn put_staged(&self, ino: Ino, staged: &StagedRecord) -> Result<()> {
        self.db.run(|tx| {
            tx.inode(ino)?; // Fails if the file no longer exists.
            let header = header_key(ino);
            let mut old: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
            // Most files have no staged record, and a point lookup is cheaper than a scan.
            if tx.inner.get(&header)?.is_some() {
                old.extend(tx.below(&header)?);
                old.remove(&header);
            }

            tx.inner.put(&header, &encode(staged));
            for (leaf, pages) in &staged.pages {
                let key = leaf_key(ino, *leaf);
                if old.remove(&key).as_ref() != Some(pages) {
                    tx.inner.put(&key, pages);
                }
            }

            // The leaves that are left in `old` are no longer staged.
            old.keys().for_each(|key| tx.inner.delete(key));
            Ok(())
        })
    }

    /// Like [`Self::put_staged`], but updates only the leaves in `staged.pages`; an empty
    /// entry deletes its leaf. The cost is proportional to the change, not to the file size.
    pub fn put_staged_pages(&self, ino: Ino, staged: &StagedRecord) -> Result<()> {
        self.db.run(|tx| {
            tx.inode(ino)?; // Fails if the file no longer exists.
            let header = header_key(ino);
            if tx.inner.get(&header)?.is_none() {
                return Err(damaged(&header, "the record is missing"));
            }

            tx.inner.put(&header, &encode(staged));
            for (leaf, pages) in &staged.pages {
                let key = leaf_key(ino, *leaf);
                if pages.is_empty() {
                    tx.inner.delete(&key);
                } else {
                    tx.inner.put(&key, pages);
                }
            }

            Ok(())
        })
    }

    /// Deletes a staged record after its bytes were committed or discarded.
    pub fn delete_staged(&self, ino: Ino) -> Result<()> {
        self.db.run(|tx| remove_staged(tx, ino))
    }

    /// Returns the value that the inode's staged record stores for `leaf`. The value is empty if
    /// the leaf has no row, and `None` if there is no staged record.
    pub fn staged_page(&self, ino: Ino, leaf: u64) -> Result<Option<Vec<u8>>> {
        let snapshot = self.db.snapshot()?;
        if snapshot.get(&header_key(ino))?.is_none() {
            return Ok(None);
        }
        Ok(Some(snapshot.get(&leaf_key(ino, leaf))?.unwrap_or_default()))
    }

    /// Returns the value that each staged record stores for `leaf`, paired with `leaf`. This is
    /// meant for reserved leaf numbers, for example to find all staging files that are in use.
    pub fn staged_at(&self, leaf: u64) -> Result<Vec<(u64, Vec<u8>)>> {
        let mut found = Vec::new();
        self.db.snapshot()?.each(&[keys::STAGED], |key, value| {
            if keys::second_number_in(key) == Some(leaf) {
                found.push((leaf, value.to_vec()));
            }
        })?;
        Ok(found)
    }

    /// Returns all staged records with their bitmaps.
    pub fn staged(&self) -> Result<Vec<(Ino, StagedRecord)>> {
        let mut records: Vec<(Ino, StagedRecord)> = Vec::new();
        self.db.snapshot()?.try_each::<MetadataError>(&[keys::STAGED], |key, value| {
            let Some(ino) = keys::number_in(key).map(Ino) else { return Ok(()) };
            // A record's key has no leaf number, and sorts directly before the keys of its leaves.
            let leaf = keys::second_number_in(key);
            match (leaf, records.last_mut()) {
                (Some(leaf), Some((last, record))) if *last == ino => {
                    record.pages.push((leaf, value.to_vec()));
                }
                // Ignore a bitmap that has no record.
                (Some(_), _) => {}
                (None, _) => records.push((ino, decode(key, value)?)),
            }

            Ok(())
        })?;
        Ok(records)
    }
}
