//! Starts and stops the parts of a daemon that make it a node of a cluster.
//!
//! Joining starts the peer server, under a new self-signed certificate, and registers the node in
//! etcd. Elections and the periodic tasks start in a second step. The shutdown has two steps too:
//! elections stop first, and the lease is released only after the volume has been closed.
//!
//! The lease keeps the node's registration in etcd alive. A node may also have a store. To *enlist*
//! the store is to add it to the volume's backends.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use cairnfs_backends::node::{Serve, serve_routes};
use cairnfs_backends::peer::members::SERVER_NAME;
use cairnfs_base::runtime::{Worker, replace_file};
use cairnfs_base::types::error::{ErrorCode, Result, failed, usage};
use cairnfs_vfs::ActiveVfs;
use cairnfs_vfs::forward::ForwardingVfs;
use cairnfs_volume::Volume;
use cairnfs_volume::follow::cluster::NODE_FOLDER;
use cairnfs_volume::protocol::operations::status::cluster::{
    ClusterRole, ClusterStatus, NodeState,
};
use parking_lot::Mutex;

use super::directory::Member;
use super::elector::Elector;
use super::join::{ALONE_HINT, refuse_ignore_rules};
use super::mount_link::MountLink;
use super::node::{ClusterOptions, Node};
use super::peer::server::router;
use super::stores;
use super::url::ClusterUrl;
use super::workers::Workers;
use crate::daemon::sessions::Sessions;
use crate::daemon::state::DaemonState;

/// The time that a new mount waits to become the leader or a follower of one.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval of the periodic tasks, and the timeout for connecting to a node that may be dead.
const PEER_INTERVAL: Duration = Duration::from_secs(2);
const PRIVATE_FILE_MODE: u32 = 0o600;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The daemon's handle on its cluster membership. The daemon calls [`Self::join`],
/// [`Self::start_elections`], [`Self::stop_elections`] and [`Self::end`], in that order.
pub(crate) struct ClusterService {
    elector: Arc<Elector>,
    /// `None` without `writes=forward`, and once the mount has ended.
    mount: Mutex<Option<Arc<MountLink>>>,
}

/// Returns this machine's address on the route to etcd. No packet is sent.
fn address_towards(url: &ClusterUrl) -> Result<SocketAddr> {
    let local_address_to = |member: SocketAddr| {
        let any: IpAddr = if member.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(member).and_then(|()| socket.local_addr()).ok()
    };

    let members =
        url.endpoints.iter().flat_map(|endpoint| endpoint.socket_addrs(|| None)).flatten();
    // Other machines cannot reach a loopback address, so any other is preferred.
    let local =
        members.filter_map(local_address_to).min_by_key(|address| address.ip().is_loopback());
    local.map(|address| SocketAddr::new(address.ip(), 0)).ok_or_else(|| {
        failed("there is no route to etcd").with_hint(format!(
            "check the host names, or set peer=IP:PORT in the URL; {ALONE_HINT}"
        ))
    })
}

/// A running peer server.
struct PeerServer {
    address: SocketAddr,
    /// The server's self-signed certificate, in PEM form.
    certificate: String,
}

/// A self-signed certificate, and the files that hold it and its key.
struct OwnCertificate {
    pem: String,
    certificate_path: PathBuf,
    key_path: PathBuf,
}

/// Creates a self-signed certificate, and stores it in the volume folder `dir`.
fn create_certificate(dir: &Path) -> Result<OwnCertificate> {
    let generated = rcgen::generate_simple_self_signed([SERVER_NAME.to_owned()]).map_err(failed)?;
    let folder = dir.join(NODE_FOLDER);
    let pem = generated.cert.pem();
    let certificate_path = folder.join("certificate.pem");
    let key_path = folder.join("key.pem");

    let write = |path: &Path, text: &str| replace_file(path, text.as_bytes(), PRIVATE_FILE_MODE);
    std::fs::create_dir_all(&folder)
        .and_then(|()| write(&certificate_path, &pem))
        .and_then(|()| write(&key_path, &generated.signing_key.serialize_pem()))
        .map_err(|error| failed(format!("{}: {error}", folder.display())))?;
    Ok(OwnCertificate { pem, certificate_path, key_path })
}

/// Creates a certificate and starts the peer server.
fn serve_peers(elector: &Arc<Elector>, dir: &Path) -> Result<PeerServer> {
    let node = Arc::clone(&elector.node);
    let listen = match node.options.url.peer {
        Some(address) => address,
        None => address_towards(&node.options.url)?,
    };
    let OwnCertificate { pem: certificate, certificate_path, key_path } = create_certificate(dir)?;

    let tls = Some((certificate_path, key_path));
    let options = Serve { listen, tls, tokens: None, insecure: false };
    let store = node.options.store.as_ref().map(stores::serve).transpose()?;
    let app = router(Arc::clone(elector), store);

    // The server's thread reports the address that it has bound, or why it has failed.
    let (sender, receiver) = sync_channel(1);
    let serve = move || {
        let report = |result| sender.send(result).unwrap_or_default();
        let keep_serving = || !node.stop.is_triggered();
        if let Err(error) = serve_routes(app, &options, |address| report(Ok(address)), keep_serving)
        {
            tracing::error!(%error, "the peer server failed");
            report(Err(error.message));
        }
    };

    Worker::new("cairn-peers").run(serve)?;
    let bound = receiver.recv().map_err(failed)?;
    let hint = "choose another address with peer=IP:PORT in the cluster's URL";
    let address = bound.map_err(|error| failed(error).with_hint(hint))?;
    Ok(PeerServer { address, certificate })
}

/// Asks the leader, if there is one, to add this node's store to the volume's backends. Returns
/// whether that has succeeded.
fn try_to_enlist(node: &Node) -> bool {
    if node.leader().is_none() {
        return false;
    }

    let result = stores::enlist(node);
    if let Err(error) = &result {
        tracing::warn!(%error, "cannot add this node's store to the volume; retrying");
    }
    result.is_ok()
}

/// Registers the node at `address`. If a dead node still holds its name, retries until that node's
/// lease has had time to expire.
fn register_with_retry(node: &Node, address: SocketAddr) -> Result<()> {
    let start = Instant::now();
    let is_dead = |other: &Member| {
        other.address == address
            || TcpStream::connect_timeout(&other.address, PEER_INTERVAL).is_err()
    };
    loop {
        let result = node.bridge.block_on(node.register());
        let is_refused = result.as_ref().is_err_and(|error| error.code == ErrorCode::Usage);
        let is_out_of_time = || start.elapsed() > node.options.url.lease + SETTLE_TIMEOUT;
        let dead_node_has_name = || node.view().members.get(&node.id).is_some_and(is_dead);
        if !is_refused || is_out_of_time() || !dead_node_has_name() {
            return result;
        }
        node.pause(PEER_INTERVAL / 4)?;
    }
}

/// Finds out whether etcd accepts clients without credentials.
fn probe_etcd(elector: &Elector) -> Result<()> {
    let node = &elector.node;
    node.bridge.block_on(node.exposure.refresh(&node.directory))
}

impl ClusterService {
    /// Joins the cluster. If etcd is unreachable, the node joins once it is back.
    pub fn join(
        options: &ClusterOptions,
        state: &Arc<DaemonState>,
        sessions: Sessions,
        active: &Arc<ActiveVfs>,
    ) -> Result<Self> {
        let volume = state.volume()?;
        refuse_ignore_rules(&volume)?;
        let node = Arc::new(Node::new(options.clone(), &volume)?);
        let mount = options.forwards.then(|| MountLink::new(&node, active)).transpose()?;
        if let Some(mount) = &mount {
            node.mount.get_or_init(|| Arc::downgrade(mount));
        }

        let weak_mount = mount.as_ref().map(Arc::downgrade).unwrap_or_default();
        let elector =
            Arc::new(Elector::new(Arc::clone(&node), Arc::clone(state), sessions, weak_mount));
        let service = Self { elector, mount: Mutex::new(mount) };
        if let Err(failure) = service.register(&volume) {
            service.stop_elections();
            service.end();
            return Err(failure);
        }

        volume.registry.voting.note_reported_set(node.view().in_sync.as_ref());
        volume.registry.set_peers(Workers::new(&node));
        node.keep_lease();

        // Without a lease, etcd is unreachable, and a periodic task does this later.
        if node.valid_lease().is_some()
            && let Err(error) = probe_etcd(&service.elector)
        {
            tracing::warn!(%error, "cannot find out whether etcd is open; retrying");
        }

        volume.open_node_stores();
        state.node.get_or_init(|| node);
        Ok(service)
    }

    /// Starts the peer server, and registers this node in etcd. An unreachable etcd is not an
    /// error.
    fn register(&self, volume: &Volume) -> Result<()> {
        let node = &self.elector.node;
        let options = &node.options;
        let PeerServer { address, certificate } = serve_peers(&self.elector, &volume.dir)?;
        node.set_own(&Member {
            folder: volume.identity.writer,
            role: options.role,
            address,
            certificate,
            token_digest: node.access.token_digest.clone(),
            conflict: None,
            has_store: options.store.is_some(),
            forwards: options.forwards,
            resumes: true,
        })?;

        let registered = register_with_retry(node, address);
        node.record_lease_result(&registered);
        if let Some(leader) = node.leader()
            && options.forwards
            && !leader.member.forwards
        {
            let problem = format!(
                "the leader, node \"{}\", is not mounted with writes=forward, so its programs \
                 would ignore locks",
                leader.id
            );
            let hint = "unmount every master and worker, then mount each with the option";
            return Err(usage(problem).with_hint(hint));
        }
        if let Some(leader) = node.leader()
            && options.forwards
        {
            leader.check_forwarding_protocol()?;
        }

        match registered {
            Err(failure) if failure.code == ErrorCode::Busy => Ok(()),
            result => result,
        }
    }

    /// Returns whether strangers can create files here, because etcd is open.
    pub fn admits_strangers(&self) -> bool {
        self.elector.node.exposure.untrusted_open_reason().is_some()
    }

    /// Returns what `cairn mount` says about an open etcd, and about certificates that expire.
    pub fn warnings(&self) -> Vec<String> {
        let node = &self.elector.node;
        let open_etcd = node.exposure.untrusted_open_reason().map(|reason| {
            let problem = format!("the cluster's {}", ClusterStatus::open_etcd_problem(&reason));
            let remedy = "the state is not ok until you secure it with `cairn cluster certs \
                          HOST...`, or set access.trust_network";
            ClusterStatus::warning(&problem, remedy)
        });
        open_etcd.into_iter().chain(node.warnings()).collect()
    }

    /// Returns the filesystem that forwards calls to the leader, if the mount has `writes=forward`.
    pub fn forwarding(&self) -> Option<Arc<ForwardingVfs>> {
        self.mount.lock().as_ref().map(|mount| Arc::clone(&mount.fs))
    }

    /// Starts a thread that runs `poll` periodically until the node stops.
    fn spawn_periodic(&self, name: &'static str, poll: fn(&Elector) -> Result<()>) -> Result<()> {
        let elector = Arc::downgrade(&self.elector);
        let stop = self.elector.node.stop.clone();
        let run = move || {
            while !stop.wait(PEER_INTERVAL)
                && let Some(elector) = elector.upgrade()
            {
                if let Err(error) = poll(&elector) {
                    tracing::debug!(%error, worker = name, "a periodic task has failed; retrying");
                }
            }
        };
        Worker::new(name).run(run).map_err(failed)
    }

    /// Adds this node's store to the volume: now if there is a leader, and otherwise once there is.
    fn enlist_store(&self) -> Result<()> {
        let node = Arc::clone(&self.elector.node);
        if node.options.store.is_none() {
            return Ok(());
        }

        let was_listed = stores::backend_of(&node.view(), &node.id).is_some();
        if try_to_enlist(&node) {
            if !was_listed && let Err(error) = self.elector.state.volume()?.catch_up() {
                tracing::debug!(%error, "the new backend is not visible on this node yet");
            }
            return Ok(());
        }

        // Retry until the store has been added, or the node stops.
        let retry = move || while !node.stop.wait(PEER_INTERVAL) && !try_to_enlist(&node) {};
        Worker::new("cairn-enlist").run(retry).map_err(failed)
    }

    /// Starts to take part in elections, and waits briefly for a leader. Returns a description of
    /// the result for the user.
    pub fn start_elections(&self) -> Result<String> {
        let elector = Arc::clone(&self.elector);
        let node = &self.elector.node;
        if let Err(error) = elector.fetch_settings() {
            tracing::warn!(%error, "cannot load the settings of the cluster; retrying");
        }

        self.spawn_periodic("cairn-settings", Elector::fetch_settings)?;
        self.spawn_periodic("cairn-exposure", probe_etcd)?;
        self.spawn_periodic("cairn-leftovers", Elector::expire_leftovers)?;
        self.spawn_periodic("cairn-keys", Elector::fetch_keys)?;
        self.spawn_periodic("cairn-successors", |elector| {
            elector.node.check_successors();
            Ok(())
        })?;

        Worker::new("cairn-elect").run(move || elector.run())?;
        let mount = self.mount.lock().clone();
        mount.iter().try_for_each(MountLink::start)?;
        self.enlist_store()?;

        let outcome = self.await_first_election(mount.as_deref())?;

        mount.inspect(|mount| mount.fs.end_startup());
        let role = node.options.role.as_str();
        let cluster = &node.options.url.name;
        // The volume lists a store for this node, but this mount does not serve it.
        let is_store_missing = node.options.store.is_none()
            && stores::backend_of(&node.view(), &node.id).is_some()
            && stores::current_backend_of(node, &node.id).is_some();
        let warning = if is_store_missing {
            ". The cluster lacks its store: mount it again with --store DIR"
        } else {
            ""
        };
        Ok(format!("{role} \"{}\" of cluster \"{cluster}\" {outcome}{warning}", node.id))
    }

    /// Waits until this node leads or follows, cannot do either, or [`SETTLE_TIMEOUT`] has passed.
    /// Returns the result as the predicate of a sentence about the node.
    fn await_first_election(&self, mount: Option<&MountLink>) -> Result<String> {
        let node = &self.elector.node;
        let start = Instant::now();
        loop {
            let leader = node.leader_name().filter(|leader| *leader != node.id);
            let obstacle = node.lease_error.lock().clone().or_else(|| self.elector.problem());
            // A node that only reads is never elected, so it needs another node to lead.
            let has_no_candidate =
                node.options.role == ClusterRole::Leecher && node.candidates().is_empty();
            let is_linked = mount.is_none_or(MountLink::is_linked);

            match (node.state(&*self.elector.state.volume()?), leader, obstacle) {
                (NodeState::Leader, ..) if is_linked => return Ok("is the leader".to_owned()),
                (NodeState::Follower, Some(leader), _) if is_linked => {
                    return self.describe_following(&leader, mount);
                }
                (_, _, Some(cause)) if node.valid_lease().is_none() => {
                    return Ok(format!("is read-only for now: {cause}; {ALONE_HINT}"));
                }
                (_, _, Some(cause)) => return Ok(format!("is read-only for now: {cause}")),
                _ if has_no_candidate || start.elapsed() >= SETTLE_TIMEOUT => {
                    return Ok("is read-only for now, and waits for a leader".to_owned());
                }
                _ => node.pause(POLL_INTERVAL)?,
            }
        }
    }

    /// Describes a follower of `leader`, with a warning if it could not take over.
    fn describe_following(&self, leader: &str, mount: Option<&MountLink>) -> Result<String> {
        let options = &self.elector.node.options;
        let access =
            if mount.is_some() { "forwards writes to it" } else { "is read-only while it does" };
        let obstacle = self.elector.state.volume()?.policy_obstacle();
        let warning = match obstacle {
            Some(cause) if options.role != ClusterRole::Leecher && options.store.is_none() => {
                format!(". It cannot take over: {cause}")
            }
            _ => String::new(),
        };
        Ok(format!("follows node \"{leader}\", and {access}{warning}"))
    }

    /// Stops taking part in elections. The volume stays open and the lease is still renewed, so
    /// that a leader can upload its changes.
    pub fn stop_elections(&self) {
        self.elector.stop();
        if let Some(mount) = self.mount.lock().take() {
            mount.stop();
        }
    }

    /// Stops the node's threads and releases its lease. The volume must have been closed.
    pub fn end(self) {
        let node = &self.elector.node;
        node.term.lock().take();
        node.stop.trigger();
        if let Err(error) = node.bridge.block_on(node.release_lease()) {
            tracing::warn!(%error, "cannot release the lease; the other nodes wait for it to expire");
        }
    }
}
