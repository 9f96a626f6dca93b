//! Permission checks for file access over HTTP. They apply modes and ACLs as the kernel does for
//! processes that use the mount.

use super::names::EntryPath;
use crate::metadata::{InodeRecord, MetadataError, Principal};
use crate::protocol::auth::Access;
use crate::runtime::User;
use crate::types::error::{Error, ErrorCode, Result, failed};
use crate::types::{FileKind, Ino, Name};
use crate::vfs::VfsError;
use crate::volume::Volume;
use crate::volume::lookup::{split_path, vfs_failure};

/// The sticky bit: only the owner of a file or of its directory may remove the file.
const STICKY: u32 = 0o1000;

/// Returns the identity behind an [`Access`], with the user's current groups.
///
/// # Errors
/// `Denied` if the user no longer exists.
pub(crate) fn principal(access: &Access) -> Result<Principal> {
    Ok(match access {
        Access::All => Principal::Owner,
        Access::Others => Principal::Anyone,
        Access::User(name) => {
            Principal::User(User::find(name).map_err(|why| Error::new(ErrorCode::Denied, why))?)
        }
    })
}

pub(crate) fn denied(what: &str) -> Error {
    Error::new(ErrorCode::Denied, format!("{what}: permission denied for the token's user"))
}

/// Follows `names` from `top` through directories that grant `wanted`. Each directory is checked
/// before the lookup in it, so the error does not reveal which names exist there.
///
/// # Errors
/// `Denied`, `NotFound`.
pub(crate) fn find_as(
    volume: &Volume,
    who: &Principal,
    top: Ino,
    names: &[Name],
    wanted: u32,
    what: &str,
) -> Result<Ino> {
    let namespace = &volume.namespace;
    let fail = |error: MetadataError| vfs_failure(error.into(), what);
    names.iter().try_fold(top, |at, name| {
        let record = namespace.inode(at).map_err(fail)?;
        if record.kind == FileKind::Directory
            && !who.may(&namespace.tree, at, &record, wanted).map_err(fail)?
        {
            return Err(denied(what));
        }
        Ok(namespace.lookup(at, name).map_err(fail)?.ino)
    })
}

/// Refuses a path that passes through a directory that the token's user cannot search.
///
/// # Errors
/// `Denied`. Other path errors are left to the operation, which reports them more precisely.
pub(crate) fn may_reach(volume: &Volume, access: &Access, path: &[u8]) -> Result<()> {
    if !matches!(access, Access::User(_)) {
        return Ok(());
    }
    let (names, what) = split_path(path)?;
    match find_as(volume, &principal(access)?, Ino::ROOT, &names, Principal::SEARCH, &what) {
        Err(failure) if failure.code == ErrorCode::Denied => Err(failure),
        _ => Ok(()),
    }
}

/// Checks that the caller may replace an existing file. The replacement inherits its owner and
/// mode, so without this check anyone with write access to the directory could create programs that
/// run as another user.
///
/// # Errors
/// `Denied` unless the caller is the file's owner or root.
pub(crate) fn may_replace(
    owner: Option<(u32, u32)>,
    existing: Option<&InodeRecord>,
    what: &str,
) -> Result<()> {
    match (owner, existing) {
        (Some((uid, _)), Some(row)) if uid != 0 && uid != row.uid => {
            let text =
                format!("{what}: the file belongs to another user; only its owner can replace it");
            Err(Error::new(ErrorCode::Denied, text))
        }
        _ => Ok(()),
    }
}

/// Checks that the caller may create, replace or remove an entry, and that no flag forbids it.
/// Returns the uid and gid for a new file, or `None` for the daemon's own user.
///
/// # Errors
/// `Denied`, or `Failed` if the metadata cannot be read.
pub(crate) fn may_change(
    volume: &Volume,
    access: &Access,
    entry: &EntryPath,
) -> Result<Option<(u32, u32)>> {
    let owner = check_permissions(volume, access, entry)?;
    entry.check_flags(volume).map(|()| owner)
}

fn check_permissions(
    volume: &Volume,
    access: &Access,
    entry: &EntryPath,
) -> Result<Option<(u32, u32)>> {
    let who = principal(access)?;
    let Principal::User(user) = &who else { return Ok(None) };
    let denied = |why: &str| {
        let Access::User(name) = access else { return failed(why) };
        Error::new(ErrorCode::Denied, format!("{}: {name} {why}", entry.what))
    };

    let mut at = Ino::ROOT;
    for name in &entry.parents {
        let record = volume.namespace.inode(at).map_err(failed)?;
        if !who.may(&volume.namespace.tree, at, &record, Principal::SEARCH).map_err(failed)? {
            return Err(denied("lacks search permission on a parent directory"));
        }
        at = volume.namespace.lookup(at, name).map_err(failed)?.ino;
    }

    let above = volume.namespace.inode(entry.parent).map_err(failed)?;
    let wanted = Principal::WRITE | Principal::SEARCH;
    if !who.may(&volume.namespace.tree, entry.parent, &above, wanted).map_err(failed)? {
        return Err(denied("lacks write permission on the parent directory"));
    }

    let existing = match volume.vfs.lookup(entry.parent, &entry.name) {
        Err(VfsError::Metadata(MetadataError::NotFound)) => None,
        existing => Some(existing.map_err(failed)?.1),
    };
    let is_kept = above.mode & STICKY != 0 && user.uid != 0 && user.uid != above.uid;
    if is_kept && existing.is_some_and(|row| row.uid != user.uid) {
        return Err(denied("may not change another user's entry in a sticky directory"));
    }
    Ok(Some((user.uid, user.groups.first().copied().unwrap_or(above.gid))))
}
