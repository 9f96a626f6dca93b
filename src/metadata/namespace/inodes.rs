//! Updates inode attributes, and removes orphaned inodes.
//!
//! An orphan stays while the file is open, and is then *reaped*: its rows are deleted, and its
//! reference to its content is released.

use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{FileKind, Ino, Timestamp};

use super::quota::charge::charge_reap;
use crate::catalog::references::release_content_of;
use crate::catalog::staged::remove_staged;
use crate::database::{Database, Tx};
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::records::{InodeRecord, encode};

/// The bits that chmod(2) sets: the permissions, setuid, setgid and sticky.
const MODE_BITS: u32 = 0o7777;

/// Attributes to change. A `None` field is left unchanged.
#[derive(Debug, Clone, Copy, Default)]
pub struct SetAttributes {
    /// New permission bits (07777).
    pub mode: Option<u32>,
    /// New owner.
    pub uid: Option<u32>,
    /// New group.
    pub gid: Option<u32>,
    /// New access time.
    pub atime: Option<Timestamp>,
    /// New modification time.
    pub mtime: Option<Timestamp>,
    /// New change time (set by the caller on every change that POSIX counts).
    pub ctime: Option<Timestamp>,
    /// Creation time (imports only).
    pub btime: Option<Timestamp>,
}

component! {
    /// Changes the records and extended attributes of existing inodes.
    pub struct InodeEditor(db: &Arc<Database>) {
        db: Arc<Database> = Arc::clone(db),
    }
}

impl InodeEditor {
    /// Applies `attributes` to an inode, and returns the updated record.
    pub fn set_attributes(&self, ino: Ino, attributes: &SetAttributes) -> Result<InodeRecord> {
        self.update_inode(ino, &mut |inode| {
            inode.mode = attributes.mode.map_or(inode.mode, |mode| mode & MODE_BITS);
            inode.uid = attributes.uid.unwrap_or(inode.uid);
            inode.gid = attributes.gid.unwrap_or(inode.gid);
            inode.atime = attributes.atime.unwrap_or(inode.atime);
            inode.mtime = attributes.mtime.unwrap_or(inode.mtime);
            inode.ctime = attributes.ctime.unwrap_or(inode.ctime);
            inode.btime = attributes.btime.unwrap_or(inode.btime);
            Ok(())
        })
    }

    /// Applies `change` to an inode's record. `change` may run again after a conflict.
    pub fn update_inode(
        &self,
        ino: Ino,
        change: &mut dyn FnMut(&mut InodeRecord) -> Result<()>,
    ) -> Result<InodeRecord> {
        self.db.run(|tx| {
            let before = tx.inode(ino)?;
            let mut inode = before.clone();
            change(&mut inode)?;
            if inode != before {
                if inode.mode != before.mode && inode.has_xattrs {
                    super::acl::follow_mode(tx, ino, inode.mode)?;
                }
                tx.delta.inode(Some(&before), Some(&inode));
                tx.put_inode(ino, &inode);
            }
            Ok(inode)
        })
    }

    /// Updates access times, given `(inode, old, new)` triples. Inodes that were deleted or whose
    /// atime is no longer `old` are skipped. The rows are not marked dirty, because a read does not
    /// justify a checkpoint.
    pub fn set_access_times(&self, times: &[(Ino, Timestamp, Timestamp)]) -> Result<()> {
        self.db.run(|tx| {
            for (ino, old, new) in times {
                let key = keys::inode(*ino);
                let row: Option<InodeRecord> = tx.get(&key)?;
                if let Some(inode) = row.filter(|inode| inode.atime == *old) {
                    tx.inner.put(&key, &encode(&InodeRecord { atime: *new, ..inode }));
                }
            }
            Ok(())
        })
    }

    /// Deletes an orphan's rows and releases its content reference. Does nothing if the inode was
    /// linked again or is already deleted.
    pub fn reap(&self, ino: Ino) -> Result<()> {
        self.db.run(|tx| match tx.inode(ino) {
            Ok(inode) if inode.nlink == 0 => reap(tx, ino, &inode),
            Ok(_) | Err(MetadataError::NotFound) => Ok(()),
            Err(error) => Err(error),
        })
    }
}

/// Removes the rows of an orphan.
pub(crate) fn reap(tx: &mut Tx<'_>, ino: Ino, inode: &InodeRecord) -> Result<()> {
    debug_assert_eq!(inode.nlink, 0, "an inode that has a name is being reaped");
    if inode.has_xattrs {
        for (key, _) in tx.below(&keys::number(keys::XATTR, ino.0))? {
            tx.remove(key);
        }
    }

    release_content_of(tx, inode)?;
    if inode.is_ignored {
        tx.journal.unchanged.insert(ino.0);
    }
    if inode.kind == FileKind::File {
        remove_staged(tx, ino)?;
    }

    tx.delta.inode(Some(inode), None);
    charge_reap(tx, ino, inode)?;
    tx.inner.delete(&keys::number(keys::ORPHAN, ino.0));
    tx.remove(keys::inode(ino));
    Ok(())
}
