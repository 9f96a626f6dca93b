//! POSIX ACLs. The access ACL and the permission bits are kept in sync by the transaction that
//! changes either.

use super::inodes::InodeEditor;
use crate::metadata::database::Tx;
use crate::metadata::error::Result;
use crate::metadata::keys;
use crate::metadata::records::InodeRecord;
use crate::types::{Acl, FileKind, Ino, Timestamp, acl};

const SETGID: u32 = 0o2000;

fn stored(tx: &Tx<'_>, ino: Ino, name: &[u8]) -> Result<Option<Acl>> {
    let key = keys::under(keys::XATTR, ino, name);
    let value = tx.inner.get(&key)?;
    // A value that does not parse was not written by `set_acl`, and grants nothing.
    Ok(value.and_then(|value| Acl::parse(&value)).filter(|acl| !acl.is_empty()))
}

fn put(tx: &mut Tx<'_>, ino: Ino, name: &[u8], acl: &Acl) {
    let key = keys::under(keys::XATTR, ino, name);
    tx.inner.put(&key, &acl.to_bytes());
    tx.marked.push(key);
}

/// Sets the mode and ACLs of a new inode from the directory's default ACL, or from the umask if
/// there is none.
pub(super) fn inherit(
    tx: &mut Tx<'_>,
    parent: Ino,
    directory: &InodeRecord,
    ino: Ino,
    inode: &mut InodeRecord,
    umask: u32,
) -> Result<()> {
    let default = if directory.has_xattrs { stored(tx, parent, acl::DEFAULT)? } else { None };
    let Some(default) = default else {
        inode.mode &= !(umask & 0o777);
        return Ok(());
    };
    let access = default.inherited(inode.mode);
    inode.mode = inode.mode & !0o777 | access.mode();
    if !access.is_minimal() {
        put(tx, ino, acl::ACCESS, &access);
        inode.has_xattrs = true;
    }
    if inode.kind == FileKind::Directory {
        put(tx, ino, acl::DEFAULT, &default);
        inode.has_xattrs = true;
    }
    Ok(())
}

/// Updates the access ACL after a chmod.
pub(super) fn follow_mode(tx: &mut Tx<'_>, ino: Ino, mode: u32) -> Result<()> {
    if let Some(mut access) = stored(tx, ino, acl::ACCESS)? {
        access.set_mode(mode);
        put(tx, ino, acl::ACCESS, &access);
    }
    Ok(())
}

impl InodeEditor {
    /// Sets an ACL, or removes it if `list` is empty. `name` is [`acl::ACCESS`] or
    /// [`acl::DEFAULT`].
    ///
    /// An access ACL also sets the permission bits, and is stored only if they cannot represent it.
    /// Set `drop_setgid` if the caller is not in the file's group.
    pub fn set_acl(
        &self,
        ino: Ino,
        name: &[u8],
        list: &Acl,
        drop_setgid: bool,
        now: Timestamp,
    ) -> Result<()> {
        self.db.run(|tx| {
            let mut inode = tx.inode(ino)?;
            let access = name == acl::ACCESS;
            if access && !list.is_empty() {
                inode.mode = inode.mode & !0o777 | list.mode();
                if drop_setgid {
                    inode.mode &= !SETGID;
                }
            }
            if list.is_empty() || (access && list.is_minimal()) {
                let key = keys::under(keys::XATTR, ino, name);
                if tx.inner.get(&key)?.is_some() {
                    tx.remove(key);
                }
            } else {
                put(tx, ino, name, list);
            }
            inode.has_xattrs =
                tx.first_key_with_prefix(&keys::number(keys::XATTR, ino.0))?.is_some();
            inode.ctime = now;
            tx.put_inode(ino, &inode);
            Ok(())
        })
    }
}
