//! A read-only view of the tree at one moment, for walks that must be consistent.

use std::ops::ControlFlow;

use super::quota::records::XATTR as QUOTA_XATTR;
use super::xattrs;
use crate::metadata::database::Namespace;
use crate::metadata::engine::traits::Reader;
use crate::metadata::error::MetadataError;
use crate::metadata::keys;
use crate::metadata::records::{ContentRecord, DentryRecord, InodeRecord, Stored, damaged, decode};
use crate::types::{Cid, Ino, Name};

/// Maximum number of entries returned per call.
const PAGE: usize = 512;

/// The tree as it was when the view was created. The engine retains old rows while it exists.
pub(crate) struct TreeView<'n> {
    rows: Box<dyn Reader + 'n>,
}

impl<'n> TreeView<'n> {
    pub fn of(namespace: &'n Namespace) -> Result<Self, MetadataError> {
        Ok(Self { rows: namespace.engine.snapshot()? })
    }

    fn row<T: Stored>(&self, key: &[u8]) -> Result<T, MetadataError> {
        decode(key, &self.rows.get(key)?.ok_or_else(|| damaged(key, "the row is missing"))?)
    }

    pub fn inode(&self, ino: Ino) -> Result<InodeRecord, MetadataError> {
        self.row(&keys::inode(ino))
    }

    pub fn content(&self, root: &Cid) -> Result<ContentRecord, MetadataError> {
        self.row(&keys::of_cid(keys::CONTENT, root))
    }

    /// Returns the names and values of the extended attributes that users can see.
    pub fn xattrs(&self, ino: Ino) -> Result<Vec<(Vec<u8>, Vec<u8>)>, MetadataError> {
        xattrs::all_of(self.rows.as_ref(), ino)
    }

    /// Returns a directory's own quota, as the text of its `QuotaLimits`.
    pub fn quota(&self, ino: Ino) -> Result<Option<String>, MetadataError> {
        let value = self.rows.get(&keys::under(keys::XATTR, ino, QUOTA_XATTR))?;
        Ok(value.map(|text| String::from_utf8_lossy(&text).into_owned()))
    }

    /// Returns the next entries of a directory in the order of their names, and none at the end.
    pub fn entries_after(
        &self,
        directory: Ino,
        after: Option<&Name>,
    ) -> Result<Vec<(Name, Ino)>, MetadataError> {
        let prefix = keys::number(keys::DENTRY, directory.0);
        let start = [prefix.as_slice(), after.map_or(&[][..], Name::as_bytes), &[0]].concat();
        let mut rows = Vec::new();
        self.rows.scan(&start, &keys::end_of(&prefix), &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            if rows.len() == PAGE { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        let entry = |(key, value): (Vec<u8>, Vec<u8>)| {
            let name = Name::new(&key[prefix.len()..]).map_err(|e| damaged(&key, e.to_string()))?;
            Ok((name, decode::<DentryRecord>(&key, &value)?.ino))
        };
        rows.into_iter().map(entry).collect()
    }
}
