//! The HTTP connections of a transport, which it shares with another transport if their server
//! limits connections.
//!
//! A backend and a backup target may be on the same server, where the idle connections of one could
//! use up the server's limit. A transport whose request is refused therefore drops its own
//! connections and joins those of the other.

use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, OnceLock, Weak};

use cairnfs_base::types::error::Result;
use http::Uri;
use parking_lot::Mutex;
use reqwest::Client;

use super::concurrency::Concurrency;
use crate::http::client;
use crate::http::send_queues::SendQueues;

/// A client that is built at its first use, because loading the certificates takes time.
type LazyClient = LazyLock<Option<Client>, Box<dyn FnOnce() -> Option<Client> + Send>>;

/// The connections on which a server has responded, and that others may therefore join.
static JOINABLE: Mutex<Vec<Weak<Connections>>> = Mutex::new(Vec::new());

/// The clients for one server, and the limit of their requests in flight.
pub(super) struct Connections {
    pub client: Client,
    unpooled: LazyClient,
    /// Reports the progress of uploads from the kernel's TCP send queues.
    pub queues: SendQueues,
    pub concurrency: Concurrency,
    /// The file of certificates that the clients trust.
    ca: Option<PathBuf>,
    /// The scheme, host and port of the server. The first response sets it.
    origin: OnceLock<String>,
}

fn origin_of(uri: &Uri) -> String {
    let authority = uri.authority().map_or("", http::uri::Authority::as_str);
    format!("{}://{authority}", uri.scheme_str().unwrap_or_default())
}

impl Connections {
    /// Returns a client that opens a connection for each request, or the pooled client if that one
    /// cannot be built.
    pub fn unpooled(&self) -> &Client {
        Option::as_ref(&self.unpooled).unwrap_or(&self.client)
    }

    /// Records a response. The first one makes these connections available to other transports.
    pub fn record_response(self: &Arc<Self>, uri: &Uri) {
        self.concurrency.record_response();
        if self.origin.get().is_none() && self.origin.set(origin_of(uri)).is_ok() {
            let mut joinable = JOINABLE.lock();
            joinable.retain(|other| other.strong_count() > 0);
            joinable.push(Arc::downgrade(self));
        }
    }
}

/// The connections that a transport uses now.
pub(super) struct Pool(Mutex<Arc<Connections>>);

impl Pool {
    pub fn open(ca: Option<&Path>, is_loopback: bool) -> Result<Self> {
        let queues = SendQueues::default();
        let client = client::client(ca, is_loopback, &queues)?;
        let builder = queues.attach(client::builder(ca, is_loopback)?).pool_max_idle_per_host(0);
        Ok(Self(Mutex::new(Arc::new(Connections {
            client,
            unpooled: LazyClient::new(Box::new(move || builder.build().ok())),
            queues,
            concurrency: Concurrency::default(),
            ca: ca.map(Path::to_owned),
            origin: OnceLock::new(),
        }))))
    }

    pub fn current(&self) -> Arc<Connections> {
        Arc::clone(&self.0.lock())
    }

    /// Replaces the `refused` connections with those of another transport to the server of `uri`
    /// that trusts the same certificates. Returns whether they have been replaced, by this call or
    /// a concurrent one.
    pub fn join_other(&self, refused: &Arc<Connections>, uri: &Uri) -> bool {
        let mut joinable = JOINABLE.lock();
        let mut current = self.0.lock();
        if !Arc::ptr_eq(&current, refused) {
            return true;
        }

        let origin = origin_of(uri);
        let is_alternative = |other: &Arc<Connections>| {
            !Arc::ptr_eq(other, refused)
                && other.origin.get() == Some(&origin)
                && other.ca == refused.ca
        };
        let Some(other) = joinable.iter().filter_map(Weak::upgrade).find(is_alternative) else {
            return false;
        };

        // Withdraw the refused connections. Otherwise the other transport could join them in turn,
        // and the two would only have swapped.
        joinable.retain(|connections| connections.as_ptr() != Arc::as_ptr(refused));
        *current = other;
        true
    }
}
