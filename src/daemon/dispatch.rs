//! Routes each request to the operation that implements it.
//!
//! Most operations need only the open volume, and are in [`cairnfs_admin`]. This module runs those
//! that need the daemon's own state, such as its cluster node, its tokens or its mount, and adds
//! the cluster's part to the responses of the others.

use std::sync::Arc;

use cairnfs_admin::dispatch::dispatch;
use cairnfs_admin::files::edit::edit;
use cairnfs_admin::operation::Context;
use cairnfs_base::types::error::{Error, Result, failed, usage};
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::auth::{CreateToken, DelegateToken, ListTokens, RevokeToken};
use cairnfs_volume::protocol::handler::Progress;
use cairnfs_volume::protocol::operations::backend::keys::{EditKeys, EditedKeys};
use cairnfs_volume::protocol::operations::daemon::{
    OpenDashboard, Remount, ServeGateway, ServeHttp, Unmount,
};
use cairnfs_volume::protocol::operations::files::EditFiles;
use cairnfs_volume::protocol::operations::pin_requests::{
    AddPinRequest, AddPinRequests, GetPinRequest, ListPinRequests, RemovePinRequest,
};
use cairnfs_volume::protocol::operations::schedule::{RemoveSchedule, SetSchedule};
use cairnfs_volume::protocol::operations::settings::{ConfirmSettings, SetSettings};
use cairnfs_volume::protocol::operations::status::cluster::{
    AwaitLatest, GetCluster, LeaveCluster, PromoteNode,
};
use cairnfs_volume::protocol::operations::status::history::GetStats;
use cairnfs_volume::protocol::operations::status::report::GetStatus;
use cairnfs_volume::protocol::operations::status::volume::VolumeStatus;
use cairnfs_volume::protocol::request::{Message, Request, decode, encode};
use serde_json::Value;

use super::cluster::node::Node;
use super::state::DaemonState;
use super::unmount::{remount, umount};

/// The requests that change settings. After each, the settings are stored on the backends, from
/// where a recovery restores them.
const SETTINGS_REQUESTS: [&str; 7] = [
    SetSettings::NAME,
    ConfirmSettings::NAME,
    SetSchedule::NAME,
    RemoveSchedule::NAME,
    CreateToken::NAME,
    DelegateToken::NAME,
    RevokeToken::NAME,
];

impl DaemonState {
    /// Returns the cluster's node, or the error for a mount outside a cluster.
    fn require_node(&self) -> Result<&Arc<Node>> {
        self.node().ok_or_else(|| {
            usage("the volume is not mounted in a cluster; see `cairn mount --help`")
        })
    }

    /// Runs the operations that need the daemon's state, and passes all others to [`dispatch`].
    pub(super) fn execute(
        &self,
        message: &Message,
        client: i32,
        progress: Progress<'_>,
    ) -> Result<Value> {
        // These wait for other nodes, so they run without a reference to the volume, which would
        // keep it open when a change of role replaces it.
        match message.name() {
            GetCluster::NAME => {
                // Client 0 is not a local process, but for example the dashboard. The dashboard
                // polls, so it gets the status that sends no request to the backends.
                let status = if client == 0 { Node::status } else { Node::checked_status };
                return message
                    .serve(|GetCluster {}| Ok::<_, Error>(self.node().map(|node| status(node))));
            }
            PromoteNode::NAME => {
                return message.serve(|request| {
                    let node = self.require_node()?;
                    let promotion = node.promote(request)?;
                    node.await_mount_link().map(|()| promotion)
                });
            }
            LeaveCluster::NAME => {
                return message.serve(|request| self.require_node()?.remove(request));
            }
            AwaitLatest::NAME => return message.serve(|AwaitLatest {}| self.await_latest()),
            GetStatus::NAME => self.check_mount()?,
            _ => {}
        }

        let volume = self.volume()?;
        if message.name() == GetStats::NAME
            && let Some(node) = self.node()
        {
            node.update_gauges(&volume);
        }

        let response = self.execute_on_volume(&volume, message, client, progress);

        if response.is_ok() && SETTINGS_REQUESTS.contains(&message.name()) {
            volume.checkpointer.publish_settings();
            if let Some(node) = self.node() {
                super::cluster::settings::announce(node);
            }
        }

        match self.node() {
            Some(node) => complete_for_cluster(node, message, response?),
            None => response,
        }
    }

    /// Runs an operation on the open volume.
    fn execute_on_volume(
        &self,
        volume: &Arc<Volume>,
        message: &Message,
        client: i32,
        progress: Progress<'_>,
    ) -> Result<Value> {
        let mountpoint = self.mountpoint.as_deref();
        let name_editor = &self.name_editor;
        let pin_queue = &self.requests;
        match message.name() {
            ListPinRequests::NAME => message.serve(|request| pin_queue.list(volume, &request)),
            GetPinRequest::NAME => message.serve(|request| pin_queue.get(volume, &request)),
            AddPinRequest::NAME => {
                message.serve(|request| pin_queue.add_one(volume, name_editor, request))
            }
            AddPinRequests::NAME => message.serve(|request| pin_queue.add_all(volume, request)),
            RemovePinRequest::NAME => {
                message.serve(|RemovePinRequest { id }| pin_queue.remove(volume, name_editor, &id))
            }
            EditFiles::NAME => {
                message.serve(|request| edit(volume, name_editor, request, progress))
            }
            ServeGateway::NAME | ServeHttp::NAME => {
                Err(failed("this request must be sent as a stream"))
            }
            CreateToken::NAME => message.serve(|request| self.create_token(volume, request, None)),
            DelegateToken::NAME => message.serve(|request| self.delegate_token(volume, request)),
            ListTokens::NAME => message.serve(|ListTokens {}| self.list_tokens()),
            RevokeToken::NAME => message.serve(|request| self.revoke_token(volume, request)),
            OpenDashboard::NAME => message.serve(|OpenDashboard {}| self.sign_in_url()),
            Remount::NAME => {
                message.serve(|request| remount(volume, mountpoint.is_some(), &request))
            }
            Unmount::NAME => message.serve(|request| {
                let result = umount(volume, mountpoint, &request, progress);
                if result.is_ok() {
                    self.stop_signal.begin();
                }
                result
            }),
            _ => {
                let context = Context { volume, mountpoint, sql: &self.sql, client, progress };
                dispatch(message, context)
            }
        }
    }
}

/// Adds the node's warnings to a status, and announces changed keys to the other nodes. Any other
/// response is returned unchanged.
fn complete_for_cluster(node: &Node, message: &Message, response: Value) -> Result<Value> {
    match message.name() {
        GetStatus::NAME => {
            let mut status: VolumeStatus = decode(response)?;
            status.safety.warnings.extend(node.warnings());
            encode(&status)
        }
        EditKeys::NAME => encode(&EditedKeys { outdated_nodes: node.announce_keys() }),
        _ => Ok(response),
    }
}
