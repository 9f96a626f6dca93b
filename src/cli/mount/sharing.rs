//! `cairn mount --follow` and `--cluster`: their options, and the preparation of the volume folder.
//!
//! A follower is a read-only mount that tracks a backend which another machine writes. A node of a
//! cluster shares the volume with others, and writes only while it leads or forwards to the leader.
//! A volume remembers its cluster, so a later mount rejoins without the options.

use std::fmt::Display;
use std::path::Path;

use cairnfs_backends::{BackendSpec, refuse_overlap};
use cairnfs_base::types::error::{Error, ErrorCode, Result, failed, usage};
use cairnfs_volume::RecoverOptions;
use cairnfs_volume::config::{Config, LocalChange, LocalRole};
use cairnfs_volume::follow::cluster::RememberedCluster;
use cairnfs_volume::follow::create::{create_follower, set_credentials};
use cairnfs_volume::identity::Identity;
use cairnfs_volume::protocol::operations::status::cluster::ClusterRole;
use cairnfs_volume::startup::StartOptions;
use url::Url;

use super::options::Options;
use crate::cli::args::mount::Mount;
use crate::cli::args::path::expand_home;
use crate::cli::client::mounts;
use crate::cli::key::passphrase::UnlockOptions;
use crate::daemon::Sharing;
use crate::daemon::cluster::join::{
    ALONE_HINT, ClusterOptions, Joining, has_joined, needs_cluster,
};

/// Returns the URL of the backend to follow, from `--follow` or else from `-o follow=`.
pub(super) fn followed_url<'r>(request: &'r Mount, options: &'r Options) -> Option<&'r String> {
    request.follow.as_ref().or(options.follow.as_ref())
}

/// Converts the directory of `--store` to a backend. It must be local, and outside any Cairn mount.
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

/// Completes the options of a mount that names no cluster with those that the volume remembers.
pub(super) fn recall_cluster(dir: &Path, request: &Mount, options: &mut Options) -> Result<()> {
    let skips_cluster = request.no_cluster || options.no_cluster;
    if request.cluster.is_some() || options.cluster.is_some() {
        if skips_cluster {
            return Err(usage("cluster= and no_cluster exclude each other"));
        }
        return Ok(());
    }
    let is_read_only =
        request.read_only || options.read_only || followed_url(request, options).is_some();
    if skips_cluster || is_read_only || !Identity::exists(dir) {
        return Ok(());
    }

    let hint = format!("join it with --cluster URL and its other options; {ALONE_HINT}");
    let remembered = RememberedCluster::load(dir)
        .map_err(|error| error.after("cannot find the volume's cluster").with_hint(&hint))?;
    let Some(cluster) = remembered else {
        if needs_cluster(dir)? {
            let problem = "the volume is on the stores of a cluster, but does not remember which";
            return Err(usage(problem).with_hint(hint));
        }
        return Ok(());
    };

    apply_remembered(cluster, request, options)
}

/// Fills in the options from a remembered cluster. Options that were given take precedence.
fn apply_remembered(
    cluster: RememberedCluster,
    request: &Mount,
    options: &mut Options,
) -> Result<()> {
    let store = cluster.store.map(|url| BackendSpec::parse(&url, &[])).transpose();
    let store = store.map_err(usage)?.as_ref().and_then(BackendSpec::path);
    options.cluster = Some(cluster.url);
    options.store = options.store.take().or(store);
    let role_in_options = *options.role.get_or_insert(cluster.role);
    let role = request.role.unwrap_or(role_in_options);
    options.forwards_writes |= cluster.forwards && role != ClusterRole::Leecher;
    // A restriction such as `nosuid` is restored unless it, or its opposite (`suid`), was given.
    for flag in cluster.restrictions {
        let opposite = flag.strip_prefix("no");
        let is_given = |word: &String| *word == flag || Some(word.as_str()) == opposite;
        if !options.kernel.iter().any(is_given) {
            options.kernel.push(flag);
        }
    }
    Ok(())
}

/// Returns whether the mount is on its own, follows a backend, or joins a cluster. Fails if its
/// options contradict each other.
pub(super) fn sharing_of(request: &Mount, options: &Options) -> Result<Sharing> {
    let role = request.role.or(options.role);
    let store = request.store.as_ref().or(options.store.as_ref());
    let cluster_url = request.cluster.as_ref().or(options.cluster.as_ref());
    match (followed_url(request, options), cluster_url) {
        (Some(_), Some(_)) => Err(usage("a mount either follows a backend or joins a cluster")),
        (_, None) if role.is_some() => Err(usage("role= needs cluster=")),
        (_, None) if store.is_some() => Err(usage("--store needs --cluster")),
        (_, None) if request.trust_network => Err(usage("--trust-network needs --cluster")),
        (_, None) if options.forwards_writes => Err(usage("writes=forward needs --cluster")),
        _ if options.forwards_writes && role == Some(ClusterRole::Leecher) => {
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
                forwards: options.forwards_writes,
                role: role.unwrap_or_default(),
            })))
        }
    }
}

/// Creates the folder of a follower or a node, or gives an existing one its credentials.
/// `prepare_volume` prepares the volume of a cluster's first node, with these local store options.
pub(super) fn prepare_shared(
    dir: &Path,
    request: &Mount,
    options: &Options,
    sharing: &Sharing,
    start: &StartOptions,
    prepare_volume: impl FnOnce(&[String], LocalChange) -> Result<()>,
) -> Result<()> {
    let unlock = UnlockOptions::default();
    let local = request.local.change();
    let get_credential = || unlock.credential();
    if let Sharing::Cluster(options) = sharing {
        if let Some(store) = options.store.as_ref().and_then(BackendSpec::path) {
            refuse_overlap(&store, dir, Some(&request.mountpoint))
                .map_err(|error| usage(format!("--store: {error}")))?;
        }

        // A node's local store counts as a copy only while that node leads, so a new volume's
        // local store is a cache by default.
        let role = local.role.or((!Identity::exists(dir)).then_some(LocalRole::Cache));
        let joining = Joining {
            dir,
            options,
            backends: &request.backends,
            local,
            ask: &get_credential,
            start,
            trusts_network: request.trust_network,
        };
        let prepared =
            joining.prepare(|backends| prepare_volume(backends, LocalChange { role, ..local }));

        // Suggest mounting alone only to a node that has joined before. A usage error keeps its
        // own hint.
        let is_unreachable = |error: &Error| error.code != ErrorCode::Usage && has_joined(dir);
        prepared.map_err(|error| {
            if is_unreachable(&error) { error.with_hint(ALONE_HINT) } else { error }
        })?;

        if request.trust_network {
            Config::trust_network(dir).map_err(failed)?;
        }
        return Ok(());
    }

    let backend_url = followed_url(request, options);
    if let Some(from) = backend_url
        && !Identity::exists(dir)
    {
        let volume_id = request.volume_id.as_deref().map(str::parse).transpose();
        let volume_id = volume_id.map_err(|error| usage(format!("--volume-id: {error}")))?;
        create_follower(
            dir,
            &RecoverOptions { from: from.clone(), volume_id, local },
            &get_credential,
        )?;
        return set_credentials(dir, &request.backends);
    }
    set_credentials(dir, backend_url.into_iter().chain(&request.backends))
}
