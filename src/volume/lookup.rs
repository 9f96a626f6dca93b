//! Resolves the paths and backend ids that a request names, and finds withheld backends.

use cairnfs_backends::Withheld;
use cairnfs_base::types::error::{Error, ErrorCode, PathError, Result, usage};
use cairnfs_base::types::{BackendId, Ino, Name, printable, printable_path};
use cairnfs_metadata::{InodeFlags, MetadataError};
use cairnfs_vfs::VfsError;
use rustix::io::Errno;

use super::handle::Volume;

/// Returns the kind of a filesystem error that has a standard message about a path.
fn path_error(error: &VfsError) -> Option<PathError> {
    match error {
        VfsError::Metadata(MetadataError::NotADirectory(_)) | VfsError::Posix(Errno::NOTDIR) => {
            Some(PathError::NotADirectory)
        }
        VfsError::Metadata(MetadataError::IsADirectory(_)) | VfsError::Posix(Errno::ISDIR) => {
            Some(PathError::IsADirectory)
        }
        VfsError::Metadata(MetadataError::QuotaExceeded(_)) | VfsError::Posix(Errno::DQUOT) => {
            Some(PathError::QuotaExceeded)
        }
        VfsError::Posix(Errno::NAMETOOLONG) => Some(PathError::NameTooLong),
        VfsError::Posix(Errno::ROFS) => Some(PathError::ReadOnly),
        _ => None,
    }
}

/// Converts a filesystem error into an error for the user. `context` is usually the path.
pub fn vfs_failure(error: VfsError, context: &str) -> Error {
    if let Some(error) = path_error(&error) {
        return error.at(context);
    }

    let code = match &error {
        VfsError::Metadata(MetadataError::NotFound) => ErrorCode::NotFound,
        VfsError::Metadata(MetadataError::NotPermitted(InodeFlags::REASON)) => ErrorCode::Denied,
        other => other.code(),
    };
    Error::new(code, format!("{context}: {error}"))
}

/// Returns the components of `path` and a printable form for messages.
pub fn split_path(path: &[u8]) -> Result<(Vec<Name>, String)> {
    let shown = printable_path(path);
    let parts = path.split(|b| *b == b'/').filter(|part| !part.is_empty() && *part != b".");
    let names: Result<Vec<Name>, _> = parts.map(Name::new).collect();
    let names = names.map_err(|error| usage(format!("{shown}: {error}")))?;
    Ok((names, if shown.is_empty() { "/".into() } else { shown }))
}

/// Returns the inode at `path` in the volume, and a printable form of the path for messages.
pub fn resolve(volume: &Volume, path: &[u8]) -> Result<(Ino, String)> {
    let (names, shown) = split_path(path)?;
    let ino = volume.vfs.resolve(&names).map_err(|error| vfs_failure(error, &shown))?;
    Ok((ino, shown))
}

/// Parses `id` and checks that the volume has such a backend.
pub fn known_backend(volume: &Volume, id: &str) -> Result<BackendId> {
    let specs = volume.registry.specs();
    let known = specs.iter().find(|spec| spec.id.as_str() == id).map(|spec| spec.id.clone());
    known.ok_or_else(|| unknown_backend(id, specs.iter().map(|spec| spec.id.as_str())))
}

/// Returns the backends that get no writes only because they are withheld. One that the owner has
/// also made read-only is left out, because nothing is meant to go there.
pub fn withheld_backends(volume: &Volume) -> Vec<Withheld> {
    let mut withheld: Vec<_> = volume.registry.specs().iter().filter_map(Withheld::of).collect();
    for status in volume.registry.statuses().iter().filter(|status| status.read_only) {
        withheld.retain(|backend| backend.id != status.id);
    }
    withheld
}

/// Returns the failure for an id that is not among the `known` ones.
pub fn unknown_backend<'k>(id: &str, known: impl Iterator<Item = &'k str>) -> Error {
    let known = known.collect::<Vec<_>>().join(", ");
    let known = if known.is_empty() { " none".into() } else { format!(": {known}") };

    // An id that is not even well-formed is a usage error.
    let code = if id.parse::<BackendId>().is_ok() { ErrorCode::NotFound } else { ErrorCode::Usage };
    Error::new(code, format!("there is no backend `{}`; this volume has{known}", printable(id)))
}
