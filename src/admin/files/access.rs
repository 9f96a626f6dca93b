//! Permission checks for file access over HTTP. They apply modes and ACLs as the kernel does for
//! processes that use the mount.
//!
//! The token of a request grants an [`Access`]. [`principal`] turns that into the identity whose
//! permissions are checked. A check that fails returns a `Denied` error.

use cairnfs_base::runtime::User;
use cairnfs_base::types::error::{Error, ErrorCode, Result, failed};
use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{InodeRecord, MetadataError, Principal};
use cairnfs_vfs::VfsError;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::{split_path, vfs_failure};
use cairnfs_volume::protocol::auth::Access;

use super::names::EntryPath;

/// The sticky bit: only the owner of a file or of its directory may remove the file.
const STICKY: u32 = 0o1000;

/// The superuser, who is exempt from ownership checks.
const ROOT_UID: u32 = 0;

/// The user and the group that own a new file.
#[derive(Clone, Copy)]
pub(crate) struct FileOwner {
    pub uid: u32,
    pub gid: u32,
}

impl FileOwner {
    /// Returns the effective user and group of this process.
    pub fn daemon() -> Self {
        Self { uid: rustix::process::geteuid().as_raw(), gid: rustix::process::getegid().as_raw() }
    }
}

/// Returns the identity behind an [`Access`], with the user's current groups.
///
/// # Errors
/// `Denied` if the user no longer exists.
pub fn principal(access: &Access) -> Result<Principal> {
    Ok(match access {
        // The volume's owner passes every permission check.
        Access::All => Principal::Owner,
        // An unidentified user gets only the permissions that every user has.
        Access::Others => Principal::Anyone,
        Access::User(name) => Principal::User(
            User::find(name).map_err(|reason| Error::new(ErrorCode::Denied, reason))?,
        ),
    })
}

/// Returns the error for a path that the token's user may not access.
pub(crate) fn denied(display_path: &str) -> Error {
    Error::new(ErrorCode::Denied, format!("{display_path}: permission denied for the token's user"))
}

/// Follows `names` from `top` through directories that grant `permissions`. Each directory is
/// checked before the lookup in it, so the error does not reveal which names exist there.
///
/// # Errors
/// `Denied`, `NotFound`.
pub(crate) fn find_as(
    volume: &Volume,
    caller: &Principal,
    top: Ino,
    names: &[Name],
    permissions: u32,
    display_path: &str,
) -> Result<Ino> {
    let namespace = &volume.namespace;
    let fail = |error: MetadataError| vfs_failure(error.into(), display_path);
    let mut ino = top;
    for name in names {
        let record = namespace.inode(ino).map_err(fail)?;
        if record.kind == FileKind::Directory
            && !caller.may(&namespace.tree, ino, &record, permissions).map_err(fail)?
        {
            return Err(denied(display_path));
        }
        ino = namespace.lookup(ino, name).map_err(fail)?.ino;
    }
    Ok(ino)
}

/// Refuses a path that passes through a directory that the token's user cannot search.
///
/// # Errors
/// `Denied`. Other path errors are left to the operation, which reports them more precisely.
pub fn authorize_traversal(volume: &Volume, access: &Access, path: &[u8]) -> Result<()> {
    if !matches!(access, Access::User(_)) {
        return Ok(());
    }
    let (names, display_path) = split_path(path)?;
    let caller = principal(access)?;
    match find_as(volume, &caller, Ino::ROOT, &names, Principal::SEARCH, &display_path) {
        Err(error) if error.code == ErrorCode::Denied => Err(error),
        _ => Ok(()),
    }
}

/// Checks that the caller may replace an existing file. The replacement inherits its owner and
/// mode, so without this check anyone with write access to the directory could create programs that
/// run as another user.
///
/// `caller` is the result of [`authorize_change`]. It is `None` if the token names no user, and
/// then nothing is checked.
///
/// # Errors
/// `Denied` unless the caller is the file's owner or root.
pub(crate) fn authorize_replacement(
    caller: Option<FileOwner>,
    existing: Option<&InodeRecord>,
    display_path: &str,
) -> Result<()> {
    match (caller, existing) {
        (Some(FileOwner { uid, .. }), Some(record)) if uid != ROOT_UID && uid != record.uid => {
            let text = format!(
                "{display_path}: the file belongs to another user; only its owner can replace it"
            );
            Err(Error::new(ErrorCode::Denied, text))
        }
        _ => Ok(()),
    }
}

/// Checks that the caller may create, replace or remove an entry, and that no flag forbids it.
/// Returns the owner for a new file, or `None` for the daemon's own user.
///
/// # Errors
/// `Denied`, or `Failed` if the metadata cannot be read.
pub(crate) fn authorize_change(
    volume: &Volume,
    access: &Access,
    entry: &EntryPath,
) -> Result<Option<FileOwner>> {
    let owner = check_permissions(volume, access, entry)?;
    entry.check_flags(volume)?;
    Ok(owner)
}

/// Checks the modes, ACLs and sticky bit that govern a change of `entry`, if the caller is a named
/// user. Returns the owner as [`authorize_change`] does.
fn check_permissions(
    volume: &Volume,
    access: &Access,
    entry: &EntryPath,
) -> Result<Option<FileOwner>> {
    let caller = principal(access)?;
    let (Principal::User(user), Access::User(user_name)) = (&caller, access) else {
        return Ok(None);
    };
    let display_path = &entry.display_path;
    let denied_because = |reason: &str| {
        Error::new(ErrorCode::Denied, format!("{display_path}: {user_name} {reason}"))
    };

    // Unlike `find_as`, this walk names the user and the missing permission in its error, and
    // reports a failed lookup as `Failed`, because the path has already been resolved.
    let mut ino = Ino::ROOT;
    for name in &entry.parents {
        let record = volume.namespace.inode(ino)?;
        if !caller.may(&volume.namespace.tree, ino, &record, Principal::SEARCH)? {
            return Err(denied_because("lacks search permission on a parent directory"));
        }
        ino = volume.namespace.lookup(ino, name)?.ino;
    }

    let parent = volume.namespace.inode(entry.parent)?;
    let permissions = Principal::WRITE | Principal::SEARCH;
    if !caller.may(&volume.namespace.tree, entry.parent, &parent, permissions)? {
        return Err(denied_because("lacks write permission on the parent directory"));
    }

    let existing = match volume.vfs.lookup(entry.parent, &entry.name) {
        Ok((_, record)) => Some(record),
        Err(VfsError::Metadata(MetadataError::NotFound)) => None,
        Err(error) => return Err(failed(error)),
    };
    let is_restricted = parent.mode & STICKY != 0 && user.uid != ROOT_UID && user.uid != parent.uid;
    if is_restricted && existing.is_some_and(|record| record.uid != user.uid) {
        return Err(denied_because("may not change another user's entry in a sticky directory"));
    }

    let gid = user.groups.first().copied().unwrap_or(parent.gid);
    Ok(Some(FileOwner { uid: user.uid, gid }))
}
