//! Sets, removes and lists extended attributes.
//!
//! Each attribute is one row. Its key is the table byte `keys::XATTR`, the inode number and the
//! attribute's name, and its value is stored unchanged. Every change also maintains
//! [`InodeRecord::has_xattrs`], so that an inode without attributes needs no lookup.
//!
//! ACLs are attributes too. So are some of Cairn's own records, which applications cannot see.

use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Acl, Ino, Timestamp, acl};

use super::acl::PERMISSION_BITS;
use super::entries::SETGID;
use super::origin::Origin;
use crate::database::{Database, Tx};
use crate::engine::scan::Scan;
use crate::engine::traits::Reader;
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::records::{InodeRecord, damaged};

/// Returns whether an attribute is hidden from applications. Quotas and snapshot notes are stored
/// as attributes, so that checkpoints include them.
pub(super) fn is_internal(name: &[u8]) -> bool {
    name.starts_with(b"system.cairn.")
}

/// Returns the name and value of each attribute of an inode that applications can see.
pub(super) fn visible_xattrs(reader: &dyn Reader, ino: Ino) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let prefix = keys::number(keys::XATTR, ino.0);
    let mut attributes = Vec::new();
    reader.each(&prefix, |key, value| {
        let name = &key[prefix.len()..];
        if !is_internal(name) {
            attributes.push((name.to_vec(), value.to_vec()));
        }
    })?;
    Ok(attributes)
}

/// Returns whether an inode has any attribute, including internal ones.
pub(super) fn has_any_xattr(tx: &Tx<'_>, ino: Ino) -> Result<bool> {
    Ok(tx.first_key_with_prefix(&keys::number(keys::XATTR, ino.0))?.is_some())
}

component! {
    /// Changes extended attributes, including ACLs.
    pub struct XattrEditor(db: &Arc<Database>) {
        db: Arc<Database> = Arc::clone(db),
    }
}

/// The flags of setxattr(2), which make setting an attribute depend on whether it exists.
#[derive(Debug, Clone, Copy)]
pub struct XattrFlags {
    /// `XATTR_CREATE`: fail with `Exists` if the attribute exists.
    pub create: bool,
    /// `XATTR_REPLACE`: fail with `NoAttribute` if the attribute does not exist.
    pub replace: bool,
}

impl XattrFlags {
    /// Sets the attribute whether or not it exists.
    pub const CREATE_OR_REPLACE: Self = Self { create: false, replace: false };
}

impl XattrEditor {
    /// Sets an extended attribute, if `flags` permit it.
    pub fn set_xattr(
        &self,
        ino: Ino,
        name: &[u8],
        value: &[u8],
        flags: XattrFlags,
        now: Timestamp,
    ) -> Result<()> {
        if is_internal(name) {
            return Err(MetadataError::NotPermitted("this attribute is reserved for internal use"));
        }

        self.db.run(|tx| {
            let mut inode = tx.inode(ino)?;
            let key = keys::under(keys::XATTR, ino, name);
            match tx.inner.get(&key)? {
                Some(_) if flags.create => return Err(MetadataError::Exists),
                None if flags.replace => return Err(MetadataError::NoAttribute),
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

    /// Removes an extended attribute. Fails with `NoAttribute` if it does not exist or is internal.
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
            inode.has_xattrs = has_any_xattr(tx, ino)?;
            inode.ctime = now;
            tx.put_inode(ino, &inode);
            Ok(())
        })
    }

    /// Sets an ACL, or removes it if `new_acl` is empty. `name` is [`acl::ACCESS`] or
    /// [`acl::DEFAULT`].
    ///
    /// An access ACL also sets the permission bits, and is stored only if they cannot represent it.
    /// Set `drop_setgid` if the caller is not in the file's group.
    pub fn set_acl(
        &self,
        ino: Ino,
        name: &[u8],
        new_acl: &Acl,
        drop_setgid: bool,
        now: Timestamp,
    ) -> Result<()> {
        self.db.run(|tx| {
            let mut inode = tx.inode(ino)?;
            let is_access_acl = name == acl::ACCESS;
            if is_access_acl && !new_acl.is_empty() {
                inode.mode = inode.mode & !PERMISSION_BITS | new_acl.mode();
                if drop_setgid {
                    inode.mode &= !SETGID;
                }
            }

            if new_acl.is_empty() || (is_access_acl && new_acl.is_minimal()) {
                let key = keys::under(keys::XATTR, ino, name);
                if tx.inner.get(&key)?.is_some() {
                    tx.remove(key);
                }
            } else {
                super::acl::put(tx, ino, name, new_acl);
            }

            inode.has_xattrs = has_any_xattr(tx, ino)?;
            inode.ctime = now;
            tx.put_inode(ino, &inode);
            Ok(())
        })
    }

    /// Records the CID that an inode was imported with. The inode's ctime does not change.
    pub fn set_origin(&self, ino: Ino, origin: &Origin) -> Result<()> {
        let key = keys::under(keys::XATTR, ino, super::origin::ATTRIBUTE);
        let value = serde_json::to_vec(origin).map_err(|e| damaged(&key, e.to_string()))?;
        self.db.run(|tx| {
            let inode = tx.inode(ino)?;
            tx.inner.put(&key, &value);
            tx.marked.push(key.clone());
            tx.put_inode(ino, &InodeRecord { has_xattrs: true, ..inode });
            Ok(())
        })
    }
}
