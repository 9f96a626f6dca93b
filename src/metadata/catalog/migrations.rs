//! Stored migration jobs, and the scans over files that they need.

use std::ops::ControlFlow;

use crate::metadata::database::Namespace;
use crate::metadata::error::MetadataError;
use crate::metadata::keys;
use crate::metadata::records::{DentryRecord, InodeRecord, MoveRecord, damaged, decode, encode};
use crate::types::{Cid, FileKind, Ino, Name};

/// Directory entries read per page.
const PAGE: usize = 1024;

/// Callback for a tree walk. Receives the parent directory, the name and its entry.
pub type NameVisit<'v> =
    dyn FnMut(Ino, &Name, &DentryRecord) -> Result<ControlFlow<()>, MetadataError> + 'v;

fn key(number: u32) -> Vec<u8> {
    [&[keys::MOVE], number.to_be_bytes().as_slice()].concat()
}

impl Namespace {
    /// Returns all migration jobs, ordered by number.
    ///
    /// # Errors
    /// Fails with `Damaged` or `Storage`.
    pub fn move_records(&self) -> Result<Vec<(u32, MoveRecord)>, MetadataError> {
        let mut rows = Vec::new();
        let (start, end) = ([keys::MOVE], [keys::MOVE + 1]);
        self.engine.snapshot()?.scan(&start, &end, &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        })?;
        let row = |(key, value): &(Vec<u8>, Vec<u8>)| {
            let number = key.get(1..).and_then(|bytes| bytes.try_into().ok());
            let number = number.ok_or_else(|| damaged(key, "invalid number"))?;
            Ok((u32::from_be_bytes(number), decode(key, value)?))
        };
        rows.iter().map(row).collect()
    }

    /// Stores a migration job, or deletes it if `record` is `None`.
    ///
    /// # Errors
    /// Fails with `Storage` or `Contended`.
    pub fn set_move(&self, number: u32, record: Option<&MoveRecord>) -> Result<(), MetadataError> {
        self.run(|tx| {
            match record {
                Some(record) => tx.inner.put(&key(number), &encode(record)),
                None => tx.inner.delete(&key(number)),
            }
            Ok(())
        })
    }

    /// Visits every file with content at or below `top`. Returns false if `visit` stopped the walk.
    ///
    /// Holds only the pending directories and one page of entries in memory.
    ///
    /// # Errors
    /// Fails with `Damaged` or `Storage`.
    pub fn each_file(
        &self,
        top: Ino,
        visit: &mut dyn FnMut(Ino, &Cid) -> ControlFlow<()>,
    ) -> Result<bool, MetadataError> {
        let inode = |ino: Ino| match self.inode(ino) {
            Err(MetadataError::NotFound) => Ok(None),
            other => other.map(Some),
        };
        match inode(top)? {
            Some(record) if record.kind == FileKind::Directory => {}
            Some(InodeRecord { content: Some(root), .. }) => {
                return Ok(visit(top, &root).is_continue());
            }
            _ => return Ok(true),
        }
        self.each_name(top, &mut |_, _, dentry| {
            if dentry.kind == FileKind::Directory {
                return Ok(ControlFlow::Continue(()));
            }
            let root = inode(dentry.ino)?.and_then(|inode| inode.content);
            Ok(root.map_or(ControlFlow::Continue(()), |root| visit(dentry.ino, &root)))
        })
    }

    /// Visits every entry below the directory `top`, with its parent. Returns false if `visit`
    /// stopped the walk. Uses as much memory as [`Namespace::each_file`].
    ///
    /// # Errors
    /// Fails with `Damaged`, `Storage` or any error from `visit`.
    pub fn each_name(&self, top: Ino, visit: &mut NameVisit<'_>) -> Result<bool, MetadataError> {
        let mut stack = vec![top];
        while let Some(directory) = stack.pop() {
            let mut after = 0;
            loop {
                let page = match self.read_directory(directory, after, PAGE) {
                    Err(MetadataError::NotFound) => break,
                    other => other?,
                };
                after = page.entries.last().map_or(after, |(_, dentry)| dentry.cookie);
                for (name, dentry) in &page.entries {
                    if dentry.kind == FileKind::Directory {
                        stack.push(dentry.ino);
                    }
                    if visit(directory, name, dentry)?.is_break() {
                        return Ok(false);
                    }
                }
                if page.last {
                    break;
                }
            }
        }
        Ok(true)
    }
}
