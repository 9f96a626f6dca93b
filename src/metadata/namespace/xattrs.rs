//! Sets and removes extended attributes.

use super::inodes::InodeEditor;
use crate::metadata::engine::scan::Scan;
use crate::metadata::engine::traits::Reader;
use crate::metadata::error::{MetadataError, Result};
use crate::metadata::keys;
use crate::types::{Ino, Timestamp};

/// Returns whether an attribute is hidden from applications. Quotas and snapshot notes are stored
/// as attributes, so that checkpoints include them.
pub(super) fn is_internal(name: &[u8]) -> bool {
    name.starts_with(b"system.cairn.")
}

/// Returns all of an inode's attributes that are visible to applications.
pub(super) fn all_of(reader: &dyn Reader, ino: Ino) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let prefix = keys::number(keys::XATTR, ino.0);
    let mut all = Vec::new();
    reader.each(&prefix, |key, value| {
        if !is_internal(&key[9..]) {
            all.push((key[9..].to_vec(), value.to_vec()));
        }
    })?;
    Ok(all)
}

impl InodeEditor {
    /// Sets an extended attribute. `create` and `replace` correspond to `XATTR_CREATE` and
    /// `XATTR_REPLACE`.
    pub fn set_xattr(
        &self,
        ino: Ino,
        name: &[u8],
        value: &[u8],
        (create, replace): (bool, bool),
        now: Timestamp,
    ) -> Result<()> {
        if is_internal(name) {
            return Err(MetadataError::NotPermitted("this attribute is reserved for internal use"));
        }
        self.db.run(|tx| {
            let mut inode = tx.inode(ino)?;
            let key = keys::under(keys::XATTR, ino, name);
            match tx.inner.get(&key)? {
                Some(_) if create => return Err(MetadataError::Exists),
                None if replace => return Err(MetadataError::NoAttribute),
                _ => {}
            }
            inode.has_xattrs = true;
            inode.ctime = now;
            tx.inner.put(&key, value);
            tx.marked.push(key);
            tx.put_inode(ino, &inode);
            Ok(())
        })
    }

    pub fn remove_xattr(&self, ino: Ino, name: &[u8], now: Timestamp) -> Result<()> {
        if is_internal(name) {
            return Err(MetadataError::NoAttribute);
        }
        self.db.run(|tx| {
            let mut inode = tx.inode(ino)?;
            let key = keys::under(keys::XATTR, ino, name);
            if tx.inner.get(&key)?.is_none() {
                return Err(MetadataError::NoAttribute);
            }
            tx.remove(key);
            inode.has_xattrs =
                tx.first_key_with_prefix(&keys::number(keys::XATTR, ino.0))?.is_some();
            inode.ctime = now;
            tx.put_inode(ino, &inode);
            Ok(())
        })
    }
}
