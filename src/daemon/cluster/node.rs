//! [`Node`]: this process's state as a member of a cluster.
//!
//! A node keeps a *view*, its last snapshot of the cluster's keys in etcd, and a connection to each
//! running node in that view. It counts as running while it holds a lease, and leads during a term.
//! A term ends when the lease may have expired or etcd names another leader, and
//! [`Node::leading_epoch`] then fences the session so that it stops writing.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use cairnfs_backends::BackendSpec;
use cairnfs_backends::node::auth::credentials::{digests_match, token_digest};
use cairnfs_base::runtime::{Bridge, Shutdown};
use cairnfs_base::telemetry::metrics;
use cairnfs_base::types::VolumeId;
use cairnfs_base::types::error::{Error, Result, busy, failed, usage};
use cairnfs_replication::Checkpointer;
use cairnfs_volume::Volume;
use cairnfs_volume::follow::cluster::RememberedCluster;
use cairnfs_volume::protocol::operations::status::cluster::{ClusterRole, NodeState};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::directory::{Directory, Member, View};
use super::etcd_members::EtcdError;
use super::exposure::Exposure;
use super::mount_link::MountLink;
use super::peer::client::Peer;
use super::store_access::StoreAccess;
use super::url::ClusterUrl;

/// How long to wait for a mount with `writes=forward` to connect to a new leader.
const LINK_WAIT: Duration = Duration::from_secs(10);
const LINK_POLL: Duration = Duration::from_millis(20);

const RUNTIME_THREADS: usize = 2;

/// The cluster that a mount joins.
#[derive(Debug, Clone)]
pub(crate) struct ClusterOptions {
    pub url: ClusterUrl,
    pub role: ClusterRole,
    /// The directory that this node serves as a store.
    pub store: Option<BackendSpec>,
    /// The mount option `writes=forward`.
    pub forwards: bool,
}

/// This node's lease in etcd.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lease {
    pub id: i64,
    /// A time before which etcd does not let the lease expire.
    pub valid_until: Instant,
}

/// The time in which this node is the leader.
#[derive(Clone)]
pub(super) struct Term {
    pub epoch: u64,
    pub lease: i64,
    /// The etcd revision of the election.
    pub revision: i64,
    /// The checkpointer of the term's session, through which its writes are stopped.
    pub checkpointer: Weak<Checkpointer>,
}

impl From<EtcdError> for Error {
    fn from(error: EtcdError) -> Self {
        let is_temporary = matches!(error, EtcdError::Unreachable(_));
        if is_temporary { busy(error) } else { failed(error) }
    }
}

/// This process as a member of a cluster: its lease, its term if it leads, its last view of the
/// cluster, and its connections to the other nodes. Other files of this module add methods for
/// their tasks.
pub(crate) struct Node {
    pub(super) options: ClusterOptions,
    pub(super) id: String,
    pub(super) volume: VolumeId,
    /// The volume's folder.
    dir: PathBuf,
    /// A runtime apart from the volume's, so that uploads cannot delay the lease.
    pub(super) bridge: Bridge,
    pub(super) directory: Directory,
    pub(super) access: StoreAccess,
    pub(super) exposure: Exposure,
    /// This node's own peer server, once it listens.
    own_peer: OnceLock<Arc<Peer>>,
    /// A connection to each running node in the view, by its name.
    peers: Mutex<BTreeMap<String, Arc<Peer>>>,
    view: watch::Sender<Arc<View>>,
    pub(super) lease: Mutex<Option<Lease>>,
    /// The error that kept the lease from being obtained or renewed.
    pub(super) lease_error: Mutex<Option<String>>,
    pub(super) term: Mutex<Option<Term>>,
    /// The last conflict that this node has uploaded.
    pub(super) conflict: Mutex<Option<String>>,
    /// The reason that no other node could replace this leader, as of the last check.
    pub(super) successor_problem: Mutex<Option<String>>,
    /// Set with `writes=forward`.
    pub(super) mount: OnceLock<Weak<MountLink>>,
    has_left: AtomicBool,
    pub(super) stop: Shutdown,
}

impl Node {
    pub(super) fn new(options: ClusterOptions, volume: &Volume) -> Result<Self> {
        Ok(Self {
            id: options.url.node_name()?,
            volume: volume.identity.id,
            dir: volume.dir.clone(),
            exposure: Exposure::new(&options.url, &volume.dir),
            bridge: Bridge::start(RUNTIME_THREADS)?,
            directory: Directory::new(&options.url).map_err(usage)?,
            access: StoreAccess::new()?,
            own_peer: OnceLock::new(),
            peers: Mutex::default(),
            view: watch::Sender::default(),
            lease: Mutex::default(),
            lease_error: Mutex::default(),
            term: Mutex::default(),
            conflict: Mutex::default(),
            successor_problem: Mutex::default(),
            mount: OnceLock::new(),
            has_left: AtomicBool::new(false),
            stop: Shutdown::default(),
            options,
        })
    }

    /// Records this node's own peer server, so that it can be addressed like any other node.
    pub(super) fn set_own(&self, member: &Member) -> Result<()> {
        let peer = Peer::new(&self.id, member, &self.access.authorization)?;
        self.access.add_route(&self.id, member);
        self.own_peer.get_or_init(|| Arc::new(peer));
        Ok(())
    }

    /// Returns the last view that was read. It stays while etcd is unreachable.
    pub(super) fn view(&self) -> Arc<View> {
        Arc::clone(&self.view.borrow())
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Arc<View>> {
        self.view.subscribe()
    }

    /// Reads the current view from etcd.
    pub(super) async fn refresh(&self) -> Result<Arc<View>, EtcdError> {
        let revision_before = self.view().revision;
        let term = self.term.lock().clone();
        let view = Arc::new(self.directory.read().await?);
        // This read began after the election, so an earlier revision means that etcd has forgotten
        // it.
        if let Some(term) = term
            && view.revision < term.revision
            && let Some(checkpointer) = term.checkpointer.upgrade()
        {
            checkpointer.fence("etcd was restored to a time before this election".to_owned());
        }

        let mut peers = self.peers.lock();
        // Adopt the view unless a concurrent read has stored one that is at least as new. Without
        // such a read, a lower revision means that etcd was restored, so it is adopted too.
        let stored_revision = self.view().revision;
        let has_concurrent_update = stored_revision != revision_before;
        if view.revision > stored_revision || !has_concurrent_update {
            *peers = self.connect_members(&view, &peers);
            self.access.update(&view, &self.id);
            self.view.send_replace(Arc::clone(&view));
        }

        Ok(view)
    }

    /// Returns a connection to each member of `view`. An existing one is reused unless the member
    /// has a new certificate.
    fn connect_members(
        &self,
        view: &View,
        existing: &BTreeMap<String, Arc<Peer>>,
    ) -> BTreeMap<String, Arc<Peer>> {
        let mut peers = BTreeMap::new();
        for (id, member) in &view.members {
            let peer = match existing.get(id) {
                Some(old) if old.member.certificate == member.certificate => Ok(Arc::clone(old)),
                _ => Peer::new(id, member, &self.access.authorization).map(Arc::new),
            };
            match peer {
                Ok(peer) => {
                    peers.insert(id.clone(), peer);
                }
                Err(error) => tracing::warn!(%error, node = id, "invalid member"),
            }
        }
        peers
    }

    /// Returns the connection to a running node, which may be this one.
    pub(super) fn peer(&self, id: &str) -> Option<Arc<Peer>> {
        if id == self.id {
            self.own_peer.get().cloned()
        } else {
            self.peers.lock().get(id).cloned()
        }
    }

    pub(super) fn leader(&self) -> Option<Arc<Peer>> {
        self.peer(&self.view().leader.as_ref()?.node)
    }

    /// Returns the other running nodes that can be elected, masters first.
    pub(super) fn candidates(&self) -> Vec<Arc<Peer>> {
        let mut peers: Vec<_> = self.peers.lock().values().cloned().collect();
        peers.retain(|peer| peer.id != self.id && peer.member.role != ClusterRole::Leecher);
        peers.sort_by_key(|peer| peer.member.role != ClusterRole::Master);
        peers
    }

    /// Returns why this node must not lead, if it lacks `writes=forward` while another candidate
    /// has it. Such a mount can write only through a leader that has the option too.
    pub(super) fn forwarding_obstacle(&self) -> Option<String> {
        let must_yield =
            !self.options.forwards && self.candidates().iter().any(|peer| peer.member.forwards);
        must_yield.then(|| "other nodes are mounted with writes=forward, and it is not".to_owned())
    }

    /// Returns whether the mount has `writes=forward`, and there is a leader for that.
    pub(crate) fn forwards_writes(&self) -> bool {
        self.options.forwards && self.leader_problem().is_none()
    }

    /// Returns the name of the running node that `token` belongs to.
    pub(super) fn member_with_token(&self, token: &str) -> Option<String> {
        let digest = token_digest(token);
        self.view()
            .members
            .iter()
            .find(|(_, member)| digests_match(&member.token_digest, &digest))
            .map(|(id, _)| id.clone())
    }

    /// Returns whether `token` belongs to this process or to a running node.
    pub(super) fn is_member(&self, token: &str) -> bool {
        let digest = token_digest(token);
        let view = self.view();
        let member_digests = view.members.values().map(|member| &member.token_digest);
        member_digests.chain([&self.access.token_digest]).any(|valid| digests_match(valid, &digest))
    }

    /// Returns the lease, unless it may have expired.
    pub(super) fn valid_lease(&self) -> Option<i64> {
        self.lease.lock().filter(|lease| Instant::now() < lease.valid_until).map(|lease| lease.id)
    }

    /// Returns the epoch of this node's term, or `None` if it does not lead. If the term has just
    /// ended, this also fences the session, so that it stops writing.
    pub(crate) fn leading_epoch(&self) -> Option<u64> {
        let term = self.term.lock().clone()?;
        let checkpointer = term.checkpointer.upgrade()?;
        let view = self.view();
        let is_elected = view.leader.as_ref().is_some_and(|leader| leader.epoch == term.epoch);
        if self.valid_lease() != Some(term.lease) {
            checkpointer.fence("this node has lost its lease in etcd".to_owned());
        } else if view.revision >= term.revision && !is_elected {
            checkpointer.fence("etcd no longer has this node as the leader".to_owned());
        }
        (!checkpointer.is_fenced()).then_some(term.epoch)
    }

    pub(super) fn state(&self, volume: &Volume) -> NodeState {
        match (self.leading_epoch(), &volume.follower) {
            (Some(_), _) => NodeState::Leader,
            (None, Some(_)) => NodeState::Follower,
            (None, None) => NodeState::Standby,
        }
    }

    /// Returns why this node knows of no leader, as a message for the status.
    pub(super) fn leader_problem(&self) -> Option<String> {
        if self.has_left() {
            return None;
        }
        if self.valid_lease().is_none() {
            let cause = self.lease_error.lock().clone();
            let cause = cause.as_deref().unwrap_or("etcd has not renewed it");
            return Some(format!("This node has no lease, and knows of no leader: {cause}"));
        }

        let problem = "The cluster has no leader, so no node accepts writes";
        self.view().leader.is_none().then(|| problem.to_owned())
    }

    /// Returns the warnings about certificates that expire.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.exposure.warnings()
    }

    pub(crate) fn has_left(&self) -> bool {
        self.has_left.load(Ordering::Acquire)
    }

    /// Records that this node has left the cluster, so that the next mount does not rejoin it.
    pub(super) fn set_left(&self) {
        self.has_left.store(true, Ordering::Release);
        if let Err(error) = RememberedCluster::forget(&self.dir) {
            tracing::error!(%error, "cannot forget the cluster, so the next mount rejoins it");
        }
    }

    /// Sleeps, and fails once the daemon stops.
    pub(super) fn pause(&self, time: Duration) -> Result<()> {
        if self.stop.wait(time) {
            return Err(busy("the volume is being unmounted"));
        }
        Ok(())
    }

    pub(crate) fn has_forwarding_mount(&self) -> bool {
        self.options.forwards
    }

    fn mount_link(&self) -> Option<Arc<MountLink>> {
        self.mount.get()?.upgrade()
    }

    /// Waits for as long as the calls on a mount with `writes=forward` wait for a leader.
    pub(crate) fn await_failover(&self) -> Result<()> {
        while self.mount_link().is_some_and(|mount| mount.awaits_leader()) {
            self.pause(LINK_POLL)?;
        }
        Ok(())
    }

    /// Waits briefly until a mount with `writes=forward` takes writes. One that had no leader stays
    /// read-only for a moment after an election.
    pub(crate) fn await_mount_link(&self) -> Result<()> {
        let start = Instant::now();
        while self.mount_link().is_some_and(|mount| !mount.is_linked())
            && start.elapsed() < LINK_WAIT
        {
            self.pause(LINK_POLL)?;
        }
        Ok(())
    }

    pub(crate) fn update_gauges(&self, volume: &Volume) {
        let metrics = metrics();
        let view = self.view();
        let has_lease = self.valid_lease().is_some();
        let leader = if has_lease { view.leader.as_ref() } else { None };
        metrics.cluster_node(self.options.role.as_str(), self.state(volume).as_str());
        metrics.cluster_epoch.set(leader.map_or(0, |leader| leader.epoch.cast_signed()));
        metrics.cluster_members.set(i64::try_from(view.members.len()).unwrap_or(i64::MAX));
        metrics.cluster_etcd_up.set(has_lease.into());
    }
}
