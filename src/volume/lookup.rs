//! Resolves the paths and backend ids that a request names.

use super::handle::Volume;
use crate::metadata::MetadataError;
use crate::protocol::failure::{ErrorCode, Failure};
use crate::types::{BackendId, Ino, Name, printable_path};
use crate::vfs::VfsError;

pub(crate) fn vfs_failure(error: VfsError, what: &str) -> Failure {
    let code = match &error {
        VfsError::Metadata(MetadataError::NotFound) => ErrorCode::NotFound,
        VfsError::Replication(crate::replication::ReplicationError::BelowLevel { .. }) => {
            ErrorCode::Degraded
        }
        _ => ErrorCode::Failed,
    };
    Failure::new(code, format!("{what}: {error}"))
}

/// Returns the components of `path` and a printable form for messages.
pub(crate) fn split_path(path: &[u8]) -> Result<(Vec<Name>, String), Failure> {
    let what = printable_path(path);
    let parts = path.split(|b| *b == b'/').filter(|part| !part.is_empty() && *part != b".");
    let names: Result<Vec<Name>, _> = parts.map(Name::new).collect();
    let names = names.map_err(|e| Failure::new(ErrorCode::Usage, format!("{what}: {e}")))?;
    Ok((names, if what.is_empty() { "/".into() } else { what }))
}

pub(crate) fn resolve(volume: &Volume, path: &[u8]) -> Result<(Ino, String), Failure> {
    let (names, what) = split_path(path)?;
    let ino = volume.vfs.resolve(&names).map_err(|e| vfs_failure(e, &what))?;
    Ok((ino, what))
}

/// Parses `id` and checks that the volume has such a backend.
pub(crate) fn known_backend(volume: &Volume, id: &str) -> Result<BackendId, Failure> {
    let id: BackendId = id.parse().map_err(|e: crate::types::InvalidBackendId| {
        Failure::new(ErrorCode::Usage, e.to_string())
    })?;
    let specs = volume.registry.specs();
    if !specs.iter().any(|spec| spec.id == id) {
        let ids: Vec<String> = specs.iter().map(|spec| spec.id.to_string()).collect();
        let text = format!("there is no backend `{id}`; this volume has: {}", ids.join(", "));
        return Err(Failure::new(ErrorCode::NotFound, text));
    }
    Ok(id)
}
