//! Lists directories and resolves inodes to paths.

use std::ops::ControlFlow;

use super::entries::order_key;
use super::limits::MAX_DEPTH;
use crate::metadata::database::Namespace;
use crate::metadata::engine::traits::Reader;
use crate::metadata::error::MetadataError;
use crate::metadata::keys;
use crate::metadata::records::{DentryRecord, OrderRecord, damaged, decode};
use crate::types::{FileKind, Ino, Name};

/// One page of a directory in cookie order.
#[derive(Debug, Clone, Default)]
pub struct DirectoryPage {
    /// Entries whose cookies are greater than the requested one.
    pub entries: Vec<(Name, DentryRecord)>,
    /// Whether this is the last page.
    pub last: bool,
}

/// Like [`Namespace::read_directory`], but reads from the given snapshot.
pub(super) fn page(
    reader: &dyn Reader,
    ino: Ino,
    after: u64,
    limit: usize,
) -> Result<DirectoryPage, MetadataError> {
    let start = order_key(ino, after.saturating_add(1));
    let end = keys::end_of(&keys::number(keys::ORDER, ino.0));
    let mut page = DirectoryPage { entries: Vec::new(), last: true };
    let mut outcome = Ok(());
    reader.scan(&start, &end, &mut |key, value| {
        if page.entries.len() == limit {
            page.last = false;
            return ControlFlow::Break(());
        }
        let cookie = keys::second_number_in(key);
        match (cookie, decode::<OrderRecord>(key, value)) {
            (Some(cookie), Ok(row)) => {
                let dentry = DentryRecord { ino: row.ino, kind: row.kind, cookie };
                page.entries.push((row.name, dentry));
                ControlFlow::Continue(())
            }
            (None, _) => {
                outcome = Err(damaged(key, "the key is too short"));
                ControlFlow::Break(())
            }
            (_, Err(error)) => {
                outcome = Err(error);
                ControlFlow::Break(())
            }
        }
    })?;
    outcome.map(|()| page)
}

impl Namespace {
    /// Returns up to `limit` entries whose cookies are greater than `after`, in cookie order.
    ///
    /// An entry that exists throughout a listing is returned exactly once, regardless of other
    /// changes between pages (POSIX readdir). A missing inode or a non-directory yields an empty
    /// page.
    ///
    /// # Errors
    /// Fails with `Damaged` or `Storage`.
    pub fn read_directory(
        &self,
        ino: Ino,
        after: u64,
        limit: usize,
    ) -> Result<DirectoryPage, MetadataError> {
        if ino.is_in_restore_points() {
            return self.read_browsed_directory(ino, after, limit);
        }
        page(self.engine.snapshot()?.as_ref(), ino, after, limit)
    }

    /// Returns each directory that links to this inode, without duplicates.
    ///
    /// # Errors
    /// Fails with `NotFound`.
    pub fn parents(&self, ino: Ino) -> Result<Vec<Ino>, MetadataError> {
        let inode = self.inode(ino)?;
        if inode.kind == FileKind::Directory || inode.nlink <= 1 || ino.is_in_restore_points() {
            return Ok(vec![inode.parent]);
        }
        let prefix = keys::number(keys::PARENT, ino.0);
        let mut parents = vec![];
        self.engine.snapshot()?.scan(&prefix, &keys::end_of(&prefix), &mut |key, _| {
            parents.extend(keys::second_number_in(key).map(Ino));
            ControlFlow::Continue(())
        })?;
        Ok(parents)
    }

    /// Returns a path from the root to the inode, for use in messages, or `None` for an orphan.
    /// Scans every ancestor directory.
    ///
    /// # Errors
    /// Fails with `NotFound`, or with `Damaged` if the parents form a cycle.
    pub fn path_of(&self, ino: Ino) -> Result<Option<Vec<u8>>, MetadataError> {
        self.path_within(ino, u64::MAX)
    }

    /// Like [`Namespace::path_of`], but also returns `None` if more than `names` entries would have
    /// to be scanned. For callers that cannot wait for a large directory.
    ///
    /// # Errors
    /// Same as [`Namespace::path_of`].
    pub fn path_within(&self, ino: Ino, names: u64) -> Result<Option<Vec<u8>>, MetadataError> {
        if ino.is_in_restore_points() {
            return Ok(None);
        }
        let snapshot = self.engine.snapshot()?;
        let (mut at, mut parts, mut left) = (ino, Vec::new(), names);
        while at != Ino::ROOT {
            if parts.len() == MAX_DEPTH {
                return Err(damaged(&keys::inode(ino), "its parents form a cycle"));
            }
            if at == Ino::SNAPSHOTS {
                parts.push(super::limits::SNAPSHOTS_FOLDER.to_vec());
                break;
            }
            let inode = self.inode(at)?;
            if inode.nlink == 0 {
                return Ok(None);
            }
            let prefix = keys::number(keys::DENTRY, inode.parent.0);
            let mut found = None;
            snapshot.scan(&prefix, &keys::end_of(&prefix), &mut |key, value| match decode::<
                DentryRecord,
            >(
                key, value
            ) {
                Ok(dentry) if dentry.ino == at => {
                    found = keys::rest_of(key).map(<[u8]>::to_vec);
                    ControlFlow::Break(())
                }
                _ if left == 0 => ControlFlow::Break(()),
                _ => {
                    left -= 1;
                    ControlFlow::Continue(())
                }
            })?;
            let Some(name) = found else { return Ok(None) };
            parts.push(name);
            at = inode.parent;
        }
        let mut path = Vec::new();
        for part in parts.iter().rev() {
            path.push(b'/');
            path.extend_from_slice(part);
        }
        Ok(Some(if path.is_empty() { b"/".to_vec() } else { path }))
    }
}
