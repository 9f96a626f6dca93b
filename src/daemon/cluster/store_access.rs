//! The credentials and routes with which the nodes reach each other's stores.
//!
//! Members authenticate with their own tokens. A process that is not a member yet, or only reads,
//! registers its token in etcd for a short time as a guest. A *route* tells this process how to
//! reach a node's store: through that node's server, or directly on the local disk.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_backends::node::auth::credentials::{digests_match, token_digest};
use cairnfs_backends::peer::members::{Route, clear_routes, node_of, set_route};
use cairnfs_backends::{BackendSpec, http_client, open};
use cairnfs_base::runtime::{Bridge, Shutdown, in_parallel};
use cairnfs_base::types::Secret;
use cairnfs_base::types::error::{Error, ErrorCode, Result, busy, failed, usage};
use cairnfs_volume::config::Settings;
use cairnfs_volume::follow::cluster::RememberedCluster;
use parking_lot::Mutex;
use reqwest::header::HeaderValue;
use tokio::task::JoinHandle;
use uuid::Uuid;

use super::directory::{Directory, Member, View};
use super::etcd_members::EtcdError;
use super::url::ClusterUrl;

const TOKEN_BYTES: usize = 32;
/// A guest's registration expires after this long without a renewal.
const GUEST_LEASE: Duration = Duration::from_mins(1);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// The time that a reader waits for the stores of the nodes that etcd lists as running.
const ADMISSION_WAIT: Duration = Duration::from_secs(3);
/// The time that a new node waits for a store, because the machines may all be starting.
const GUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The node ID of a guest. It matches no member, because names are never empty.
const GUEST_ID: &str = "";

/// The owner of the routes that [`reach_stores`] has set last.
static READER: Mutex<Option<Reader>> = Mutex::new(None);

/// A process that only reads the stores. Dropping it removes its routes.
struct Reader {
    /// `None` if etcd was unreachable.
    guest: Option<Guest>,
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.guest = None;
        clear_routes();
    }
}

/// This process's token, and the digests of the tokens that its store accepts.
pub(super) struct StoreAccess {
    pub authorization: HeaderValue,
    pub token_digest: String,
    /// The digest of each node's last token. It is kept after the node's lease has expired, so
    /// that an outage of etcd does not interrupt reads.
    digests: Mutex<BTreeMap<String, String>>,
}

impl StoreAccess {
    /// Creates this process's token.
    pub fn new() -> Result<Self> {
        let mut random = [0; TOKEN_BYTES];
        getrandom::fill(&mut random).map_err(failed)?;
        let token = Secret::new(cid::multibase::Base::Base16Lower.encode(random));
        Ok(Self {
            authorization: http_client::authorization(&token)?,
            token_digest: token_digest(token.expose()),
            digests: Mutex::default(),
        })
    }

    /// Sets the route to a member's store, or removes it if the member serves none.
    pub fn add_route(&self, id: &str, member: &Member) {
        let route = member.has_store.then(|| Route::Served(member.endpoint(&self.authorization)));
        set_route(id, route);
    }

    /// Updates the tokens and routes of the other nodes from `view`. The record of the node
    /// `own_id` is skipped, because it may still be that of an earlier mount.
    pub fn update(&self, view: &View, own_id: &str) {
        let mut digests = self.digests.lock();
        digests.retain(|id, _| view.nodes.contains_key(id));
        for (id, member) in view.members.iter().filter(|(id, _)| *id != own_id) {
            digests.insert(id.clone(), member.token_digest.clone());
            self.add_route(id, member);
        }
    }

    /// Returns whether `token` belongs to this process, to another node or to a guest.
    pub fn admits(&self, token: &str, view: &View) -> bool {
        let digest = token_digest(token);
        if view.has_guest(&digest) {
            return true;
        }

        let node_digests = self.digests.lock();
        node_digests.values().chain([&self.token_digest]).any(|valid| digests_match(valid, &digest))
    }
}

/// Access to the nodes' stores for a process that is not a member. It keeps the routes current.
struct Guest {
    access: Arc<StoreAccess>,
    directory: Arc<Directory>,
    renewal: JoinHandle<()>,
    bridge: Bridge,
}

/// Registers this process's token as a guest. Returns the ID of the lease that keeps it registered.
async fn register_guest(directory: &Directory, access: &StoreAccess) -> Result<i64, EtcdError> {
    let lease = directory.etcd.grant(GUEST_LEASE).await?;
    directory.add_guest(&access.token_digest, lease).await?;
    Ok(lease)
}

/// Renews a guest's admission and its routes. Returns its lease, which is new if the old one has
/// expired.
async fn renew(directory: &Directory, access: &StoreAccess, lease: i64) -> Result<i64, EtcdError> {
    access.update(&directory.read().await?, GUEST_ID);
    if directory.etcd.keep_alive(lease).await? {
        Ok(lease)
    } else {
        register_guest(directory, access).await
    }
}

/// Calls [`renew`] periodically until the task is aborted.
async fn keep_renewing(directory: Arc<Directory>, access: Arc<StoreAccess>, mut lease: i64) {
    loop {
        tokio::time::sleep(RENEWAL_INTERVAL).await;
        match renew(&directory, &access, lease).await {
            Ok(renewed) => lease = renewed,
            Err(error) => {
                tracing::debug!(%error, "cannot renew the access to the stores; retrying");
            }
        }
    }
}

impl Guest {
    /// Registers as a guest, and starts the task that renews the registration.
    fn register(url: &ClusterUrl) -> Result<Self> {
        let access = Arc::new(StoreAccess::new()?);
        let directory = Arc::new(Directory::new(url).map_err(usage)?);
        let bridge = Bridge::start(1)?;
        let lease = bridge.block_on(register_guest(&directory, &access))?;

        let renewal =
            bridge.spawn(keep_renewing(Arc::clone(&directory), Arc::clone(&access), lease));
        Ok(Self { access, directory, renewal, bridge })
    }

    /// Reads the members, and sets the routes to their stores.
    fn refresh(&self) -> Result<View> {
        let view = self.bridge.block_on(self.directory.read())?;
        self.access.update(&view, GUEST_ID);
        Ok(view)
    }

    /// Waits briefly until the running nodes among `stores` have learned of this guest.
    fn await_admission(&self, stores: &[BackendSpec]) -> Result<View> {
        let view = self.refresh()?;
        let mut waiting = stores.to_vec();
        waiting.retain(|spec| node_of(&spec.url).is_some_and(|node| is_served(&view, node)));

        let start = Instant::now();
        loop {
            let mut store_ids = in_parallel(&waiting, probe_store_id).into_iter();
            // The results are in the order of `waiting`. Keep the stores that have not responded.
            waiting.retain(|_| store_ids.next().flatten().is_none());
            if waiting.is_empty()
                || start.elapsed() >= ADMISSION_WAIT
                || Shutdown::default().wait(RETRY_DELAY)
            {
                return Ok(view);
            }
        }
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}

/// Returns whether `node` is running and serves a store.
fn is_served(view: &View, node: &str) -> bool {
    view.members.get(node).is_some_and(|member| member.has_store)
}

/// Opens a store read-only and returns its ID, or `None` if it does not respond.
fn probe_store_id(spec: &BackendSpec) -> Option<Uuid> {
    let create = false;
    open(&spec.read_only(), create).ok()?.id()
}

/// Runs `load` on one of the nodes' `stores` that has the volume. It is for a node that is not a
/// member yet, and so registers as a guest meanwhile.
pub(super) fn as_guest(
    url: &ClusterUrl,
    stores: &[BackendSpec],
    load: impl Fn(&BackendSpec) -> Result<()>,
) -> Result<()> {
    let guest = Guest::register(url)?;
    let result = load_from_any(&guest, url, stores, load);
    drop(guest);
    clear_routes();
    result
}

/// Tries the usable stores in turn, until one has the volume or [`GUEST_TIMEOUT`] has passed.
fn load_from_any(
    guest: &Guest,
    url: &ClusterUrl,
    stores: &[BackendSpec],
    load: impl Fn(&BackendSpec) -> Result<()>,
) -> Result<()> {
    let start = Instant::now();
    loop {
        let mut last_failure = None;
        for store in usable_stores(&guest.refresh()?, stores) {
            match load(store) {
                // A store that has just been added responds before it has its first checkpoint.
                Err(error) if error.code == ErrorCode::NotFound => last_failure = Some(error),
                result => return result,
            }
        }

        if start.elapsed() >= GUEST_TIMEOUT || Shutdown::default().wait(RETRY_DELAY) {
            return Err(last_failure.unwrap_or_else(|| no_store_responds(url)));
        }
    }
}

/// Returns the stores that respond and, if the cluster has voters, are in sync.
fn usable_stores<'s>(view: &View, stores: &'s [BackendSpec]) -> Vec<&'s BackendSpec> {
    let in_sync = view.in_sync.as_ref().filter(|set| !set.voters.is_empty());
    let is_usable = |id: Uuid| in_sync.is_none_or(|set| set.members.contains(&id));

    let probed = stores.iter().zip(in_parallel(stores, probe_store_id));
    probed.filter(|(_, id)| id.is_some_and(is_usable)).map(|(store, _)| store).collect()
}

fn no_store_responds(url: &ClusterUrl) -> Error {
    busy(format!("no store that has the volume of cluster \"{}\" responds", url.name)).with_hint(
        "mount one of its nodes first, and check that this machine reaches their peer= addresses",
    )
}

/// Sets up the routes to a cluster's stores for a process that only reads, and is not a node.
///
/// The cluster is the one that the volume folder `dir` remembers. The stores of running nodes are
/// read through their servers, and this machine's own store from its disk if no mount serves it.
/// A store that cannot be reached remains an unreachable backend.
pub(crate) fn reach_stores(dir: &Path) {
    let mut reader = READER.lock();
    *reader = None;
    if let Err(error) = add_routes(dir, &mut reader) {
        tracing::debug!(%error, "cannot reach every store of the cluster");
    }
}

/// Sets the routes for [`reach_stores`], and stores their owner in `reader`.
fn add_routes(dir: &Path, reader: &mut Option<Reader>) -> Result<()> {
    let Some(cluster) = RememberedCluster::load(dir)? else { return Ok(()) };
    let mut stores = Settings::load(dir).map_err(usage)?.config.backends;
    stores.retain(|spec| node_of(&spec.url).is_some());
    if stores.is_empty() {
        return Ok(());
    }

    let url: ClusterUrl = cluster.url.parse().map_err(usage)?;
    let node = url.node_name()?;
    let reader = reader.insert(Reader { guest: None });
    let view =
        Guest::register(&url).and_then(|guest| reader.guest.insert(guest).await_admission(&stores));
    // If no mount on this machine serves its store, read that directly from the disk.
    if let Some(store) = &cluster.store
        && !view.as_ref().is_ok_and(|view| is_served(view, &node))
    {
        let store = BackendSpec::parse(store, &[]).map_err(usage)?.read_only();
        let create = false;
        set_route(&node, Some(Route::Direct(open(&store, create).map_err(failed)?)));
    }
    view.map(drop)
}
