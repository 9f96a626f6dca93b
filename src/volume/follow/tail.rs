//! Keeps the tree of an open follower up to date with the machine that writes the volume.
//!
//! Each update reads the writer's new changes from the backends. A new checkpoint also carries the
//! writer's policies and list of backends, which the follower adopts.
//!
//! In a cluster, the nodes' own disks may be voters. They may hold changes that were never
//! acknowledged. An update therefore stops at the leader's watermark. Without a leader, the tree
//! stays where it is.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cairnfs_backends::peer::members::node_of;
use cairnfs_backends::{BackendError, BackendSpec, ErrorKind};
use cairnfs_base::runtime::{Worker, in_parallel};
use cairnfs_base::types::BackendId;
use cairnfs_base::types::error::{Result, failed};
use cairnfs_metadata::BackendRecord;
use cairnfs_replication::voting::Ballot;
use cairnfs_replication::{
    BackendList, Head, Poll, ReplicationError, Scope, Survey, Tombstone, Watermark,
};

use super::settings::{adopt_settings, listed_backends};
use crate::config::Config;
use crate::handle::Volume;
use crate::startup::{Intent, SURVEY_DEADLINE};

impl Volume {
    /// Prepares a follower's new session. With [`Intent::Follow`], also tries to update its tree.
    pub(crate) fn start_following(&self, intent: Intent) -> Result<()> {
        let Some(follower) = &self.follower else { return Ok(()) };

        // Tell the filesystem which files must be read from their patches.
        let patched_files = follower.patched_files();
        self.vfs.tree_reader().publish(&mut || Ok(patched_files.clone()))?;
        if let Some(head) = follower.progress().head {
            self.checkpointer.show(&head);
        }

        if intent == Intent::Follow
            && let Err(error) = self.catch_up()
        {
            tracing::warn!(%error, "cannot read the writer's changes; showing the last known state");
        }
        Ok(())
    }

    /// Returns how much a follower may show, if the volume has voters.
    fn watermark(&self) -> Result<Option<Watermark>> {
        let Some(peers) = self.registry.peers() else { return Ok(None) };
        let Some(follower) = &self.follower else { return Ok(None) };
        if !self.registry.voting.has_voters() {
            return Ok(None);
        }

        let watermark = peers.watermark();
        if let Err(error) = &watermark {
            follower.note_problem(error.to_string());
        }
        watermark.map_err(failed)
    }

    /// Keeps the last known state readable, and lets the reads that wait for an update check again.
    fn serve_without_leader(&self) {
        let _updating = self.updating.read();
        let Some(follower) = &self.follower else { return };
        if self.shutdown.is_triggered() {
            return;
        }

        let mut backends = self.registry.reachable();
        // Abandon the calls to a store that has stopped responding, if another one can serve.
        self.registry.voting.liveness.impatient(&mut backends);

        // The watermark is the tree's own position, because a newer one may be unacknowledged.
        let progress = follower.progress();
        if let Some(head) = progress.head {
            let position = Watermark {
                stream: head.manifest.writer.stream(),
                checkpoint: head.manifest.sequence,
                record: progress.record,
                stores: Vec::new(),
            };
            let restored = follower.restore_patches(&Poll {
                backends: &backends,
                scope: Scope::UpTo(&position),
                bridge: &self.bridge,
                reader: Some(self.vfs.tree_reader()),
                is_final: false,
                failed: &|id, error| {
                    tracing::debug!(%error, backend = %id, "cannot read the journal");
                },
            });
            if let Err(error) = restored {
                tracing::debug!(%error, "cannot download the missing patches; retrying");
            }
        }

        self.vfs.wake_readers();
    }

    /// Applies the writer's new changes. Returns whether the tree then has every change that the
    /// reachable backends had at the time of the call.
    #[doc(hidden)]
    pub fn catch_up(&self) -> Result<bool> {
        let watermark = match self.watermark() {
            Ok(watermark) => watermark,
            Err(error) => {
                self.serve_without_leader();
                return Err(error);
            }
        };

        let _updating = self.updating.read();
        let Some(follower) = &self.follower else { return Ok(false) };
        if self.shutdown.is_triggered() {
            return Ok(false);
        }

        let report_failure = |id: &BackendId, error: &ReplicationError| {
            if let ReplicationError::Backend(error) = error {
                self.registry.failed(id, error);
            }
        };

        let mut backends = self.registry.reachable();
        if let Some(watermark) = &watermark {
            backends.retain(|(id, _)| watermark.stores.contains(id));
            // Abandon the calls to a store that has stopped responding, if another one can serve.
            self.registry.voting.liveness.impatient(&mut backends);
        }

        let updated = follower.update(&Poll {
            backends: &backends,
            scope: watermark.as_ref().map_or(Scope::Newer, Scope::UpTo),
            bridge: &self.bridge,
            reader: Some(self.vfs.tree_reader()),
            is_final: false,
            failed: &report_failure,
        });

        self.vfs.wake_readers();
        // If the update has reached a new checkpoint, apply its settings.
        let adopted_cid = self.checkpointer.newest().map(|(_, id)| id);
        if let Some(head) = follower.progress().head.filter(|head| Some(head.cid) != adopted_cid) {
            let reachable: Vec<_> = backends.into_iter().map(|(id, _)| id).collect();
            self.adopt_head_settings(&head, &reachable)?;
        }

        for (id, tombstone) in follower.take_tombstones() {
            self.leave_removed(&id, &tombstone)?;
        }
        updated.map_err(failed)
    }

    /// Applies the policies and backends of a new checkpoint.
    fn adopt_head_settings(&self, head: &Head, reachable: &[BackendId]) -> Result<()> {
        let _membership_lock = self.registry.arrange();
        let config = adopt_settings(&self.dir, &head.manifest, reachable)?;
        self.replicator.policies().define(&config.policy(), &config.policies).map_err(failed)?;
        self.replicator.load_successions()?;
        *self.policy.write() = config.policy();

        let current = self.registry.specs();
        for old in &current {
            if config.backends.iter().all(|new| new.id != old.id) {
                self.registry.remove(&old.id);
            }
        }

        self.checkpointer.show(head);
        for spec in config.backends {
            let old = current.iter().find(|old| old.id == spec.id);
            let has_changed = |old: &BackendSpec| {
                old.is_encrypted() != spec.is_encrypted() || old.is_withheld() != spec.is_withheld()
            };
            if old.is_none_or(has_changed) {
                self.attach_backend(spec);
            }
        }
        Ok(())
    }

    /// Opens the stores of the cluster's nodes, which admit this node once it has registered.
    #[doc(hidden)]
    pub fn open_node_stores(&self) {
        let mut specs = self.registry.specs();
        specs.retain(|spec| node_of(&spec.url).is_some());
        in_parallel(&specs, |spec| self.replicator.probe_now(&spec.id));
        let open: Vec<_> = specs
            .into_iter()
            .filter_map(|spec| Some((spec.id.clone(), self.registry.get(&spec.id)?)))
            .collect();

        // While etcd is down, only the stores can tell that there are voters.
        let survey = Survey::run(self.identity.id, &open, &self.bridge, SURVEY_DEADLINE);
        // The result is not needed: reading it records the stores' reports in `voting`.
        Ballot::read(&survey, &self.registry.voting);
    }

    /// Adds or replaces a backend of this session, and opens it in the background.
    fn attach_backend(&self, spec: BackendSpec) {
        let id = spec.id.clone();
        let not_open = Err(BackendError::new(ErrorKind::Unavailable, "not opened yet"));
        if self.registry.specs().iter().any(|own| own.id == id && !own.is_same_location(&spec)) {
            // The address has changed. `Registry::change` would keep using the connection to the
            // old address until the new one opens.
            self.registry.remove(&id);
        }

        if self.registry.contains(&id) {
            self.registry.change(spec, not_open);
        } else {
            self.registry.add(spec, BackendRecord::default(), not_open);
        }

        let replicator = Arc::clone(&self.replicator);
        if let Err(error) = Worker::new("cairn-attach").run(move || replicator.probe_now(&id)) {
            tracing::debug!(%error, "the next probe opens the new backend");
        }
    }

    /// Returns whether this tree's last checkpoint is older than the writer's checkpoint
    /// `sequence`.
    #[doc(hidden)]
    pub fn is_before(&self, sequence: u64) -> bool {
        self.checkpointer.newest().is_none_or(|(manifest, _)| manifest.sequence < sequence)
    }

    /// Adds the backends in `list` that this node has missed, and replaces those whose ids were
    /// reused. The writer's next checkpoint removes the obsolete ones.
    #[doc(hidden)]
    pub fn merge_backend_list(&self, list: &BackendList) -> Result<()> {
        let _membership_lock = self.registry.arrange();
        let newest_seen = self.newest_backend_list.fetch_max(list.sequence, Ordering::Relaxed);
        if newest_seen > list.sequence {
            return Ok(());
        }

        // Ignore a list that this tree's last checkpoint has superseded.
        let is_newer = self.is_before(list.sequence);
        let is_current = self
            .checkpointer
            .newest()
            .is_some_and(|(manifest, _)| manifest.backends == list.backends);
        if !is_newer && !is_current {
            return Ok(());
        }

        let markers = self.registry.markers();
        for listed in listed_backends(&list.backends) {
            // Different marker IDs mean that the backend's id now belongs to other storage.
            let is_reused = match (markers.get(&listed.id), list.markers.get(&listed.id)) {
                (Some(own), Some(theirs)) => own != theirs,
                _ => false,
            };
            let mut specs = self.registry.specs();
            specs.retain(|own| !is_reused || own.id != listed.id || own.is_same_location(&listed));
            if specs.iter().all(|own| own.id != listed.id && !own.is_same_backend(&listed)) {
                tracing::info!(backend = %listed.id, "the volume has a new backend");
                specs.push(listed.clone());
                Config::set_backends(&self.dir, &specs).map_err(failed)?;
                self.attach_backend(listed);
            }
        }

        Ok(())
    }

    /// Handles the `tombstone` that was found on the backend `id`, by adding the backends that have
    /// replaced the removed one.
    pub(super) fn leave_removed(&self, id: &BackendId, tombstone: &Tombstone) -> Result<()> {
        if self.is_before(tombstone.remaining.sequence) {
            return self.merge_backend_list(&tombstone.remaining);
        }

        // This tree already has a checkpoint from after the removal. If that lists the id at a new
        // address, the writer has given it to another backend, so switch to that address.
        let _membership_lock = self.registry.arrange();
        let Some((manifest, _)) = self.checkpointer.newest() else { return Ok(()) };
        let removed = BackendSpec { id: id.clone(), url: tombstone.url.clone() };
        let mut specs = self.registry.specs();
        if let Some(listed) = listed_backends(&manifest.backends).find(|spec| spec.id == *id)
            && let Some(own) = specs.iter_mut().find(|spec| spec.id == *id)
            && !listed.is_same_location(&removed)
            && !listed.is_same_location(own)
        {
            own.clone_from(&listed);
            Config::set_backends(&self.dir, &specs).map_err(failed)?;
            self.attach_backend(listed);
        }

        Ok(())
    }
}
