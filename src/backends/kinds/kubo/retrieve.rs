//! Downloads file trees from other IPFS peers through Kubo.
//!
//! A client can request a pin for a tree that it names by CID. The request may list *origins*, the
//! addresses of peers that have the tree. [`Retriever`] has Kubo dial them and export the tree as
//! an archive. The Kubo backend's own requests, by contrast, never fetch from other peers.

use std::io;
use std::time::Duration;

use cairnfs_base::types::Cid;
use futures_util::future::join_all;
use reqwest::Method;
use serde::Deserialize;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::error::{BackendError, ErrorKind, Result};
use crate::http::address::Address;
use crate::http::rpc::Rpc;

/// Maximum number of addresses to report or to dial.
const ADDRESSES_MAX: usize = 20;
/// Timeout for dialing one address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// If no data arrives for this long, no provider is assumed to exist.
const IDLE_TIMEOUT: Duration = Duration::from_mins(5);

/// Downloads trees from the IPFS network through a Kubo node.
pub struct Retriever {
    rpc: Rpc,
}

/// The response to Kubo's `id` command.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Identity {
    #[serde(rename = "ID")]
    id: Option<String>,
    addresses: Option<Vec<String>>,
}

fn write_error(error: &io::Error) -> BackendError {
    BackendError::new(ErrorKind::Other, format!("cannot write the downloaded data: {error}"))
}

impl Retriever {
    /// Creates a retriever for the Kubo node at `address`.
    ///
    /// # Errors
    /// `Denied` if the secret cannot be read, `Invalid` for bad certificates.
    pub fn new(address: &Address) -> Result<Self> {
        Ok(Self { rpc: Rpc::new(address)? })
    }

    /// Returns the multiaddresses at which peers can reach the node, loopback addresses last.
    ///
    /// # Errors
    /// Fails if the Kubo request fails.
    pub async fn addresses(&self) -> Result<Vec<String>> {
        let identity: Identity = self.rpc.call_json("id", &[]).await?;
        let mut addresses = identity.addresses.unwrap_or_default();
        addresses.sort_by_key(|address| {
            address.starts_with("/ip4/127.") || address.starts_with("/ip6/::1/")
        });
        addresses.truncate(ADDRESSES_MAX);
        if addresses.is_empty() {
            // An offline node listens nowhere, but its peer ID is a valid multiaddress.
            addresses.extend(identity.id.map(|id| format!("/p2p/{id}")));
        }
        Ok(addresses)
    }

    /// Writes the tree under `root` to `output` as a `CARv1` archive, fetching it from the peers at
    /// `origins` or any other provider. The archive is not verified.
    ///
    /// # Errors
    /// `NotFound` if no peer provides the data. Also fails if the Kubo request or the write fails.
    pub async fn archive(
        &self,
        root: &Cid,
        origins: &[String],
        output: &mut (impl AsyncWrite + Unpin + Send),
    ) -> Result<()> {
        join_all(origins.iter().take(ADDRESSES_MAX).map(|origin| self.connect_to(origin))).await;
        let root = root.to_string();
        let no_provider = |_| {
            let text = format!("{} found no peer that provides {root}", self.rpc.location());
            BackendError::new(ErrorKind::NotFound, text)
        };

        let arguments = [("arg", root.as_str()), ("progress", "false")];
        let request = self.rpc.request(Method::POST, "dag/export", &arguments);
        let mut response =
            tokio::time::timeout(IDLE_TIMEOUT, request).await.map_err(no_provider)??;
        while let Some(piece) =
            tokio::time::timeout(IDLE_TIMEOUT, response.piece()).await.map_err(no_provider)??
        {
            output.write_all(&piece).await.map_err(|error| write_error(&error))?;
        }
        output.flush().await.map_err(|error| write_error(&error))
    }

    /// Tells Kubo to dial the multiaddress `origin`. A failure is only logged, because another peer
    /// may provide the data.
    async fn connect_to(&self, origin: &str) {
        let arguments = [("arg", origin)];
        let request = self.rpc.request(Method::POST, "swarm/connect", &arguments);
        if !matches!(tokio::time::timeout(CONNECT_TIMEOUT, request).await, Ok(Ok(_))) {
            tracing::debug!(origin, "Kubo cannot connect to an origin of the pin request");
        }
    }
}
