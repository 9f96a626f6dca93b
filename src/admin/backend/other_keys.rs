//! Opens a backend with different access keys for the duration of one command (`cairn gc --auth`).
//!
//! The keys in everyday use then need no permission to delete. Only the open handle is replaced:
//! the source of the other keys is never written to a file or an event, or sent to another node.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairnfs_backends::{Backend, BackendError, BackendSpec, ErrorKind, kind_of};
use cairnfs_base::types::BackendId;
use cairnfs_base::types::error::{Result, failed, not_found, usage};
use cairnfs_volume::Volume;
use cairnfs_volume::backend::connect::open_backend;

use super::membership::wrap_backend;

/// The kinds of backend whose keys can lack the right to delete. IPFS nodes are not among them:
/// there, the purpose of `collect=0` is to protect the blocks of other programs.
const SUPPORTED_KINDS: [&str; 4] = ["s3", "azblob", "gcs", "webdav"];

/// Returns `spec` with other access keys in place of its own. `source` says where to read them:
/// `file:PATH`, `env:NAME` or `command:PROGRAM`.
pub(crate) fn with_keys_of(spec: &BackendSpec, source: &str) -> Result<BackendSpec> {
    if !SUPPORTED_KINDS.contains(&kind_of(&spec.url)) {
        return Err(usage("--auth applies only to S3, Azure, GCS and WebDAV backends"));
    }
    if !source.contains(':') {
        return Err(usage("--auth needs a source: file:PATH, env:NAME or command:PROGRAM"));
    }

    let setting = BTreeMap::from([("auth".to_owned(), source.to_owned())]);
    spec.without("profile").with(&setting).map_err(usage)
}

/// Opens an existing backend, without entering it in the volume's registry.
fn open(volume: &Volume, spec: &BackendSpec) -> Result<Arc<dyn Backend>, BackendError> {
    let mountpoint = None;
    let may_create = false;
    let opened = open_backend(spec, &volume.dir, mountpoint, may_create)
        .map_err(|error| BackendError::new(ErrorKind::Other, error.to_string()))?;
    Ok(wrap_backend(volume, opened?, spec))
}

/// A guard that makes a backend use the other keys. Dropping it restores the usual ones.
pub(crate) struct OtherKeys<'v> {
    volume: &'v Volume,
    id: &'v BackendId,
}

impl<'v> OtherKeys<'v> {
    /// Reopens the backend `id` with the keys from `source`.
    pub fn install(volume: &'v Volume, id: &'v BackendId, source: &str) -> Result<Self> {
        let spec = volume.registry.spec_of(id);
        let spec = spec.ok_or_else(|| not_found(format!("`{id}` is not a backend")))?;
        let opened = open(volume, &with_keys_of(&spec, source)?).map_err(|error| {
            failed(error).after(&format!("cannot open backend \"{id}\" with the keys of --auth"))
        })?;

        volume.registry.replace_handle(id, Ok(opened));
        Ok(Self { volume, id })
    }
}

impl Drop for OtherKeys<'_> {
    fn drop(&mut self) {
        let registry = &self.volume.registry;
        // The lock keeps the backend's settings from changing while it is reopened.
        let _membership_lock = registry.arrange();
        if let Some(spec) = registry.spec_of(self.id) {
            registry.replace_handle(self.id, open(self.volume, &spec));
        }
    }
}
