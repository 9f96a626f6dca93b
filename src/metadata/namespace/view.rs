//! A read-only view of the tree at one moment, for walks that must be consistent.
//!
//! A [`TreeView`] wraps one reader of rows: a snapshot of the engine, or the rows as of a restore
//! point. It lists directories in name order, so that two views can be walked side by side.
//!
//! Listings leave out the hidden names of imports and uploads that are in progress. No snapshot,
//! backup or restore therefore has a partial file.

use std::ops::ControlFlow;

use cairnfs_base::types::{Cid, Ino, Name};

use super::limits::MAX_DEPTH;
use super::quota::records::XATTR as QUOTA_XATTR;
use super::xattrs;
use crate::engine::scan::{Scan, continue_if};
use crate::engine::traits::Reader;
use crate::error::Result;
use crate::keys;
use crate::records::{ContentRecord, DentryRecord, InodeRecord, Stored, damaged, decode};

/// Maximum number of entries returned per call.
const PAGE: usize = 512;

/// The tree as it was when the view was created, or at a restore point. The engine retains old rows
/// while it exists.
pub struct TreeView<'n> {
    pub(crate) rows: Box<dyn Reader + 'n>,
}

impl<'n> TreeView<'n> {
    pub fn new(rows: impl Reader + 'n) -> Self {
        Self { rows: Box::new(rows) }
    }

    /// Resolves a path below `top` without following symbolic links.
    pub fn resolve(&self, top: Ino, names: &[Name]) -> Result<Option<Ino>> {
        let mut current = top;
        for name in names {
            let key = keys::under(keys::DENTRY, current, name.as_bytes());
            let Some(value) = self.rows.get(&key)? else { return Ok(None) };
            current = decode::<DentryRecord>(&key, &value)?.ino;
        }
        Ok(Some(current))
    }

    /// Visits the entries of a directory in name order, until `visit` breaks.
    pub fn each_entry(
        &self,
        directory: Ino,
        visit: &mut dyn FnMut(&Name, Ino) -> ControlFlow<()>,
    ) -> Result<()> {
        let mut after = None;
        loop {
            let mut page = self.entries_after(directory, after.as_ref())?;
            for (name, ino) in &page {
                if visit(name, *ino).is_break() {
                    return Ok(());
                }
            }
            if page.len() < PAGE {
                return Ok(());
            }
            after = page.pop().map(|(name, _)| name);
        }
    }

    /// Returns the names that lead from the root to an inode, or `None` if it has no name. Scans
    /// every ancestor directory.
    pub fn path_of(&self, ino: Ino) -> Result<Option<Vec<Name>>> {
        self.path_below(Ino::ROOT, ino)
    }

    /// Like [`TreeView::path_of`], from the directory `top`, which may be part of a snapshot.
    pub fn path_below(&self, top: Ino, mut ino: Ino) -> Result<Option<Vec<Name>>> {
        let mut names = Vec::new();
        while ino != top && ino != Ino::ROOT && names.len() < MAX_DEPTH {
            let parent = self.inode(ino)?.parent;
            let Some(name) = self.find_name(parent, ino)? else { return Ok(None) };
            names.push(name);
            ino = parent;
        }

        names.reverse();
        Ok((ino == top).then_some(names))
    }

    /// Scans `directory` for the first name that refers to `ino`.
    fn find_name(&self, directory: Ino, ino: Ino) -> Result<Option<Name>> {
        let mut matching_name = None;
        self.each_entry(directory, &mut |name, child| {
            if child != ino {
                return ControlFlow::Continue(());
            }
            matching_name = Some(name.clone());
            ControlFlow::Break(())
        })?;
        Ok(matching_name)
    }

    /// Reads and decodes a row that must exist.
    fn row<T: Stored>(&self, key: &[u8]) -> Result<T> {
        let value = self.rows.get(key)?.ok_or_else(|| damaged(key, "the row is missing"))?;
        decode(key, &value)
    }

    /// Returns an inode's record. A missing row is reported as damage, not as `NotFound`.
    pub fn inode(&self, ino: Ino) -> Result<InodeRecord> {
        self.row(&keys::inode(ino))
    }

    /// Like [`TreeView::inode`], for an inode that need not exist.
    pub fn find_inode(&self, ino: Ino) -> Result<Option<InodeRecord>> {
        let key = keys::inode(ino);
        self.rows.get(&key)?.map(|value| decode(&key, &value)).transpose()
    }

    /// Returns whether `directory` is `top` or lies below it.
    pub fn is_at_or_below(&self, mut directory: Ino, top: Ino) -> Result<bool> {
        for _ in 0..MAX_DEPTH {
            if top == Ino::ROOT || directory == top {
                return Ok(true);
            }
            if directory == Ino::ROOT {
                return Ok(false);
            }
            directory = self.inode(directory)?.parent;
        }

        // The tree is too deep to decide. Including a file by mistake does no harm.
        Ok(true)
    }

    /// Returns a content's record. A missing row is reported as damage.
    pub fn content(&self, root: &Cid) -> Result<ContentRecord> {
        self.row(&keys::of_cid(keys::CONTENT, root))
    }

    /// Like [`TreeView::content`], for a content that need not exist.
    pub fn find_content(&self, root: &Cid) -> Result<Option<ContentRecord>> {
        let key = keys::of_cid(keys::CONTENT, root);
        self.rows.get(&key)?.map(|value| decode(&key, &value)).transpose()
    }

    /// Visits the content records in the order of their roots, which it passes as binary CIDs.
    pub fn each_content(
        &self,
        visit: &mut dyn FnMut(&[u8], &ContentRecord) -> ControlFlow<()>,
    ) -> Result<()> {
        let prefix = [keys::CONTENT];
        self.rows.try_scan(&prefix, &keys::end_of(&prefix), |key, value| {
            Ok(visit(&key[prefix.len()..], &decode(key, value)?))
        })
    }

    /// Returns the names and values of the extended attributes that users can see.
    pub fn xattrs(&self, ino: Ino) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        xattrs::visible_xattrs(self.rows.as_ref(), ino)
    }

    /// Returns a directory's own quota, as the text of its `QuotaLimits`.
    pub fn quota(&self, ino: Ino) -> Result<Option<String>> {
        let value = self.rows.get(&keys::under(keys::XATTR, ino, QUOTA_XATTR))?;
        Ok(value.map(|text| String::from_utf8_lossy(&text).into_owned()))
    }

    /// Returns the next entries of a directory in the order of their names, and none at the end.
    pub fn entries_after(&self, directory: Ino, after: Option<&Name>) -> Result<Vec<(Name, Ino)>> {
        let page = self.dentries_after(directory, after)?;
        Ok(page.into_iter().map(|(name, dentry)| (name, dentry.ino)).collect())
    }

    /// Like [`TreeView::entries_after`], but returns each entry's whole record.
    pub fn dentries_after(
        &self,
        directory: Ino,
        after: Option<&Name>,
    ) -> Result<Vec<(Name, DentryRecord)>> {
        let prefix = keys::number(keys::DENTRY, directory.0);
        let last_name = after.map(Name::as_bytes).unwrap_or_default();
        // The trailing zero byte gives the smallest key after that of the name `after`.
        let start = [prefix.as_slice(), last_name, &[0]].concat();
        let mut entries = Vec::new();
        self.rows.try_scan(&start, &keys::end_of(&prefix), |key, value| -> Result<_> {
            let name = name_in(key)?;
            if !name.is_hidden() {
                entries.push((name, decode(key, value)?));
            }
            Ok(continue_if(entries.len() < PAGE))
        })?;
        Ok(entries)
    }

    /// Returns the hidden names outside snapshots, each with its directory. Reads all names.
    pub fn hidden_names(&self) -> Result<Vec<(Ino, Name)>> {
        let end = keys::number(keys::DENTRY, Ino::SNAPSHOTS.0);
        let mut found = Vec::new();
        self.rows.try_scan(&[keys::DENTRY], &end, |key, _| -> Result<_> {
            let name = name_in(key)?;
            if let Some(directory) = keys::number_in(key).filter(|_| name.is_hidden()) {
                found.push((Ino(directory), name));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }
}

/// Returns the name in the key of a directory entry.
fn name_in(key: &[u8]) -> Result<Name> {
    Name::new(keys::rest_of(key).unwrap_or_default()).map_err(|e| damaged(key, e.to_string()))
}
