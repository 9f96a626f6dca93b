//! Trees that a Kubo gets from other peers, for who asked that they be kept here. All else that
//! is asked of a Kubo is `offline`.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use reqwest::Method;
use serde::Deserialize;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::backends::error::{BackendError, ErrorKind};
use crate::backends::http::address::Address;
use crate::backends::http::rpc::Rpc;
use crate::types::Cid;

/// Addresses that are told, and gone to, at most.
const ADDRESSES_MAX: usize = 20;
/// To go to one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Nothing comes for so long: nobody who has it is found.
const IDLE_TIMEOUT: Duration = Duration::from_mins(5);

/// A Kubo that fetches.
pub struct Retriever {
    rpc: Rpc,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Identity {
    addresses: Option<Vec<String>>,
}

fn written(error: &io::Error) -> BackendError {
    BackendError::new(ErrorKind::Other, format!("what it sends cannot be written: {error}"))
}

impl Retriever {
    /// By this Kubo.
    ///
    /// # Errors
    /// `Denied` without the secret, `Invalid` for bad certificates.
    pub(crate) fn new(address: &Address) -> Result<Self, BackendError> {
        Ok(Self { rpc: Rpc::new(address)? })
    }

    /// Where other peers find it (multiaddresses), those of this machine alone last.
    ///
    /// # Errors
    /// Of Kubo.
    pub async fn addresses(&self) -> Result<Vec<String>, BackendError> {
        let told: Identity = self.rpc.ask("id", &[]).await?;
        let mut addresses = told.addresses.unwrap_or_default();
        addresses.sort_by_key(|one| one.starts_with("/ip4/127.") || one.starts_with("/ip6/::1/"));
        addresses.truncate(ADDRESSES_MAX);
        Ok(addresses)
    }

    /// Writes the archive (`CARv1`) of all below a root, which comes from the peers at `origins`
    /// or from whoever else has it. Nothing in it is checked.
    ///
    /// # Errors
    /// `NotFound` when nobody sends it, else of Kubo.
    pub async fn archive(
        &self,
        root: &Cid,
        origins: &[String],
        to: &mut (impl AsyncWrite + Unpin + Send),
    ) -> Result<(), BackendError> {
        join_all(origins.iter().take(ADDRESSES_MAX).map(|origin| self.connect_to(origin))).await;
        let root = root.to_string();
        let nobody = |_| {
            let text = format!("no peer that {} finds sends {root}", self.rpc.at());
            BackendError::new(ErrorKind::NotFound, text)
        };
        let arguments = [("arg", root.as_str()), ("progress", "false")];
        let asked = self.rpc.request(Method::POST, "dag/export", &arguments, None);
        let mut answer = tokio::time::timeout(IDLE_TIMEOUT, asked).await.map_err(nobody)??;
        while let Some(piece) =
            tokio::time::timeout(IDLE_TIMEOUT, answer.piece()).await.map_err(nobody)??
        {
            to.write_all(&piece).await.map_err(|error| written(&error))?;
        }
        to.flush().await.map_err(|error| written(&error))
    }

    async fn connect_to(&self, origin: &str) {
        let arguments = [("arg", origin)];
        let asked = self.rpc.request(Method::POST, "swarm/connect", &arguments, None);
        if !matches!(tokio::time::timeout(CONNECT_TIMEOUT, asked).await, Ok(Ok(_))) {
            tracing::debug!(origin, "our Kubo does not reach who asks for a pin there");
        }
    }
}
