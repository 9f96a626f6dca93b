//! POSIX ACLs. The access ACL and the permission bits are kept in sync by the transaction that
//! changes either.

use cairnfs_base::types::{Acl, FileKind, Ino, acl};

use crate::database::Tx;
use crate::error::Result;
use crate::keys;
use crate::records::InodeRecord;

/// The read, write and execute bits of a mode, without setuid, setgid and sticky.
pub(super) const PERMISSION_BITS: u32 = 0o777;

fn read_acl(tx: &Tx<'_>, ino: Ino, name: &[u8]) -> Result<Option<Acl>> {
    let key = keys::under(keys::XATTR, ino, name);
    let value = tx.inner.get(&key)?;
    // A value that does not parse is treated as no ACL.
    Ok(value.and_then(|value| Acl::parse(&value)).filter(|acl| !acl.is_empty()))
}

/// Stores `acl` as the extended attribute `name`. The caller maintains `has_xattrs` in the inode.
pub(super) fn put(tx: &mut Tx<'_>, ino: Ino, name: &[u8], acl: &Acl) {
    let key = keys::under(keys::XATTR, ino, name);
    tx.inner.put(&key, &acl.to_bytes());
    // Mark the row dirty, so that the next checkpoint includes it.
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
    let default = if directory.has_xattrs { read_acl(tx, parent, acl::DEFAULT)? } else { None };
    let Some(default) = default else {
        inode.mode &= !(umask & PERMISSION_BITS);
        return Ok(());
    };
    let access = default.inherited(inode.mode);
    inode.mode = inode.mode & !PERMISSION_BITS | access.mode();
    // A minimal ACL says no more than the permission bits, so it is not stored.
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
    if let Some(mut access) = read_acl(tx, ino, acl::ACCESS)? {
        access.set_mode(mode);
        put(tx, ino, acl::ACCESS, &access);
    }
    Ok(())
}
