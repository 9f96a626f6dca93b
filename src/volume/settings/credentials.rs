//! Gives a node the sources of credentials with which other nodes of its cluster open a backend.
//!
//! A source is a reference, such as `auth=file:PATH`, and the secret must already be on this
//! machine. Sources travel only between the nodes, never through etcd or a backend. A node keeps
//! its own while they work, and takes another's only if that works here, for the same servers.

use cairnfs_backends::peer::members::node_of;
use cairnfs_backends::{BackendError, BackendSpec, Condition, ErrorKind};
use cairnfs_base::types::error::{Result, failed};
use cairnfs_metadata::EventKind;

use super::unconfirmed::Unconfirmed;
use crate::backend::connect::open_backend;
use crate::config::Config;
use crate::handle::Volume;
use crate::record_event;

/// Returns `false` for directories and the stores of nodes, which take no credentials.
fn may_need_credentials(spec: &BackendSpec) -> bool {
    spec.path().is_none() && node_of(&spec.url).is_none()
}

fn is_open(volume: &Volume, spec: &BackendSpec) -> bool {
    volume.registry.get(&spec.id).is_some()
}

/// Returns the backends whose settings this node offers to the others.
pub fn open_backends(volume: &Volume) -> Vec<BackendSpec> {
    let mut specs = volume.registry.specs();
    specs.retain(|spec| may_need_credentials(spec) && is_open(volume, spec));
    specs
}

/// Returns the backends that take credentials and are not open, so this node may lack them.
pub fn closed_backends(volume: &Volume) -> Vec<BackendSpec> {
    let mut specs = volume.registry.specs();
    specs.retain(|spec| may_need_credentials(spec) && !is_open(volume, spec));
    specs
}

/// Returns whether the credentials of `other` are meant for the servers of `own`.
pub fn is_counterpart(own: &BackendSpec, other: &BackendSpec) -> bool {
    own.id == other.id && own.is_same_backend(other) && own.has_servers_of(other)
}

/// Tries to open an existing backend for reading, and returns the error if that fails.
fn open_error(volume: &Volume, spec: &BackendSpec) -> Result<Option<BackendError>> {
    let mountpoint = None;
    let create = false;
    Ok(open_backend(&spec.read_only(), &volume.dir, mountpoint, create)?.err())
}

/// Tries to open the backend `own`, which other nodes have open with the settings in `others`.
/// Returns the error if it suggests that this node lacks credentials, and `None` if the backend
/// opens or an outage may explain the error.
pub fn refusal(
    volume: &Volume,
    own: &BackendSpec,
    others: &[BackendSpec],
) -> Result<Option<BackendError>> {
    let has_sources = |spec: &BackendSpec| !spec.local_sources().is_empty();
    let lacks_sources = !has_sources(own) && others.iter().any(has_sources);
    Ok(open_error(volume, own)?.filter(|error| match error.kind {
        // Missing encryption keys are fetched separately.
        _ if Condition::MissingKey.is_cause_of(error) => false,
        // These may be an outage. They point to credentials only if this node has none, and others
        // do.
        ErrorKind::Unavailable | ErrorKind::Timeout | ErrorKind::Throttled => lacks_sources,
        _ => true,
    }))
}

/// Replaces the sources of `own` with the first of `allowed` that work here. Returns whether any
/// do.
pub fn adopt(volume: &Volume, own: &BackendSpec, allowed: &[BackendSpec]) -> Result<bool> {
    for other in allowed.iter().filter(|other| is_counterpart(own, other)) {
        let changed = own.with_auth_of(other);
        if let Some(error) = open_error(volume, &changed)? {
            tracing::debug!(%error, backend = %own.id, "another node's credentials do not work here");
        } else if replace_spec(volume, own, changed)? {
            let detail = "uses the source of credentials of another node";
            record_event(volume, EventKind::SettingChanged, own.id.as_str(), detail);
            volume.replicator.probe_now(&own.id);
            return Ok(true);
        }
    }

    Ok(false)
}

/// Tries the sources that the owner has confirmed, for each backend that is not open.
pub fn adopt_confirmed(volume: &Volume) -> Result<()> {
    let confirmed = Unconfirmed::load(&volume.dir)?.confirmed_credentials;
    for own in closed_backends(volume) {
        adopt(volume, &own, &confirmed)?;
    }
    Ok(())
}

/// Replaces the settings of a backend, in `cairn.toml` and in the running volume. Returns `false`
/// if the backend was changed, or the session replaced, in the meantime.
fn replace_spec(volume: &Volume, old: &BackendSpec, new: BackendSpec) -> Result<bool> {
    let _membership_lock = volume.registry.arrange();
    let mut specs = volume.registry.specs();
    let Some(spec) = specs.iter_mut().find(|spec| *spec == old) else { return Ok(false) };
    if volume.shutdown.is_triggered() {
        return Ok(false);
    }

    spec.clone_from(&new);
    Config::set_backends(&volume.dir, &specs).map_err(failed)?;
    volume.registry.change(new, Err(BackendError::new(ErrorKind::Unavailable, "not opened yet")));
    Ok(true)
}
