//! Replaces a folder that `cairn adopt` has emptied with a new directory, to be the mountpoint.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use cairnfs_base::runtime::{Directory, has_fscrypt};
use rustix::io::Errno;

use super::attributes::Attributes;

/// Replaces the emptied folder with a new directory that has the same attributes. A process that is
/// still inside the old one then gets an error, instead of writing files that the mount hides.
pub fn renew(folder: &Path) -> io::Result<()> {
    let parent = folder.parent().ok_or(Errno::BUSY)?;
    let name = folder.file_name().ok_or(Errno::BUSY)?;
    let parent = Directory::open(parent)?;
    let old = parent.below(Path::new(name))?;
    if fs::metadata(parent.itself())?.dev() != fs::metadata(old.itself())?.dev() {
        return Err(io::Error::other("it is the top of a filesystem"));
    }
    if has_fscrypt(&old.itself())? != has_fscrypt(&parent.itself())? {
        return Err(io::Error::other("a new directory would not be encrypted"));
    }

    let mut builder = tempfile::Builder::new();
    builder.prefix(".cairn-").permissions(fs::Permissions::from_mode(0o700));
    let mut temporary = builder.tempdir_in(parent.itself())?;
    let new = parent.private(temporary.path().file_name().unwrap_or_default())?;
    // The parent's owner could have swapped in another of root's directories, which the next step
    // would hand over to the folder's owner. A directory that was just created is empty.
    if fs::read_dir(new.itself())?.next().is_some() {
        temporary.disable_cleanup(true);
        return Err(ErrorKind::DirectoryNotEmpty.into());
    }

    let mut refused_attributes = Attributes::of_plain(&old.itself())?.to_saved().apply(&new);
    if let Some(refusal) = refused_attributes.pop() {
        return Err(refusal.error);
    }

    fs::rename(temporary.path(), parent.entry(name))?;
    temporary.disable_cleanup(true);
    Ok(())
}
