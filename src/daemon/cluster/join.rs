//! Prepares a volume folder before its node joins a cluster.
//!
//! The first node *founds* the cluster: it creates or opens the volume, and registers it in etcd. A
//! later node reads that record, and builds its own folder from one of the volume's backends.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::directory::{Directory, FOUNDER_LEASE, View, VolumeRecord};
use super::etcd_members::EtcdError;
use super::exposure::Exposure;
use super::lease::check_volume;
pub(crate) use super::node::ClusterOptions;
use super::store_access::as_guest;
pub(crate) use super::store_access::reach_stores;
use cairnfs_backends::journal::vote::InSyncSet;
use cairnfs_backends::node::stored_vote;
use cairnfs_backends::peer::members::{Route, node_of, set_route, url_of};
use cairnfs_backends::{Backend, BackendSpec, open};
use cairnfs_base::runtime::{Bridge, Shutdown};
use cairnfs_base::types::Suggestion;
use cairnfs_base::types::error::{Result, busy, failed, usage};
use cairnfs_volume::backend::keys::{CredentialPrompt, key_files};
use cairnfs_volume::config::{Config, LocalChange, Settings};
use cairnfs_volume::follow::cluster::{NODE_FOLDER, RememberedCluster};
use cairnfs_volume::follow::create::{create_follower, set_credentials};
use cairnfs_volume::follow::settings::listed_backends;
use cairnfs_volume::identity::Identity;
use cairnfs_volume::protocol::operations::status::cluster::ClusterRole;
use cairnfs_volume::recovery::existing_volumes;
use cairnfs_volume::startup::{Intent, StartOptions};
use cairnfs_volume::{RecoverOptions, Volume, VolumeMode};

use super::url::ClusterUrl;

/// The advice for a node that cannot reach its cluster.
pub(crate) const ALONE_HINT: &str =
    "if the cluster is gone for good, unmount every node and mount one with --no-cluster";

/// The interval at which etcd is read while another node creates or registers the volume.
const FOUNDER_POLL: Duration = Duration::from_millis(200);
/// The time for which a node waits for an elected leader to register its volume.
const REGISTRATION_WAIT: Duration = Duration::from_secs(30);

/// Returns whether a volume folder has ever been mounted in a cluster.
pub(crate) fn has_joined(dir: &Path) -> bool {
    dir.join(NODE_FOLDER).exists()
}

/// Returns whether a folder has been a cluster's node, and has the nodes' stores among its
/// backends. Outside the cluster it cannot fence their writer, and would become a second one.
pub(crate) fn needs_cluster(dir: &Path) -> Result<bool> {
    if !has_joined(dir) {
        return Ok(false);
    }
    let backends = Settings::load(dir).map_err(usage)?.config.backends;
    Ok(backends.iter().any(|spec| node_of(&spec.url).is_some()))
}

/// Fails if an unmounted volume must not be changed, because its cluster would not get the change.
pub(crate) fn refuse_outside_cluster(dir: &Path) -> Result<()> {
    if !needs_cluster(dir)? {
        return Ok(());
    }

    let mut mount = Suggestion::cairn("mount MOUNTPOINT");
    if RememberedCluster::load(dir)?.is_none() {
        mount = mount.words("--cluster URL --store DIR");
    }
    Err(usage("the volume is not mounted, and its cluster would not get this change").with_hint(
        format!("run this on a mounted node, or rejoin first with {}; {ALONE_HINT}", mount.on(dir)),
    ))
}

/// Ends the voting of an earlier cluster, if `store` has been part of one.
///
/// A recovered store still names the voters of its former cluster, which have no say in this one.
/// An empty in-sync set of a later epoch supersedes them, as in a forced promotion.
fn end_former_voting(
    store: &dyn Backend,
    volume: &VolumeRecord,
    directory: &Directory,
    bridge: &Bridge,
    view: &View,
) -> Result<()> {
    let Some(journal) = store.journal() else { return Ok(()) };
    let vote = bridge.block_on(stored_vote(journal, volume.id)).map_err(failed)?;
    let empty_set = InSyncSet { epoch: vote.epoch() + 1, ..InSyncSet::default() };
    if vote.in_sync.is_some() && !bridge.block_on(directory.set_in_sync(view, &empty_set))? {
        return Err(busy("another node has just been elected; mount again"));
    }
    Ok(())
}

/// Fails if the volume has ignore rules, whose files the other nodes could not read.
pub(super) fn refuse_ignore_rules(volume: &Volume) -> Result<()> {
    let ignored = &volume.namespace.ignored;
    if ignored.rules()?.is_empty() && ignored.pending_walks()?.is_empty() {
        return Ok(());
    }
    let problem = "a volume with ignore rules cannot join a cluster, because the other nodes could \
                   not read the ignored files";
    Err(usage(problem).with_hint(format!(
        "{} lists the rules, and `cairn ignore rm` removes them",
        Suggestion::cairn("ignore ls").on(&volume.dir)
    )))
}

/// A node that is about to join.
pub(crate) struct Joining<'j> {
    pub dir: &'j Path,
    pub options: &'j ClusterOptions,
    /// The backends of a new volume, or else this node's credentials for the volume's.
    pub backends: &'j [String],
    pub local: LocalChange,
    /// Prompts the user for the credential of an encrypted backend.
    pub ask: CredentialPrompt<'j>,
    pub start: &'j StartOptions,
    /// Whether `--trust-network` was given. A new volume has no settings yet that could say so.
    pub trusts_network: bool,
}

impl Joining<'_> {
    /// Creates the folder from the cluster's volume, or checks that it holds that volume. For the
    /// cluster's first node, calls `prepare_volume` with the backends and registers the result.
    pub fn prepare(&self, prepare_volume: impl FnOnce(&[String]) -> Result<()>) -> Result<()> {
        let dir = self.dir;
        let name = &self.options.url.name;
        let directory = Directory::new(&self.options.url).map_err(usage)?;
        let bridge = Bridge::start(1)?;
        let was_member = has_joined(dir) && Identity::exists(dir);
        let start = Instant::now();
        let (view, reservation) = loop {
            let view = match bridge.block_on(directory.read()) {
                // A former member has the volume already, so it can proceed without etcd.
                Err(EtcdError::Unreachable(_)) if was_member => {
                    // The cluster may turn out to be new, and only its URL can be judged.
                    if !self.trusts_network && self.is_remembered_cluster() == Some(false) {
                        Exposure::new(&self.options.url, dir).refuse_new_cluster()?;
                    }
                    return set_credentials(dir, self.backends);
                }
                view => view?,
            };

            if let Some(volume) = &view.volume {
                return self.join_existing(&view, volume, was_member);
            }

            if was_member {
                // etcd has lost its data, or is another one. The next leader registers the volume.
                if self.is_remembered_cluster() != Some(true) {
                    self.refuse_open_etcd(&directory, &bridge)?;
                }
                self.convert_store()?;
                return set_credentials(dir, self.backends);
            }

            // A leader that has just been elected is about to register its volume.
            if view.leader.is_some()
                && start.elapsed() < REGISTRATION_WAIT
                && !Shutdown::default().wait(FOUNDER_POLL)
            {
                continue;
            }

            self.check_can_found(&view)?;
            self.refuse_open_etcd(&directory, &bridge)?;

            if let Some(lease) = bridge.block_on(directory.reserve_founding(&view))? {
                break (view, lease);
            }
            if start.elapsed() > FOUNDER_LEASE * 2 || Shutdown::default().wait(FOUNDER_POLL) {
                return Err(busy(format!(
                    "another node is creating cluster \"{name}\"; try again"
                )));
            }
        };

        let result = self.found_cluster(&directory, &bridge, &view, prepare_volume);
        set_route(&self.options.url.node_name()?, None);
        if let Err(error) = bridge.block_on(directory.etcd.revoke(reservation)) {
            tracing::debug!(%error, "cannot end the reservation; it will expire");
        }
        result
    }

    /// Loads the cluster's volume into the folder, or checks that the folder holds it.
    fn join_existing(&self, view: &View, volume: &VolumeRecord, was_member: bool) -> Result<()> {
        if !Identity::exists(self.dir) {
            self.load(volume)?;
        }
        check_volume(view, &self.options.url.name, Identity::load(self.dir)?.id, was_member)?;
        self.convert_store()?;
        self.add_missed_backends(volume)?;
        set_credentials(self.dir, self.backends)
    }

    /// Fails unless this node may create the volume of a cluster that has none.
    fn check_can_found(&self, view: &View) -> Result<()> {
        let name = &self.options.url.name;
        let has_no_storage = self.backends.is_empty() && self.options.store.is_none();
        if self.options.role == ClusterRole::Leecher
            || (has_no_storage && !Identity::exists(self.dir))
        {
            return Err(usage(format!("etcd has no cluster \"{name}\"")).with_hint(
                "check the name, or start the cluster on a master with its --backend URLs or \
                 --store",
            ));
        }

        if self.options.store.is_some() && !view.nodes.is_empty() && !Identity::exists(self.dir) {
            let problem =
                format!("cluster \"{name}\" has nodes, but no leader has registered its volume");
            let hint = "mount again once `cairn cluster status` shows a leader on one of them";
            return Err(busy(problem).with_hint(hint));
        }
        Ok(())
    }

    /// Fails if anyone could join a cluster on this etcd, unless the owner trusts the network.
    fn refuse_open_etcd(&self, directory: &Directory, bridge: &Bridge) -> Result<()> {
        let exposure = Exposure::new(&self.options.url, self.dir);
        if self.trusts_network || exposure.is_network_trusted() {
            return Ok(());
        }

        let probed = bridge.block_on(exposure.refresh(directory));
        probed.map_err(|error| error.after("cannot find out whether etcd is open"))?;
        exposure.refuse_new_cluster()
    }

    /// Returns whether the volume remembers a cluster of this name on one of these etcd members, or
    /// `None` if it remembers none. A record that cannot be read counts as none, because this mount
    /// replaces it.
    fn is_remembered_cluster(&self) -> Option<bool> {
        let remembered: ClusterUrl = RememberedCluster::load(self.dir).ok()??.url.parse().ok()?;
        let url = &self.options.url;
        let shares_member =
            url.endpoints.iter().any(|member| remembered.endpoints.contains(member));
        Some(remembered.name == url.name && shares_member)
    }

    /// Prepares the volume of the cluster's first node, and registers it.
    fn found_cluster(
        &self,
        directory: &Directory,
        bridge: &Bridge,
        view: &View,
        prepare_volume: impl FnOnce(&[String]) -> Result<()>,
    ) -> Result<()> {
        self.refuse_second_volume()?;
        let node = self.options.url.node_name()?;
        let mut backends = self.backends.to_vec();
        let mut own_store = None;
        if let Some(store) = &self.options.store {
            let domain = [("domain".to_owned(), format!("cairn:{node}"))].into();
            let create = true;
            let store = open(&store.with(&domain).map_err(usage)?, create).map_err(failed)?;
            set_route(&node, Some(Route::Direct(Arc::clone(&store))));
            backends.push(url_of(&node));
            own_store = Some(store);
        }

        let backends_before_conversion = self.convert_store()?;
        let published = prepare_volume(&backends).and_then(|()| self.publish());
        if published.is_err()
            && let Some(specs) = backends_before_conversion
        {
            Config::set_backends(self.dir, &specs).map_err(failed)?;
        }
        let volume = published?;

        if let Some(store) = &own_store {
            end_former_voting(store.as_ref(), &volume, directory, bridge, view)?;
        }

        if bridge.block_on(directory.set_volume(view, &volume))? {
            return Ok(());
        }
        let view = bridge.block_on(directory.read())?;
        let was_member = false;
        check_volume(&view, &self.options.url.name, volume.id, was_member)
    }

    /// Turns a plain directory backend at the path of `--store` into this node's store.
    ///
    /// A recovery leaves such a backend in the settings, and the other nodes would look for its
    /// path on their own disks. Returns the previous backends if the settings were changed.
    fn convert_store(&self) -> Result<Option<Vec<BackendSpec>>> {
        let Some(store) = &self.options.store else { return Ok(None) };
        if !Identity::exists(self.dir) {
            return Ok(None);
        }

        let peer_url = url_of(&self.options.url.node_name()?);
        let peer_spec = BackendSpec::parse(&peer_url, &[]).map_err(usage)?;
        let previous_specs = Settings::load(self.dir).map_err(usage)?.config.backends;
        if previous_specs.iter().any(|spec| spec.is_same_location(&peer_spec)) {
            return Ok(None);
        }

        let mut specs = previous_specs.clone();
        let is_store =
            |spec: &&mut BackendSpec| spec.is_same_location(store) && !spec.is_encrypted();
        let Some(spec) = specs.iter_mut().find(is_store) else { return Ok(None) };
        *spec = spec.moved_to(&peer_spec);
        Config::set_backends(self.dir, &specs).map_err(failed)?;
        Ok(Some(previous_specs))
    }

    /// Adds each supplied backend that etcd lists but the folder's settings lack. Such a backend
    /// was added while this node was down.
    fn add_missed_backends(&self, volume: &VolumeRecord) -> Result<()> {
        let mut specs = Settings::load(self.dir).map_err(usage)?.config.backends;
        for supplied_spec in self.backends.iter().flat_map(|url| BackendSpec::parse(url, &[])) {
            if let Some(listed_spec) = listed_backends(&volume.list.backends)
                .find(|spec| spec.is_same_location(&supplied_spec))
                && specs
                    .iter()
                    .all(|own| own.id != listed_spec.id && !own.is_same_location(&listed_spec))
            {
                specs.push(listed_spec);
                Config::set_backends(self.dir, &specs).map_err(failed)?;
            }
        }

        Ok(())
    }

    /// Fails if a new volume would be created beside an existing one. That one is not loaded,
    /// because it may be in use under another cluster's name.
    fn refuse_second_volume(&self) -> Result<()> {
        if Identity::exists(self.dir) {
            return Ok(());
        }

        let is_encrypted = |url: &&String| {
            BackendSpec::parse(url, &[])
                .is_ok_and(|spec| key_files(&spec).is_ok_and(|files| !files.is_empty()))
        };
        let store = self.options.store.iter().map(|store| store.url.clone());
        let urls: Vec<_> = self.backends.iter().cloned().chain(store).collect();
        let unencrypted_url = existing_volumes(&urls)?.pop().map(|(url, _)| url);
        let Some(url) =
            unencrypted_url.as_ref().or_else(|| self.backends.iter().find(is_encrypted))
        else {
            return Ok(());
        };

        let name = &self.options.url.name;
        let recover = Suggestion::cairn("recover --from").arg(url).on(self.dir);
        let problem =
            format!("etcd has no cluster \"{name}\", but a backend already holds a volume");
        Err(usage(problem).with_hint(format!(
            "check the name; if etcd has lost its data, first mount a node that has been a member, \
             or else run {recover} and mount again"
        )))
    }

    /// Makes sure that nobody else has the volume mounted, and that its backends have a checkpoint.
    fn publish(&self) -> Result<VolumeRecord> {
        let config = Settings::load(self.dir).map_err(usage)?;
        if config.backends.is_empty() {
            return Err(usage(
                "a cluster needs a backend that all of its nodes reach; add --backend URL",
            ));
        }

        let intent =
            if self.start.intent == Intent::TakeOver { Intent::TakeOver } else { Intent::Own };
        let start = StartOptions { intent, ..self.start.clone() };
        let volume = Volume::start(self.dir, &VolumeMode::default(), &start)?;
        let record = refuse_ignore_rules(&volume).and_then(|()| VolumeRecord::of(&volume));
        let as_base = false;
        let checkpoint_result = volume.checkpointer.checkpoint(as_base).map_err(failed);
        volume.close()?;
        checkpoint_result.and(record)
    }

    /// Creates a follower's folder from the first of the volume's backends that works.
    fn load(&self, volume: &VolumeRecord) -> Result<()> {
        let create = |from| {
            create_follower(
                self.dir,
                &RecoverOptions { from, volume_id: Some(volume.id), local: self.local },
                self.ask,
            )
        };

        let stores: Vec<_> = listed_backends(&volume.list.backends)
            .filter(|spec| node_of(&spec.url).is_some())
            .collect();
        if !stores.is_empty() {
            return as_guest(&self.options.url, &stores, |store| create(store.url.clone()));
        }

        // Try the supplied URLs first, because those in etcd have no credentials.
        let mut urls = self.backends.to_vec();
        let supplied_specs: Vec<_> =
            urls.iter().flat_map(|url| BackendSpec::parse(url, &[])).collect();
        for spec in listed_backends(&volume.list.backends) {
            if !supplied_specs.iter().any(|own| own.is_same_location(&spec)) {
                urls.push(spec.url);
            }
        }

        let mut first_failure = None;
        for from in urls {
            match create(from) {
                Ok(()) => return Ok(()),
                Err(failure) => first_failure = first_failure.or(Some(failure)),
            }
        }

        let error = first_failure.unwrap_or_else(|| failed("it has no backend"));
        let hint = "etcd holds no credentials; pass this node's with --backend URL";
        Err(error.after("cannot load the cluster's volume").with_hint(hint))
    }
}
