//! The credentials and routes with which the nodes reach each other's stores.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use reqwest::header::HeaderValue;

use super::directory::{Directory, Member, View};
use super::url::ClusterUrl;
use crate::backends::peer::members::{Route, set_route};
use crate::backends::{BackendSpec, http_client, open};
use crate::node::auth::credentials::{digests_match, token_digest};
use crate::runtime::{Bridge, Shutdown, in_parallel};
use crate::types::Secret;
use crate::types::error::{Result, busy, failed, usage};

const GUEST_LEASE: Duration = Duration::from_secs(30);
/// How long a new node waits for a store, because the machines may all be starting.
const GUEST_PATIENCE: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(200);

pub(super) struct StoreAccess {
    pub authorization: HeaderValue,
    pub token_digest: String,
    /// Each node's last token. It outlasts the lease, so that trouble with etcd stops no read.
    digests: Mutex<BTreeMap<String, String>>,
}

impl StoreAccess {
    /// Creates this process's token.
    pub fn new() -> Result<Self> {
        let mut random = [0; 32];
        getrandom::fill(&mut random).map_err(failed)?;
        let token = Secret::new(cid::multibase::Base::Base16Lower.encode(random));
        Ok(Self {
            authorization: http_client::authorization(&token).map_err(failed)?,
            token_digest: token_digest(token.expose()),
            digests: Mutex::default(),
        })
    }

    pub fn add_route(&self, id: &str, member: &Member) {
        set_route(
            id,
            member.has_store.then(|| Route::Served(member.endpoint(&self.authorization))),
        );
    }

    /// Learns of the nodes other than `own`, whose record may still be that of an earlier mount.
    pub fn update(&self, view: &View, own: &str) {
        let mut digests = self.digests.lock();
        digests.retain(|id, _| view.nodes.contains_key(id));
        for (id, member) in view.members.iter().filter(|(id, _)| *id != own) {
            digests.insert(id.clone(), member.token_digest.clone());
            self.add_route(id, member);
        }
    }

    pub fn admits(&self, token: &str, view: &View) -> bool {
        let digest = token_digest(token);
        view.has_guest(&digest)
            || self
                .digests
                .lock()
                .values()
                .chain([&self.token_digest])
                .any(|known| digests_match(known, &digest))
    }
}

/// Runs `load` with access to the nodes' `stores`, for a node that is no member yet. It gets one that
/// responds.
pub(super) fn as_guest(
    url: &ClusterUrl,
    stores: &[BackendSpec],
    load: impl FnOnce(&BackendSpec) -> Result<()>,
) -> Result<()> {
    let access = StoreAccess::new()?;
    let directory = Directory::new(url).map_err(usage)?;
    let bridge = Bridge::start(1).map_err(failed)?;
    let lease = bridge.block_on(directory.etcd.grant(GUEST_LEASE + GUEST_PATIENCE))?;
    bridge.block_on(directory.add_guest(&access.token_digest, lease))?;
    let start = Instant::now();
    let (store, view) = loop {
        let view = bridge.block_on(directory.read())?;
        access.update(&view, "");
        let opened = in_parallel(stores, |spec| open(&spec.read_only(), false).ok()?.id());
        let set = view.in_sync.as_ref().filter(|set| !set.voters.is_empty());
        let found = stores
            .iter()
            .zip(opened)
            .find(|(_, id)| id.is_some_and(|id| set.is_none_or(|set| set.members.contains(&id))));
        if let Some((store, _)) = found {
            break (store, view);
        }
        if start.elapsed() >= GUEST_PATIENCE || Shutdown::default().wait(RETRY_DELAY) {
            return Err(busy(format!("no store that has the volume of cluster \"{}\" responds", url.name))
                .with_hint("mount one of its nodes first, and check that this machine reaches their peer= addresses"));
        }
    };
    let renewal = bridge.spawn(async move {
        loop {
            if let Err(error) = directory.etcd.keep_alive(lease).await {
                tracing::debug!(%error, "cannot renew the access to the stores; retrying");
            }
            tokio::time::sleep(GUEST_LEASE / 3).await;
        }
    });
    let loaded = load(store);
    renewal.abort();
    view.members.keys().for_each(|id| set_route(id, None));
    loaded
}
