//! The daemon's [`Handler`], which runs each request on this mount or forwards it to the leader.
//!
//! A request's [`Placement`] says where it may run. Outside a cluster, a follower refuses changes.
//! In a cluster, it forwards them and then catches up, so that the client can read its own change.
//! The leader responds to a change only after it has waited for the replication that a failover
//! needs.
//!
//! To *catch up* is to apply all of the leader's changes so far.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cairnfs_admin::files::access::authorize_traversal;
use cairnfs_admin::files::upload::{ArchiveUpload, FileUpload, remove};
use cairnfs_admin::{as_user, remote};
use cairnfs_base::types::error::{PathError, Result, busy, failed};
use cairnfs_base::types::{Ino, printable_path};
use cairnfs_metadata::EventKind;
use cairnfs_replication::voting::await_backlog;
use cairnfs_replication::{Level, Policy};
use cairnfs_volume::lookup::vfs_failure;
use cairnfs_volume::protocol::auth::Access;
use cairnfs_volume::protocol::handler::{Expected, Handler, Progress, Seen, Upload};
use cairnfs_volume::protocol::operations::daemon::{ServeGateway, ServeHttp};
use cairnfs_volume::protocol::operations::status::events::ListEvents;
use cairnfs_volume::protocol::operations::status::report::GetStatus;
use cairnfs_volume::protocol::request::{Message, Request};
use cairnfs_volume::{Volume, record_event};
use serde_json::Value;

use super::cluster::forward::UploadTarget;
use super::cluster::node::Node;
use super::placement::{
    Placement, adds_contents, changes_tree, describes_file, exports_files, placement,
    runs_during_failover, runs_local_schedule,
};
use super::state::DaemonState;

/// The time that a request for the latest state waits for a follower to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
const CATCH_UP_RETRY: Duration = Duration::from_millis(100);
/// The time that a leader waits for the checkpoint that tells the other nodes of a new setting.
const CHECKPOINT_WAIT: Duration = Duration::from_secs(5);

impl DaemonState {
    /// Returns this mount's cluster node if it must forward changes to the leader, or `None` if
    /// this mount makes them itself.
    ///
    /// # Errors
    /// Fails on a follower that has nobody to forward `operation` to.
    fn forwarding_node(&self, operation: &str) -> Result<Option<&Arc<Node>>> {
        let volume = self.volume()?;
        let is_passive = volume.follower.is_some() || volume.vfs.is_frozen();
        match self.node() {
            Some(node) if is_passive || node.leading_epoch().is_none() => Ok(Some(node)),
            None if is_passive => {
                let operation = format!("{} on a follower", operation.replace('_', " "));
                Err(PathError::ReadOnly
                    .at(&operation)
                    .with_hint("run this on the machine that writes"))
            }
            _ => Ok(None),
        }
    }

    /// Runs a request here, or on the leader of the cluster.
    fn route(&self, message: &Message, client: i32, progress: Progress<'_>) -> Result<Value> {
        let is_local_schedule = runs_local_schedule(&*self.volume()?, message)?;
        let placement = if is_local_schedule { Placement::Here } else { placement(message) };
        let saves_state = exports_files(message) || is_local_schedule;
        // During a failover, this node's own tree lacks what the mounts have not synced.
        if (saves_state || describes_file(message))
            && let Some(node) = self.node()
        {
            node.await_failover()?;
        }

        let forwards_writes = self.node().is_some_and(|node| node.forwards_writes());
        // An export or a local schedule reads this node's own tree, which may lag behind what a
        // forwarding mount shows. So have the leader publish its changes, and catch up first.
        if forwards_writes
            && saves_state
            && let Some(node) = self.forwarding_node(message.name())?
        {
            node.request_publication()?;
            self.await_latest()?;
        }

        let forwarder = match placement {
            Placement::Here if forwards_writes && describes_file(message) => {
                self.forwarding_node(message.name())?
            }
            Placement::Here => None,
            Placement::LeaderIfAny if self.node().is_none() => None,
            Placement::Leader | Placement::LeaderIfAny | Placement::OnlyOnLeader => {
                self.forwarding_node(message.name())?
            }
        };

        let Some(node) = forwarder else { return self.call_here(message, client, progress) };
        if placement == Placement::OnlyOnLeader {
            let leader = node.leader_name().map(|name| format!(", which is node \"{name}\""));
            return Err(busy(format!(
                "this command uses this machine's files, so run it on the leader{}",
                leader.unwrap_or_default()
            )));
        }

        let response = node.forward(message)?;
        if placement == Placement::Leader {
            self.await_forwarded_change();
        }
        Ok(response)
    }

    /// Catches up with a change that this node has forwarded, so that its client can read it here.
    fn await_forwarded_change(&self) {
        if let Err(error) = self.await_latest() {
            tracing::warn!(%error, "a forwarded change is not visible on this node yet");
        }
    }

    /// Waits until this mount has the writer's latest state. Fails with `Busy` after
    /// [`CATCH_UP_TIMEOUT`].
    pub(super) fn await_latest(&self) -> Result<()> {
        let start = Instant::now();
        loop {
            let volume = self.volume()?;
            let is_current = match (&volume.follower, self.node.get()) {
                (Some(_), Some(node)) => node.catch_up(&volume),
                (Some(_), None) => volume.catch_up(),
                (None, Some(node)) => node.confirm_leading(&volume),
                (None, None) => Ok(!volume.registry.is_fenced()),
            };
            drop(volume);

            let cause = match is_current {
                Ok(true) => return Ok(()),
                Ok(false) => "the writer is changing".to_owned(),
                Err(failure) => failure.to_string(),
            };
            if start.elapsed() >= CATCH_UP_TIMEOUT
                || self.stop_signal.triggered.wait(CATCH_UP_RETRY)
            {
                return Err(busy(format!(
                    "cannot confirm that this mount has the latest state: {cause}"
                )));
            }
        }
    }

    /// In a cluster, waits until the backends have the changes to the tree, so that a failover
    /// keeps them.
    fn replicate_tree(&self, volume: &Volume) -> Result<()> {
        if self.node().is_none() {
            return Ok(());
        }
        volume
            .vfs
            .sync_directory(Ino::ROOT)
            .map_err(|error| vfs_failure(error, "replicating the change"))
    }

    /// See [`Volume::await_replay`]. A volume that is closing is left for the request to report.
    fn await_replay(&self) -> Result<()> {
        self.volume().map_or(Ok(()), |volume| volume.await_replay())
    }

    /// Runs a request on this mount, and never forwards it.
    pub(super) fn call_here(
        &self,
        message: &Message,
        client: i32,
        progress: Progress<'_>,
    ) -> Result<Value> {
        if !runs_during_failover(message) {
            self.await_replay()?;
        }

        let response = self.execute(message, client, progress);
        if message.name() != GetStatus::NAME {
            self.completed_commands.fetch_add(1, Ordering::Release);
        }

        let is_change =
            || matches!(placement(message), Placement::Leader | Placement::OnlyOnLeader);
        if response.is_ok() && self.node().is_some() && is_change() {
            self.replicate_change(message)?;
        }
        response
    }

    /// Waits until the change that `message` has made would survive a failover.
    fn replicate_change(&self, message: &Message) -> Result<()> {
        let volume = self.volume()?;
        if runs_local_schedule(&volume, message)? {
            return Ok(());
        }

        if adds_contents(message) {
            await_backlog(&volume.replicator).map_err(|error| {
                failed(error).after("the change is made, but a failover could undo it")
            })?;
        }

        // A change outside the tree, such as a setting, reaches the other nodes in a checkpoint.
        let voting = &volume.registry.voting;
        if changes_tree(message) {
            self.replicate_tree(&volume)?;
        } else if voting.has_voters() && voting.obstacle().is_none() {
            let policy = Policy { level: Level::Progressive, ..Policy::default() };
            volume.checkpointer.acknowledge(&policy)?;
        } else {
            let as_base = false;
            volume.checkpointer.checkpoint_within(as_base, CHECKPOINT_WAIT)?;
        }
        Ok(())
    }

    /// Starts an upload on this mount, and never forwards it.
    pub(super) fn upload_here(&self, target: &UploadTarget) -> Result<Box<dyn Upload>> {
        let volume = self.volume()?;
        volume.await_replay()?;
        let UploadTarget { path, expected, access, is_archive } = target;
        if *is_archive {
            return ArchiveUpload::begin(volume, path);
        }
        authorize_traversal(&volume, access, path)?;
        FileUpload::begin(volume, Arc::clone(&self.name_editor), path, access, expected.clone())
    }

    /// Removes a path on this mount, and never forwards the request.
    pub(super) fn remove_here(&self, target: &UploadTarget) -> Result<()> {
        let volume = self.volume()?;
        volume.await_replay()?;
        authorize_traversal(&volume, &target.access, &target.path)?;
        remove(&volume, &self.name_editor, &target.path, &target.access, &target.expected)?;
        self.replicate_tree(&volume)
    }

    /// Starts an upload here, or on the leader of the cluster.
    fn route_upload(&self, target: UploadTarget) -> Result<Box<dyn Upload>> {
        let Some(node) = self.forwarding_node(&printable_path(&target.path))? else {
            return self.upload_here(&target);
        };
        let state = self.weak_self.clone();
        let on_success = move || {
            if let Some(state) = state.upgrade() {
                state.await_forwarded_change();
            }
        };
        node.forward_upload(target, Box::new(on_success))
    }
}

impl Handler for DaemonState {
    fn call(&self, message: &Message, client: i32, progress: Progress<'_>) -> Result<Value> {
        if message.is_from_http() {
            remote::admit_http(self.volume()?.as_ref(), message)?;
        }
        if let Some(user) = message.user() {
            // The inner call has no user, so that it does not take this branch again.
            let run = || self.call(&message.clone().with_user(None), client, progress);
            return as_user::execute(self.volume()?.as_ref(), user, message, run);
        }
        self.route(message, client, progress)
    }

    fn seen(&self) -> Option<Seen> {
        let volume = self.volume().ok()?;
        let completed_commands = self.completed_commands.load(Ordering::Acquire);
        Some([completed_commands, volume.namespace.commits(), volume.vfs.changes()])
    }

    fn call_stream(
        &self,
        message: &Message,
        item: &mut dyn FnMut(Option<Value>) -> bool,
    ) -> Option<Result<Value>> {
        // Streams run with the owner's permissions, so they are closed to a restricted request.
        if message.user().is_some() {
            return None;
        }

        match message.name() {
            ListEvents::NAME => {
                // `call` reports a request that does not decode.
                let ListEvents { follow, .. } = message.decode().ok()?;
                if !follow {
                    return None;
                }
                Some(message.serve_stream(item, |request, sink| self.follow(request, sink)))
            }
            ServeHttp::NAME => Some(message.serve_stream(item, |ServeHttp { listen }, sink| {
                self.http(listen, sink).map(Some)
            })),
            ServeGateway::NAME => {
                Some(message.serve_stream(item, |request: ServeGateway, sink| {
                    self.gateway(&request, sink).map(Some)
                }))
            }
            _ => None,
        }
    }

    fn upload(&self, path: &[u8], expected: Expected, access: &Access) -> Result<Box<dyn Upload>> {
        let path = path.to_vec();
        let access = access.clone();
        self.route_upload(UploadTarget { path, expected, access, is_archive: false })
    }

    fn unpack(&self, path: &[u8]) -> Result<Box<dyn Upload>> {
        let target = UploadTarget {
            path: path.to_vec(),
            expected: Expected::Nothing,
            access: Access::All,
            is_archive: true,
        };
        self.route_upload(target)
    }

    fn remove(&self, path: &[u8], expected: &Expected, access: &Access) -> Result<()> {
        let expected = expected.clone();
        let access = access.clone();
        let target = UploadTarget { path: path.to_vec(), expected, access, is_archive: false };
        match self.forwarding_node(&printable_path(path))? {
            Some(node) => {
                node.forward_removal(target)?;
                self.await_forwarded_change();
                Ok(())
            }
            None => self.remove_here(&target),
        }
    }

    fn audit(&self, caller: &str, action: &str, outcome: &str) {
        let volume = self.volume.lock().clone();
        let detail = format!("{caller}: {outcome}");
        if let Some(volume) = volume {
            record_event(&volume, EventKind::HttpChange, action, &detail);
        }
        if let Some(node) = self.node() {
            node.forward_audit(action, &detail);
        }
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::content::Profile;
    use cairnfs_volume::protocol::operations::snapshot::CreateSnapshot;
    use cairnfs_volume::{CreateOptions, VolumeMode};

    use super::*;
    use crate::daemon::gateway::gateway_of;
    use crate::daemon::stop_signal::StopSignal;

    #[test]
    fn only_the_status_is_served_before_a_new_leader_has_all_writes() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("volume");
        let options = CreateOptions {
            backends: Vec::new(),
            policy: "level=LOCAL_DURABILITY".parse().unwrap(),
            profile: Profile::UNIXFS_V1_2025,
            local: cairnfs_volume::config::LocalChange::default(),
        };
        Volume::create(&dir, &options).unwrap();
        let volume = Arc::new(Volume::open(&dir, &VolumeMode::default()).unwrap());
        let state = DaemonState::new(&volume, None, StopSignal::default());
        let call = |message: Result<Message>| state.call(&message.unwrap(), 0, &mut |_| {});
        let snapshot = || call(Message::new(&CreateSnapshot { name: None, path: Vec::new() }));

        volume.vfs.set_awaits_replay(true);
        call(Message::new(&GetStatus {})).unwrap();

        // The end of the session turns each wait into an error.
        volume.shutdown.trigger();
        let gateway = gateway_of(state.volume_ref(), Access::All);
        let errors = [
            snapshot().err().map(|error| error.to_string()),
            state.unpack(b"new").err().map(|error| error.to_string()),
            gateway.tree.unwrap().find(b"").err().map(|error| error.to_string()),
        ];
        for error in errors {
            assert!(error.as_ref().is_some_and(|text| text.contains("is changing")), "{error:?}");
        }
    }
}
