//! `cairn mount --follow` and `--cluster`: their options, and the preparation of the volume folder.

use std::fmt::Display;
use std::path::Path;

use url::Url;

use super::options::Options;
use crate::backends::{BackendSpec, refuse_overlap};
use crate::cli::args::mount::Mount;
use crate::cli::args::path::expand_home;
use crate::cli::client::mounts;
use crate::cli::key::passphrase::UnlockOptions;
use crate::config::{LocalChange, LocalRole};
use crate::daemon::Sharing;
use crate::daemon::cluster::join::{ClusterOptions, Joining};
use crate::protocol::operations::status::cluster::ClusterRole;
use crate::types::error::{Result, usage};
use crate::volume::RecoverOptions;
use crate::volume::follow::create::{create_follower, set_credentials};
use crate::volume::identity::Identity;
use crate::volume::startup::StartOptions;

fn followed<'r>(request: &'r Mount, options: &'r Options) -> Option<&'r String> {
    request.follow.as_ref().or(options.follow.as_ref())
}

fn store_spec(dir: &Path) -> Result<BackendSpec> {
    let invalid = |cause: &dyn Display| usage(format!("--store {}: {cause}", dir.display()));
    if dir.to_string_lossy().contains("://") {
        return Err(usage(
            "--store takes a directory of this machine; add other storage with --backend URL",
        ));
    }
    let path =
        std::path::absolute(expand_home(dir.to_owned())?).map_err(|error| invalid(&error))?;
    if let Some(mount) = mounts().into_iter().find(|mount| path.starts_with(&mount.mountpoint)) {
        return Err(invalid(&format!(
            "it is inside the cairn mount {}",
            mount.mountpoint.display()
        )));
    }
    let url = Url::from_file_path(path).map_err(|()| invalid(&"not a valid path"))?;
    let spec = BackendSpec::parse(url.as_str(), &[]).map_err(|error| invalid(&error.reason))?;
    spec.check_parent().map_err(|error| invalid(&error.reason))?;
    Ok(spec)
}

pub(super) fn sharing_of(request: &Mount, options: &Options) -> Result<Sharing> {
    let role = request.role.or(options.role);
    let store = request.store.as_ref().or(options.store.as_ref());
    match (followed(request, options), request.cluster.as_ref().or(options.cluster.as_ref())) {
        (Some(_), Some(_)) => Err(usage("a mount either follows a backend or joins a cluster")),
        (_, None) if role.is_some() => Err(usage("role= needs cluster=")),
        (_, None) if store.is_some() => Err(usage("--store needs --cluster")),
        (_, None) if options.forwards => Err(usage("writes=forward needs --cluster")),
        _ if options.forwards && role == Some(ClusterRole::Leecher) => {
            Err(usage("a leecher may not write; writes=forward needs the role master or worker"))
        }
        (None, None) => Ok(Sharing::None),
        (Some(_), None) => Ok(Sharing::Follow(request.poll)),
        (None, Some(_)) if request.read_only || options.read_only => {
            Err(usage("for a read-only node of a cluster, use the role leecher"))
        }
        (None, Some(url)) => {
            let url = url.parse().map_err(|error| usage(format!("--cluster: {error}")))?;
            let store = store.map(|dir| store_spec(dir)).transpose()?;
            Ok(Sharing::Cluster(Box::new(ClusterOptions {
                url,
                store,
                forwards: options.forwards,
                role: role.unwrap_or_default(),
            })))
        }
    }
}

/// Creates the folder of a follower or a node, or gives an existing one its credentials.
/// `prepare_volume` prepares the volume of a cluster's first node, with these local store options.
pub(super) fn prepare_shared(
    dir: &Path,
    (request, options): (&Mount, &Options),
    (sharing, start): (&Sharing, &StartOptions),
    prepare_volume: impl FnOnce(&[String], LocalChange) -> Result<()>,
) -> Result<()> {
    let (unlock, local) = (UnlockOptions::default(), request.local.change());
    let ask = || unlock.credential();
    if let Sharing::Cluster(options) = sharing {
        if let Some(store) = options.store.as_ref().and_then(BackendSpec::path) {
            refuse_overlap(&store, dir, Some(&request.mountpoint))
                .map_err(|error| usage(format!("--store: {error}")))?;
        }
        // A local copy counts only while its node leads.
        let role = local.role.or((!Identity::exists(dir)).then_some(LocalRole::Cache));
        let joining =
            Joining { dir, options, backends: &request.backends, local, ask: &ask, start };
        return joining.prepare(|backends| prepare_volume(backends, LocalChange { role, ..local }));
    }
    let followed = followed(request, options);
    if let Some(from) = followed.filter(|_| !Identity::exists(dir)) {
        let volume_id = request.volume_id.as_deref().map(str::parse).transpose();
        let volume_id = volume_id.map_err(|error| usage(format!("--volume-id: {error}")))?;
        create_follower(dir, &RecoverOptions { from: from.clone(), volume_id, local }, &ask)?;
        return set_credentials(dir, &request.backends);
    }
    set_credentials(dir, followed.into_iter().chain(&request.backends))
}
