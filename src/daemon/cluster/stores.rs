//! Serves a node's own store, adds it to the volume, and describes the voters for the status.
//!
//! A store is filled with the volume's data, and then becomes a voter.

use std::time::Duration;

use axum::Router;
use cairnfs_backends::node::serve::store_routes;
use cairnfs_backends::peer::members::{node_of, url_of};
use cairnfs_backends::{BackendSpec, open, wrap};
use cairnfs_base::types::BackendId;
use cairnfs_base::types::error::{ErrorCode, Result, busy, failed};
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::operations::backend::membership::{AddBackend, RemoveBackend};
use cairnfs_volume::protocol::operations::status::cluster::{ClusterStore, StoreState};
use cairnfs_volume::protocol::operations::status::report::ListBackends;
use cairnfs_volume::protocol::request::Message;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::directory::View;
use super::node::Node;
use super::peer::messages::PeerRequest;

/// The timeout for one operation on the store's disk.
const DISK_DEADLINE: Duration = Duration::from_mins(1);
/// How long the leader may take to confirm what etcd says about a store.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Opens or creates a store, and returns its routes.
pub(super) fn serve(spec: &BackendSpec) -> Result<Router> {
    let create_if_missing = true;
    let store =
        open(spec, create_if_missing).map_err(|error| failed(format!("--store: {error}")))?;
    store_routes(wrap::standard(store, DISK_DEADLINE, &spec.settings())).map_err(failed)
}

/// Returns the backend that etcd lists as the store of `node`.
pub(super) fn backend_of(view: &View, node: &str) -> Option<BackendId> {
    let mut backends = view.volume.as_ref()?.list.backends.iter();
    let (id, _) = backends.find(|(_, url)| node_of(url) == Some(node))?;
    id.parse().ok()
}

/// The fields of a listed backend that a leader of any release reports.
#[derive(Deserialize)]
struct ListedBackend {
    id: String,
    url: String,
}

/// Like [`backend_of`], but asks the leader, because etcd's list follows the leader's with a delay.
/// Falls back on etcd's list if no leader responds.
pub(super) fn current_backend_of(node: &Node, id: &str) -> Option<BackendId> {
    match list_backends(node) {
        Ok(backends) => {
            let store = backends.iter().find(|backend| node_of(&backend.url) == Some(id))?;
            store.id.parse().ok()
        }
        Err(error) => {
            tracing::debug!(%error, "the leader does not list its backends; using etcd's list");
            backend_of(&node.view(), id)
        }
    }
}

fn list_backends(node: &Node) -> Result<Vec<ListedBackend>> {
    call_leader_once(node, &Message::new(&ListBackends {})?)
}

/// Sends a request to the present leader, without waiting for an election or a slow response.
fn call_leader_once<T: DeserializeOwned>(node: &Node, message: &Message) -> Result<T> {
    let leader = node.leader().ok_or_else(|| busy("the cluster has no leader"))?;
    let request = PeerRequest::Call(message.to_wire());
    node.bridge.block_on(leader.call(&request, CONFIRMATION_TIMEOUT))
}

/// Has the leader add this node's store to the volume, unless the volume has it.
///
/// The leader is asked even if etcd lists the store. That list follows the leader's with a delay,
/// so it may still name the removed store of the machine that this node replaces.
pub(super) fn enlist(node: &Node) -> Result<()> {
    if node.options.store.is_none() || node.has_left() {
        return Ok(());
    }

    let request = Message::new(&AddBackend { url: url_of(&node.id) })?;
    if backend_of(&node.view(), &node.id).is_none() {
        return node.forward(&request).map(drop);
    }

    // The store is probably known, so a leader that does not respond must not hold up the mount.
    match call_leader_once::<Value>(node, &request) {
        // This is how the leader refuses a backend that the volume already has.
        Err(error) if error.code == ErrorCode::Usage => Ok(()),
        result => result.map(drop),
    }
}

/// Has the leader remove the store of the node `id`. Returns `false` if it has none.
pub(super) fn remove(node: &Node, id: &str) -> Result<bool> {
    let Some(backend) = current_backend_of(node, id) else { return Ok(false) };
    node.forward(&Message::new(&RemoveBackend { id: backend.to_string(), force: false })?)?;
    Ok(true)
}

/// Describes the voters, and the stores that are being filled to become voters.
pub(super) fn describe(volume: &Volume) -> Vec<ClusterStore> {
    let voting = &volume.registry.voting;
    let in_sync = voting.newest_set().unwrap_or_default();
    let filling = voting.filling();
    let store_ids = volume.registry.markers();
    let is_forced = false;
    let unreachable = volume.dispensable_backends(is_forced);

    let mut stores = Vec::new();
    for status in volume.registry.statuses() {
        // The ID of the store that votes for this backend, if any.
        let voter = in_sync.voters.iter().find(|(_, id)| **id == status.id).map(|(store, _)| store);
        let state = match voter {
            None if !filling.contains_key(&status.id) => continue,
            _ if unreachable.contains(&status.id) => StoreState::Unreachable,
            // The backend's present store is not a voter yet: it is new, or it has been wiped.
            _ if voter != store_ids.get(&status.id) => StoreState::Joining,
            Some(store) if in_sync.members.contains(store) => StoreState::InSync,
            _ => StoreState::Behind,
        };

        let problem = if let Some(Some(error)) = filling.get(&status.id) {
            Some(error.clone())
        } else if status.paused {
            Some("it is paused".to_owned())
        } else if status.stopped {
            Some("it is above its stop= threshold".to_owned())
        } else if status.last_error.is_empty() {
            None
        } else {
            Some(status.last_error)
        };
        stores.push(ClusterStore {
            backend: status.id.to_string(),
            state,
            problem: problem.filter(|_| state != StoreState::InSync),
        });
    }

    stores
}
