//! Routes each request to the operation that implements it.
//!
//! Most operations need only the open volume, and are in [`crate::admin`]. This module runs those
//! that need the daemon's own state, such as its cluster node, its tokens or its mount, and adds
//! the cluster's part to the responses of the others.

use std::sync::Arc;

use serde_json::Value;

use super::cluster::node::Node;
use super::state::DaemonState;
use super::unmount::{remount, umount};
use crate::admin::dispatch::dispatch;
use crate::admin::files::edit::edit;
use crate::admin::operation::Context;
use crate::protocol::auth::{CreateToken, DelegateToken, ListTokens, RevokeToken};
use crate::protocol::handler::Progress;
use crate::protocol::operations::backend::keys::{EditKeys, EditedKeys};
use crate::protocol::operations::daemon::{
    OpenDashboard, Remount, ServeGateway, ServeHttp, Unmount,
};
use crate::protocol::operations::files::EditFiles;
use crate::protocol::operations::pin_requests::{
    AddPinRequest, AddPinRequests, GetPinRequest, ListPinRequests, RemovePinRequest,
};
use crate::protocol::operations::schedule::{RemoveSchedule, SetSchedule};
use crate::protocol::operations::settings::{ConfirmSettings, SetSettings};
use crate::protocol::operations::status::cluster::{
    AwaitLatest, GetCluster, LeaveCluster, PromoteNode,
};
use crate::protocol::operations::status::history::GetStats;
use crate::protocol::operations::status::report::GetStatus;
use crate::protocol::operations::status::volume::VolumeStatus;
use crate::protocol::request::{Message, Request, decode, encode};
use crate::types::error::{Error, Result, failed, usage};
use crate::volume::Volume;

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
    fn member(&self) -> Result<&Arc<Node>> {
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
        // These wait for other nodes, and must not keep a replaced session open meanwhile.
        match message.name() {
            GetCluster::NAME => {
                // Client 0 is no local process, but for example the dashboard. That polls, so it
                // gets the status that sends no request to the backends.
                let status = if client == 0 { Node::status } else { Node::checked_status };
                return message
                    .serve(|GetCluster {}| Ok::<_, Error>(self.node().map(|node| status(node))));
            }
            PromoteNode::NAME => {
                return message.serve(|request| {
                    let node = self.member()?;
                    let promoted = node.promote(request)?;
                    node.await_mount_link().map(|()| promoted)
                });
            }
            LeaveCluster::NAME => return message.serve(|request| self.member()?.remove(request)),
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
        let requests = &self.requests;
        match message.name() {
            ListPinRequests::NAME => message.serve(|request| requests.list(volume, &request)),
            GetPinRequest::NAME => message.serve(|request| requests.get(volume, &request)),
            AddPinRequest::NAME => {
                message.serve(|request| requests.add_one(volume, name_editor, request))
            }
            AddPinRequests::NAME => message.serve(|request| requests.add_all(volume, request)),
            RemovePinRequest::NAME => {
                message.serve(|RemovePinRequest { id }| requests.remove(volume, name_editor, &id))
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
                let unmounted = umount(volume, mountpoint, &request, progress);
                if unmounted.is_ok() {
                    self.stop_signal.begin();
                }
                unmounted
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
            if let Some(safety) = &mut status.safety {
                safety.warnings.extend(node.warnings());
            }
            encode(&status)
        }
        EditKeys::NAME => encode(&EditedKeys { outdated_nodes: node.announce_keys() }),
        _ => Ok(response),
    }
}
