//! A cluster's keys in etcd, below `/cairn/NAME/`. Their values are JSON and hold no secret.
//!
//! A *guest* is a node that reads from the stores before it is a member, and the *founder* is the
//! cluster's first node.
//!
//! | key | value | expires |
//! |---|---|---|
//! | `volume` | [`VolumeRecord`] | never |
//! | `epoch` | epoch of the last election | never |
//! | `in-sync` | [`InSyncSet`] | never |
//! | `nodes/ID` | role of a node that has joined and not left | never |
//! | `members/ID` | [`Member`] | with the node's lease |
//! | `leader` | [`Leader`] | with the node's lease |
//! | `successor` | [`Successor`] | with a lease of its own |
//! | `guests/DIGEST` | true while a new node with that token loads the volume | with a lease of its own |
//! | `founder` | true while a node creates the volume | with a lease of its own |

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use cairnfs_backends::journal::vote::InSyncSet;
use cairnfs_backends::peer::members::Endpoint;
use cairnfs_base::types::error::Result;
use cairnfs_base::types::{VolumeId, WriterId};
use cairnfs_replication::BackendList;
use cairnfs_volume::Volume;
use cairnfs_volume::backend::membership::public_urls;
use cairnfs_volume::protocol::operations::status::cluster::ClusterRole;
use reqwest::header::HeaderValue;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::etcd::{Change, Entry, Etcd, NO_LEASE, Precondition, Snapshot};
use super::etcd_members::EtcdError;
use super::url::ClusterUrl;

/// The lifetime of the reservation to create the volume. It bounds the wait for a founder that
/// died.
pub(super) const FOUNDER_LEASE: Duration = Duration::from_mins(1);
/// The period after a handover in which only the successor may be elected.
const SUCCESSOR_LEASE: Duration = Duration::from_secs(10);

/// The volume's ID and backends, from which a new node loads the volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VolumeRecord {
    pub id: VolumeId,
    #[serde(flatten)]
    pub list: BackendList,
}

impl VolumeRecord {
    /// Writes a checkpoint, and describes the volume as of it.
    pub fn of(volume: &Volume) -> Result<Self> {
        let backends = public_urls(&volume.registry.specs());
        volume.events.flush();
        let sequence = volume.checkpointer.write_local()?;
        let list = BackendList { sequence, backends, markers: volume.registry.markers() };
        Ok(Self { id: volume.identity.id, list })
    }

    /// Returns whether this record has the volume's current backends and their markers. A marker is
    /// the random ID that is stored on a backend to identify it.
    pub fn describes(&self, volume: &Volume) -> bool {
        let mut markers = volume.registry.markers().into_iter();
        self.list.backends == public_urls(&volume.registry.specs())
            && markers.all(|(id, marker)| self.list.markers.get(&id) == Some(&marker))
    }
}

/// The record of a running node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Member {
    /// The identity of the node's volume folder, which distinguishes a restart from a second node
    /// of the same name.
    pub folder: WriterId,
    pub role: ClusterRole,
    pub address: SocketAddr,
    /// The self-signed certificate of the node's peer server, in PEM form.
    pub certificate: String,
    /// SHA-256 of the token that the node sends to its peers.
    pub token_digest: String,
    /// The conflict that the node has uploaded last. A change makes the leader look for it.
    pub conflict: Option<String>,
    /// Whether the node's peer server also serves a store.
    #[serde(default)]
    pub has_store: bool,
    /// Whether the node is mounted with `writes=forward`, so that its programs honour the locks of
    /// the other nodes.
    #[serde(default)]
    pub forwards: bool,
    /// Whether the node speaks version 3 of the forwarding protocol, which resumes sessions. Nodes
    /// of release 0.3.0 choose their version by this field, and those of 0.2.0 omit it.
    #[serde(default)]
    pub resumes: bool,
}

impl Member {
    pub fn endpoint(&self, authorization: &HeaderValue) -> Endpoint {
        Endpoint {
            address: self.address,
            certificate: self.certificate.clone(),
            authorization: authorization.clone(),
        }
    }
}

/// The elected node. Each election has a higher `epoch` than the one before.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Leader {
    pub node: String,
    pub epoch: u64,
}

/// The node that a handover has chosen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Successor {
    pub node: String,
    /// Whether the node may lead even if some backends are unreachable.
    pub force: bool,
}

/// The cluster's keys at one revision.
#[derive(Debug, Clone, Default)]
pub(super) struct View {
    pub revision: i64,
    pub volume: Option<VolumeRecord>,
    pub epoch: u64,
    pub nodes: BTreeMap<String, ClusterRole>,
    pub members: BTreeMap<String, Member>,
    pub leader: Option<Leader>,
    pub successor: Option<Successor>,
    pub in_sync: Option<InSyncSet>,
    /// The version of every key, by its name below the cluster's prefix.
    versions: BTreeMap<String, KeyVersion>,
}

#[derive(Debug, Clone, Copy)]
struct KeyVersion {
    /// The revision of the key's last change.
    revision: i64,
    /// The lease that the key expires with, or [`NO_LEASE`].
    lease: i64,
}

impl View {
    /// Adds one key to the view. A value that does not parse is logged and ignored.
    fn add(&mut self, entry: &Entry) {
        fn parse<T: DeserializeOwned>(entry: &Entry) -> Option<T> {
            match serde_json::from_slice(&entry.value) {
                Ok(value) => Some(value),
                Err(error) => {
                    tracing::warn!(%error, key = entry.key, "ignoring an etcd key");
                    None
                }
            }
        }

        let version = KeyVersion { revision: entry.revision, lease: entry.lease };
        self.versions.insert(entry.key.clone(), version);
        match entry.key.split_once('/').unwrap_or((&entry.key, "")) {
            ("volume", _) => self.volume = parse(entry),
            ("epoch", _) => self.epoch = parse(entry).unwrap_or(0),
            ("in-sync", _) => self.in_sync = parse(entry),
            ("leader", _) => self.leader = parse(entry),
            ("successor", _) => self.successor = parse(entry),
            ("nodes", id) => self.nodes.extend(parse(entry).map(|role| (id.to_owned(), role))),
            ("members", id) => {
                self.members.extend(parse(entry).map(|member| (id.to_owned(), member)));
            }
            // For `guests/` and `founder`, only the existence of the key matters.
            _ => {}
        }
    }

    /// Returns whether the token with this digest is admitted to the nodes' stores as a guest.
    pub fn has_guest(&self, digest: &str) -> bool {
        self.versions.contains_key(&format!("guests/{digest}"))
    }

    pub fn is_led_by(&self, node: &str) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.node == node)
    }

    /// Returns the lease of a running node.
    pub fn lease_of(&self, node: &str) -> Option<i64> {
        self.versions.get(&format!("members/{node}")).map(|version| version.lease)
    }
}

/// Reads and changes the keys. A change that takes a [`View`] applies only if the keys that it
/// replaces are still as in that view, and returns whether it did.
pub(super) struct Directory {
    pub etcd: Etcd,
    /// The prefix of the cluster's keys: `/cairn/NAME/`.
    prefix: String,
}

impl Directory {
    pub fn new(url: &ClusterUrl) -> Result<Self> {
        Ok(Self { etcd: Etcd::new(url)?, prefix: format!("/cairn/{}/", url.name) })
    }

    /// Returns the body of a read that needs access to the cluster's keys.
    pub fn probe_request(&self) -> Value {
        Etcd::count_request(&self.prefix)
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Returns the transaction condition that the key `name` is still as it is in `view`.
    fn unchanged(&self, view: &View, name: &str) -> Precondition {
        let revision = view.versions.get(name).map_or(0, |version| version.revision);
        Precondition { key: self.key(name), revision }
    }

    /// Returns the change that sets the key `name`, which then expires with `lease`.
    fn put(&self, name: &str, value: Value, lease: i64) -> Change {
        Change::Put { key: self.key(name), value, lease }
    }

    /// Reads all keys of the cluster at one revision.
    pub async fn read(&self) -> Result<View, EtcdError> {
        let Snapshot { revision, entries } = self.etcd.list(&self.prefix).await?;
        let mut view = View { revision, ..View::default() };
        for entry in &entries {
            view.add(entry);
        }
        Ok(view)
    }

    /// Waits until `view` may be out of date.
    pub async fn watch(&self, view: &View) {
        if let Err(error) = self.etcd.watch(&self.prefix, view.revision).await {
            tracing::debug!(%error, "cannot watch etcd");
        }
    }

    /// Stores the volume record, unless it has changed since `view`.
    pub async fn set_volume(&self, view: &View, volume: &VolumeRecord) -> Result<bool, EtcdError> {
        let put = self.put("volume", json!(volume), NO_LEASE);
        Ok(self.etcd.transact(&[self.unchanged(view, "volume")], &[put]).await?.is_some())
    }

    /// Stores the in-sync set, unless the `leader` key has changed since `view`. That key expires
    /// with the leader's lease, so a former leader cannot overwrite the set.
    pub async fn set_in_sync(&self, view: &View, set: &InSyncSet) -> Result<bool, EtcdError> {
        let put = self.put("in-sync", json!(set), NO_LEASE);
        Ok(self.etcd.transact(&[self.unchanged(view, "leader")], &[put]).await?.is_some())
    }

    /// Reserves the creation of the cluster's volume. Returns the lease of the reservation, or
    /// `None` if another node has it or has finished.
    pub async fn reserve_founding(&self, view: &View) -> Result<Option<i64>, EtcdError> {
        if view.versions.contains_key("founder") {
            return Ok(None);
        }
        let lease = self.etcd.grant(FOUNDER_LEASE).await?;
        let preconditions = ["volume", "founder"].map(|name| self.unchanged(view, name));
        let put = self.put("founder", json!(true), lease);
        Ok(self.etcd.transact(&preconditions, &[put]).await?.map(|_| lease))
    }

    /// Admits a token to the nodes' stores for as long as `lease` lasts.
    pub async fn add_guest(&self, digest: &str, lease: i64) -> Result<(), EtcdError> {
        let name = format!("guests/{digest}");
        let absent = Precondition::absent(self.key(&name));
        self.etcd.transact(&[absent], &[self.put(&name, json!(true), lease)]).await.map(drop)
    }

    /// Writes the record of the running node `id`, which expires with `lease`, and its permanent
    /// role.
    pub async fn set_member(
        &self,
        view: &View,
        id: &str,
        member: &Member,
        lease: i64,
    ) -> Result<bool, EtcdError> {
        let name = format!("members/{id}");
        let changes = [
            self.put(&name, json!(member), lease),
            self.put(&format!("nodes/{id}"), json!(member.role), NO_LEASE),
        ];
        Ok(self.etcd.transact(&[self.unchanged(view, &name)], &changes).await?.is_some())
    }

    /// Removes a node from the cluster. Returns `false` if it is running, and so holds a lease.
    pub async fn forget(&self, id: &str) -> Result<bool, EtcdError> {
        let absent = Precondition::absent(self.key(&format!("members/{id}")));
        let delete = Change::Delete(self.key(&format!("nodes/{id}")));
        Ok(self.etcd.transact(&[absent], &[delete]).await?.is_some())
    }

    /// Makes `leader` the leader. Returns the revision of that change, or `None` if an election
    /// or a handover has happened since `view`.
    pub async fn campaign(
        &self,
        view: &View,
        leader: &Leader,
        lease: i64,
    ) -> Result<Option<i64>, EtcdError> {
        debug_assert!(leader.epoch > view.epoch, "an election must raise the epoch");
        let preconditions = ["leader", "epoch", "successor"].map(|name| self.unchanged(view, name));
        let changes = [
            self.put("leader", json!(leader), lease),
            self.put("epoch", json!(leader.epoch), NO_LEASE),
            Change::Delete(self.key("successor")),
        ];
        self.etcd.transact(&preconditions, &changes).await
    }

    /// Removes the leader of `view`, if it has one, and reserves the next election for `successor`.
    pub async fn vacate(
        &self,
        view: &View,
        successor: Option<&Successor>,
    ) -> Result<bool, EtcdError> {
        let mut changes = vec![Change::Delete(self.key("leader"))];
        if let Some(successor) = successor {
            let lease = self.etcd.grant(SUCCESSOR_LEASE).await?;
            changes.push(self.put("successor", json!(successor), lease));
        }
        Ok(self.etcd.transact(&[self.unchanged(view, "leader")], &changes).await?.is_some())
    }
}
