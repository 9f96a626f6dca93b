//! Resolves `cairn+node://NAME`, the store that a node of a cluster serves from its mount.
//!
//! A node's address and certificate change with each mount, so the URL holds only its name, and
//! this module keeps a process-wide table of the current routes. A process belongs to at most one
//! cluster, which updates the table from etcd.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use cairnfs_base::types::error::{Result, usage};
use parking_lot::RwLock;
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use reqwest::{Certificate, ClientBuilder};

use crate::backend::Backend;
use crate::error::{BackendError, ErrorKind};
use crate::http::client;

pub(super) const SCHEME: &str = "cairn+node";
/// The name in every node's certificate. A client trusts only the one certificate that it expects.
pub const SERVER_NAME: &str = "cairn-peer";
/// The path under which a node's peer server serves its store.
pub const STORE_PATH: &str = "/store";

/// The route to each node's store, by node name.
static ROUTES: RwLock<BTreeMap<String, Route>> = RwLock::new(BTreeMap::new());

/// The *peer server* of a node, through which its mount serves the other nodes of the cluster, with
/// this process's credentials for it.
#[derive(Clone)]
pub struct Endpoint {
    pub address: SocketAddr,
    /// The server's certificate, in PEM format.
    pub certificate: String,
    pub authorization: HeaderValue,
}

impl Endpoint {
    /// Returns a builder for a client that connects to this server, trusts only its certificate,
    /// and sends the credentials.
    pub fn client(&self) -> Result<ClientBuilder> {
        let certificate = Certificate::from_pem(self.certificate.as_bytes()).map_err(usage)?;
        let ca_file = None;
        let bypasses_proxy = true;
        Ok(client::builder(ca_file, bypasses_proxy)?
            .tls_certs_only([certificate])
            .resolve(SERVER_NAME, self.address)
            .default_headers(HeaderMap::from_iter([(AUTHORIZATION, self.authorization.clone())])))
    }

    pub(super) fn base_url(&self) -> String {
        format!("https://{SERVER_NAME}:{}{STORE_PATH}/", self.address.port())
    }
}

/// The way to reach a node's store.
#[derive(Clone)]
pub enum Route {
    /// Through the peer server of the node's mount.
    Served(Endpoint),
    /// This machine's own store, while no mount serves it.
    Direct(Arc<dyn Backend>),
}

/// Sets the route to a node's store, or removes it if `route` is `None`.
pub fn set_route(node: &str, route: Option<Route>) {
    match route {
        Some(route) => ROUTES.write().insert(node.to_owned(), route),
        None => ROUTES.write().remove(node),
    };
}

pub fn clear_routes() {
    ROUTES.write().clear();
}

/// Returns the route to a node's store. Fails with `Unavailable` if there is none.
pub(super) fn route(node: &str) -> Result<Route, BackendError> {
    let routes = ROUTES.read();
    routes.get(node).cloned().ok_or_else(|| {
        let text = if routes.is_empty() {
            format!(
                "the store of node \"{node}\" is reachable only from a mount in its cluster; without \
                 the cluster, run `cairn recover --from` the store's directory"
            )
        } else {
            format!("node \"{node}\" is down, or is mounted without --store")
        };
        BackendError::new(ErrorKind::Unavailable, text)
    })
}

/// Returns the backend URL of a node's store.
pub fn url_of(node: &str) -> String {
    format!("{SCHEME}://{node}?complete=1")
}

/// Returns the node whose store a backend URL names.
pub fn node_of(url: &str) -> Option<&str> {
    url.strip_prefix(SCHEME)?.strip_prefix("://")?.split(['/', '?', ':']).next()
}
