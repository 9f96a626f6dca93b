//! Atomic file replacement.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, XattrFlags, fremovexattr, fsetxattr, getxattr, renameat_with};
use rustix::io::Errno;

use super::missing::if_exists;

/// The extended attribute that holds a file's access ACL.
const ACL: &str = "system.posix_acl_access";
const MAX_ACL_BYTES: usize = 64 << 10;

const OWNER_READ_WRITE: u32 = 0o600;
const PERMISSION_BITS: u32 = 0o777;
const GROUP_BITS: u32 = 0o070;

/// Replaces `path` by writing a temporary file and renaming it. Readers see either the old or the
/// new content, even after a power loss. The new content is durable on return.
///
/// An existing file keeps its mode, owner, group and ACL. A new one gets `mode`.
///
/// # Errors
/// Fails on an I/O error. The old file is unchanged unless only the final directory sync failed.
pub fn replace_file(path: &Path, data: &[u8], mode: u32) -> io::Result<()> {
    replace_file_with(path, mode, |file| file.write_all(data))
}

/// Like [`replace_file`], with the content that `write` produces.
pub fn replace_file_with<T, E: From<io::Error>>(
    path: &Path,
    mode: u32,
    write: impl FnOnce(&mut File) -> Result<T, E>,
) -> Result<T, E> {
    let old = if_exists(fs::metadata(path))?;
    let temporary = path.with_extension("tmp");
    // A leftover from an earlier attempt may have a different mode.
    if_exists(fs::remove_file(&temporary))?;
    // A replacement stays private until it has the access rights of the old file.
    let mode = if old.is_some() { OWNER_READ_WRITE } else { mode };
    let mut file = File::options().write(true).create_new(true).mode(mode).open(&temporary)?;
    if let Some(old) = &old {
        copy_access(path, old, &file)?;
    }

    let written = write(&mut file)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()?;
    Ok(written)
}

/// Renames `from`, and fails if `to` exists.
pub fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // NFS and some FUSE filesystems lack the flag.
        Err(Errno::INVAL) if to.symlink_metadata().is_ok() => Err(Errno::EXIST.into()),
        Err(Errno::INVAL) => fs::rename(from, to),
        result => Ok(result?),
    }
}

/// Gives `file` the access rights of the file at `path`, as far as this user may, and never wider.
fn copy_access(path: &Path, old: &Metadata, file: &File) -> io::Result<()> {
    let new = file.metadata()?;
    // Try to keep both the owner and the group. If the owner cannot be set, try the group alone.
    let kept_group = (new.uid(), new.gid()) == (old.uid(), old.gid())
        || fchown(file, Some(old.uid()), Some(old.gid())).is_ok()
        || fchown(file, None, Some(old.gid())).is_ok();
    let kept_acl = copy_acl(path, file);

    // With another group, or without the ACL, the group bits could admit other users than before.
    let mut mode = old.mode() & PERMISSION_BITS;
    if !kept_group || !kept_acl {
        mode &= !GROUP_BITS;
    }
    // A filesystem without modes gives every file the same one, and refuses a change.
    if file.metadata()?.mode() & PERMISSION_BITS == mode {
        return Ok(());
    }
    file.set_permissions(Permissions::from_mode(mode))
}

/// Gives `file` the ACL of the file at `path`, or none if that has none. Returns whether the two
/// files now agree.
fn copy_acl(path: &Path, file: &File) -> bool {
    let mut acl = vec![0; MAX_ACL_BYTES];
    let copied = match getxattr(path, ACL, &mut acl[..]) {
        Ok(len) => fsetxattr(file, ACL, &acl[..len], XattrFlags::empty()),
        // The new file may have inherited one from its directory.
        Err(Errno::NODATA) => fremovexattr(file, ACL),
        Err(error) => Err(error),
    };
    matches!(copied, Ok(()) | Err(Errno::NODATA | Errno::OPNOTSUPP))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_file_keeps_its_mode_and_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        replace_file(&path, b"first", 0o600).unwrap();
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);

        if rustix::process::geteuid().is_root() {
            std::os::unix::fs::chown(&path, Some(1234), Some(5678)).unwrap();
        }

        let access = || path.metadata().map(|file| (file.mode(), file.uid(), file.gid())).unwrap();
        for mode in [0o400, 0o640, 0o666] {
            fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
            let before = access();
            replace_file(&path, b"second", 0o644).unwrap();
            assert_eq!(access(), before);
        }
        assert_eq!(fs::read(&path).unwrap(), b"second");
    }
}
