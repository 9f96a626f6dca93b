//! Updates the tree of an open follower.

use super::settings::adopt_settings;
use crate::backends::{BackendError, ErrorKind};
use crate::metadata::BackendRecord;
use crate::replication::{Head, Poll, ReplicationError, TreeReader};
use crate::types::error::{Result, busy, failed};
use crate::types::{BackendId, counted};
use crate::volume::handle::Volume;
use crate::volume::startup::Intent;

impl Volume {
    /// Prepares a follower's new session. With [`Intent::Follow`], also tries to update its tree.
    pub(crate) fn start_following(&self, intent: Intent) -> Result<()> {
        let Some(follower) = &self.follower else { return Ok(()) };
        let files = follower.patched_files();
        self.vfs.base.following.publish(&mut || Ok(files.clone())).map_err(failed)?;
        follower.progress().head.inspect(|head| self.checkpointer.show(head));
        if intent == Intent::Follow
            && let Err(error) = self.catch_up()
        {
            tracing::warn!(%error, "cannot read the writer's changes; showing the last known state");
        }
        Ok(())
    }

    /// Applies the writer's new changes. Returns whether the tree then has every change that the
    /// reachable backends had at the time of the call.
    pub(crate) fn catch_up(&self) -> Result<bool> {
        let _updating = self.updating.read();
        let Some(follower) = self.follower.as_ref().filter(|_| !self.shutdown.is_triggered())
        else {
            return Ok(false);
        };
        let report = |id: &BackendId, error: &ReplicationError| {
            if let ReplicationError::Backend(error) = error {
                self.registry.failed(id, error);
            }
        };
        let backends = self.registry.reachable();
        let updated = follower.update(&Poll {
            backends: &backends,
            bridge: &self.bridge,
            reader: Some(self.vfs.base.following.as_ref()),
            is_final: false,
            failed: &report,
        });
        self.vfs.base.locks.wake_readers();
        let shown = self.checkpointer.newest().map(|(_, id)| id);
        if let Some(head) = follower.progress().head.filter(|head| Some(head.cid) != shown) {
            let reachable: Vec<_> = backends.into_iter().map(|(id, _)| id).collect();
            self.adopt(&head, &reachable)?;
        }
        updated.map_err(failed)
    }

    /// Fails if some of a follower's files have data that their CIDs do not cover yet.
    pub(crate) fn require_sealed(&self) -> Result<()> {
        let files = self.vfs.base.following.unsealed_files() as u64;
        if files == 0 {
            return Ok(());
        }
        Err(busy(format!(
            "the writer has not yet published the latest content of {}\nhint: run this command on \
             the writer, or try again after its next checkpoint",
            counted(files, "file", "files")
        )))
    }

    /// Calls `view` while no update changes the tree, if [`Volume::require_sealed`] holds.
    pub(crate) fn while_sealed<T>(&self, view: impl FnOnce() -> T) -> Result<T> {
        let _paused = self.follower.as_ref().map(|_| self.updating.write());
        self.require_sealed().map(|()| view())
    }

    /// Applies the policies and backends of a new checkpoint.
    fn adopt(&self, head: &Head, reachable: &[BackendId]) -> Result<()> {
        let _alone = self.registry.arrange();
        let config = adopt_settings(&self.dir, &head.manifest, reachable)?;
        self.replicator.policies().define(&config.policy(), &config.policies).map_err(failed)?;
        *self.policy.write() = config.policy();
        let known = self.registry.specs();
        for gone in known.iter().filter(|old| config.backends.iter().all(|new| new.id != old.id)) {
            self.registry.remove(&gone.id);
        }
        for spec in config.backends {
            // The next probe opens it.
            let closed = Err(BackendError::new(ErrorKind::Unavailable, "not opened yet"));
            match known.iter().find(|old| old.id == spec.id) {
                Some(old) if old.is_encrypted() == spec.is_encrypted() => {}
                Some(_) => self.registry.change(spec, closed),
                None => self.registry.add(spec, BackendRecord::default(), closed),
            }
        }
        self.checkpointer.show(head);
        Ok(())
    }
}
