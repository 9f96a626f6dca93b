//! Prepares a volume folder before its node joins a cluster.

use std::path::Path;
use std::time::{Duration, Instant};

use super::directory::{Directory, FOUNDER_LEASE, VolumeRecord};
use super::etcd_members::EtcdError;
use super::lease::check_volume;
pub(crate) use super::node::ClusterOptions;
use super::store_access::as_guest;
use crate::backends::peer::members::{Route, node_of, set_route, url_of};
use crate::backends::{BackendSpec, open};
use crate::config::{Config, LocalChange, Settings};
use crate::protocol::operations::status::cluster::ClusterRole;
use crate::runtime::{Bridge, Shutdown};
use crate::types::Suggestion;
use crate::types::error::{Result, busy, failed, usage};
use crate::volume::backend::keys::{Ask, key_files};
use crate::volume::follow::create::{create_follower, set_credentials};
use crate::volume::follow::settings::listed_backends;
use crate::volume::identity::Identity;
use crate::volume::recovery::existing_volumes;
use crate::volume::startup::{Intent, StartOptions};
use crate::volume::{RecoverOptions, Volume, VolumeMode};

/// Exists in the folder of a volume that has been mounted in a cluster.
pub(super) const NODE_FOLDER: &str = "cluster";

const FOUNDER_POLL: Duration = Duration::from_millis(200);

/// Returns whether a volume folder has ever been mounted in a cluster.
pub(crate) fn has_joined(dir: &Path) -> bool {
    dir.join(NODE_FOLDER).exists()
}

/// A node that is about to join.
pub(crate) struct Joining<'j> {
    pub dir: &'j Path,
    pub options: &'j ClusterOptions,
    /// The backends of a new volume, or else this node's credentials for the volume's.
    pub backends: &'j [String],
    pub local: LocalChange,
    pub ask: Ask<'j>,
    pub start: &'j StartOptions,
}

impl Joining<'_> {
    /// Creates the folder from the cluster's volume, or checks that it holds that volume. For the
    /// cluster's first node, calls `prepare_volume` with the backends and registers the result.
    pub fn prepare(&self, prepare_volume: impl FnOnce(&[String]) -> Result<()>) -> Result<()> {
        let dir = self.dir;
        let name = &self.options.url.name;
        let directory = Directory::new(&self.options.url).map_err(usage)?;
        let bridge = Bridge::start(1).map_err(failed)?;
        let was_member = has_joined(dir) && Identity::exists(dir);
        let start = Instant::now();
        let (view, reservation) = loop {
            let view = match bridge.block_on(directory.read()) {
                Err(EtcdError::Unreachable(_)) if was_member => {
                    return set_credentials(dir, self.backends);
                }
                view => view?,
            };
            if let Some(volume) = &view.volume {
                if !Identity::exists(dir) {
                    self.load(volume)?;
                }
                check_volume(&view, name, Identity::load(dir)?.id)?;
                self.add_missed_backends(volume)?;
                return set_credentials(dir, self.backends);
            }
            if was_member {
                // etcd has lost its data. The next leader registers the volume again.
                return set_credentials(dir, self.backends);
            }
            if self.options.role == ClusterRole::Leecher
                || (self.backends.is_empty()
                    && self.options.store.is_none()
                    && !Identity::exists(dir))
            {
                return Err(usage(format!(
                    "etcd has no cluster \"{name}\"\n\
                 hint: check the name, or start the cluster on a master with its --backend URLs or --store"
                )));
            }
            if self.options.store.is_some() && !view.nodes.is_empty() && !Identity::exists(dir) {
                return Err(busy(format!(
                    "cluster \"{name}\" has nodes, but no leader has registered its volume"
                ))
                .with_hint(
                    "mount again once `cairn cluster status` shows a leader on one of them",
                ));
            }
            if let Some(lease) = bridge.block_on(directory.reserve_founding(&view))? {
                break (view, lease);
            }
            if start.elapsed() > FOUNDER_LEASE * 2 || Shutdown::default().wait(FOUNDER_POLL) {
                return Err(busy(format!(
                    "another node is creating cluster \"{name}\"; try again"
                )));
            }
        };
        let node = self.options.node_name()?;
        let found = || {
            self.refuse_second_volume()?;
            let mut backends = self.backends.to_vec();
            if let Some(store) = &self.options.store {
                let domain = [("domain".to_owned(), format!("cairn:{node}"))].into();
                let store = store.with(&domain).map_err(usage)?;
                set_route(&node, Some(Route::Direct(open(&store, true).map_err(failed)?)));
                backends.push(url_of(&node));
            }
            prepare_volume(&backends)?;
            let volume = self.publish()?;
            if bridge.block_on(directory.set_volume(&view, &volume))? {
                return Ok(());
            }
            check_volume(&bridge.block_on(directory.read())?, name, volume.id)
        };
        let result = found();
        set_route(&node, None);
        if let Err(error) = bridge.block_on(directory.etcd.revoke(reservation)) {
            tracing::debug!(%error, "cannot end the reservation; it will expire");
        }
        result
    }

    /// Accepts the credentials of a backend that was added while this node was down.
    fn add_missed_backends(&self, volume: &VolumeRecord) -> Result<()> {
        let mut specs = Settings::load(self.dir).map_err(usage)?.config.backends;
        for given in self.backends.iter().flat_map(|url| BackendSpec::parse(url, &[])) {
            if let Some(listed) =
                listed_backends(&volume.list.backends).find(|one| one.is_same_place(&given))
                && specs.iter().all(|own| own.id != listed.id && !own.is_same_place(&listed))
            {
                specs.push(listed);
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
        let plain = existing_volumes(&urls)?.pop().map(|(url, _)| url);
        let Some(url) = plain.as_ref().or_else(|| self.backends.iter().find(is_encrypted)) else {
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
        let record = VolumeRecord::of(&volume);
        let written = volume.checkpointer.checkpoint(false).map_err(failed);
        volume.close()?;
        written.and(record)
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
        let mut urls = self.backends.to_vec();
        let given: Vec<_> = urls.iter().flat_map(|url| BackendSpec::parse(url, &[])).collect();
        for spec in listed_backends(&volume.list.backends) {
            if !given.iter().any(|own| own.is_same_place(&spec)) {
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
