//! A client for the PDP API of a storage provider (Curio).
//!
//! PDP stands for Proof of Data Possession. The provider stores and serves the pieces, and sends
//! the blockchain transactions that add them to a data set or remove them. Each such request
//! carries `extra_data`: the wallet's authorization, which the provider passes on to the contract.

use std::ops::Range;
use std::time::{Duration, Instant};

use alloy_primitives::{Address as Account, Bytes as Hex};
use bytes::Bytes;
use cairnfs_base::runtime::progress::restart_deadline;
use cairnfs_base::types::{Backoff, Cid};
use reqwest::header::RANGE;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use crate::error::{BackendError, ErrorKind, Result};
use crate::http::address::{Address, Scheme};
use crate::http::client::printable_excerpt;
use crate::http::error::{self, ErrorHints, is_absent};
use crate::http::rpc::{Rpc, RpcResponse};

/// The maximum time that the provider and the chain may take to complete one step.
const SETTLE_TIMEOUT: Duration = Duration::from_mins(4);
/// The timeout of one HTTP request. A backend call may wait minutes for the chain, but it does so
/// by polling.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVALS: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(5));

pub(super) static SCHEME: Scheme = Scheme {
    plain: "filecoin+http",
    tls: "filecoin",
    port: 80,
    root: "/",
    usage: "write filecoin://PROVIDER/FOLDER, where FOLDER is a name for the data set",
    id: "filecoin",
    hints: &HINTS,
    key_header: None,
};

static HINTS: ErrorHints = ErrorHints {
    server: "a PDP provider",
    message: error::of_message,
    response: error_from_response,
    refused: "nothing is listening: check the provider's address",
    denied: "the provider refuses this client",
    other: "this is not a PDP service: check the provider's address",
    redirected: "unexpected redirect: use the provider's final address",
    long: "the piece is too large for the provider: lower pack_size=",
    bad_gateway: "the provider's proxy cannot reach its server",
};

/// Converts an unsuccessful response to an error. Its body holds the cause, such as the contract's
/// reason for rejecting a transaction.
fn error_from_response(
    location: &str,
    status: StatusCode,
    retry_after_ms: Option<u64>,
    body: &[u8],
) -> BackendError {
    let mut failure = error::of_status(&HINTS, location, status, retry_after_ms);
    if status == StatusCode::NOT_FOUND {
        failure.kind = ErrorKind::NotFound;
    }
    if !body.is_empty() {
        failure.message =
            format!("{failure}: {}", printable_excerpt(&String::from_utf8_lossy(body)));
    }
    failure
}

/// Paces a polling loop with exponential backoff. Each pause extends the deadline of the backend
/// call, until [`SETTLE_TIMEOUT`] has passed.
pub(super) struct Polling {
    started: Instant,
    backoff: Backoff,
}

impl Polling {
    pub fn start() -> Self {
        Self { started: Instant::now(), backoff: POLL_INTERVALS }
    }

    /// Sleeps until the next poll, or fails with `Timeout`. `event` names what is awaited, for the
    /// error message.
    pub async fn pause(&mut self, event: &str) -> Result<()> {
        if self.started.elapsed() > SETTLE_TIMEOUT {
            let message = format!("still waiting for {event} after {SETTLE_TIMEOUT:?}; retrying");
            return Err(BackendError::new(ErrorKind::Timeout, message));
        }
        restart_deadline(tokio::time::Instant::now() + self.backoff.delay());
        tokio::time::sleep(self.backoff.advance()).await;
        Ok(())
    }
}

/// A client for one storage provider.
pub(super) struct Provider {
    rpc: Rpc,
}

/// Returns the `pieces` field of a request, in which each piece is its own only sub-piece.
fn pieces_json(cids: &[Cid]) -> Value {
    let entry =
        |piece: String| json!({ "pieceCid": piece, "subPieces": [{ "subPieceCid": piece }] });
    cids.iter().map(ToString::to_string).map(entry).collect()
}

impl Provider {
    pub fn new(address: &Address) -> Result<Self> {
        Ok(Self { rpc: Rpc::new(address)?.with_timeout(REQUEST_TIMEOUT) })
    }

    async fn get(&self, path: &str, query: &[(&str, &str)]) -> Result<RpcResponse> {
        self.rpc.request(Method::GET, path, query).await
    }

    async fn transaction_status(&self, status_path: &str) -> Result<Value> {
        self.get(status_path, &[]).await?.json().await
    }

    /// Returns the ID that ends the `Location` header. The rest is ignored, so that no response can
    /// send a request to another host.
    fn location_id(&self, response: &RpcResponse) -> Result<String> {
        let id = response.header("location").and_then(|location| location.rsplit('/').next());
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-';
        match id {
            Some(id) if !id.is_empty() && id.chars().all(is_allowed) => Ok(id.to_owned()),
            _ => {
                let message = format!("{} sent no valid Location", self.rpc.location());
                Err(BackendError::new(ErrorKind::Other, message))
            }
        }
    }

    /// Checks that the provider responds. A server without the PDP API counts as `Unavailable`.
    pub async fn ping(&self) -> Result<()> {
        match self.get("pdp/ping", &[]).await {
            Err(error) if is_absent(&error) => {
                Err(BackendError { kind: ErrorKind::Unavailable, ..error })
            }
            response => response.map(drop),
        }
    }

    /// Uploads a piece, and waits until the provider has accepted it. The provider deletes it again
    /// unless it is added to a data set.
    pub async fn upload(&self, piece: &Cid, data: Bytes) -> Result<()> {
        let piece_cid = piece.to_string();
        let response = self.rpc.post_json("pdp/piece", &json!({ "pieceCid": piece_cid })).await?;
        // With this status, the provider opens an upload for the data. Otherwise it needs none.
        if response.status == StatusCode::CREATED {
            let path = format!("pdp/piece/upload/{}", self.location_id(&response)?);
            let len = data.len();
            let body = ("application/octet-stream", data.into());
            self.rpc.transfer(len, Method::PUT, &path, &[], &[], Some(body)).await?;
        }

        let mut polling = Polling::start();
        loop {
            match self.get("pdp/piece", &[("pieceCid", &piece_cid)]).await {
                Ok(response) if response.status == StatusCode::OK => return Ok(()),
                Err(error) if !is_absent(&error) => return Err(error),
                _ => polling.pause("the provider to accept a piece").await?,
            }
        }
    }

    /// Asks for a new data set with one piece. Returns the path of the transaction's status.
    pub async fn create(&self, service: Account, piece: &Cid, extra_data: &Hex) -> Result<String> {
        let request = json!({
            "recordKeeper": service.to_string(),
            "pieces": pieces_json(&[*piece]),
            "extraData": extra_data.to_string(),
        });
        let response = self.rpc.post_json("pdp/data-sets/create-and-add", &request).await?;
        Ok(format!("pdp/data-sets/created/{}", self.location_id(&response)?))
    }

    /// Asks for pieces to be added. Returns the path of the transaction's status.
    pub async fn add(&self, data_set: u64, cids: &[Cid], extra_data: &Hex) -> Result<String> {
        let path = format!("pdp/data-sets/{data_set}/pieces");
        let request = json!({ "pieces": pieces_json(cids), "extraData": extra_data.to_string() });
        let response = self.rpc.post_json(&path, &request).await?;
        Ok(format!("{path}/added/{}", self.location_id(&response)?))
    }

    /// Waits until the provider knows the data set that the chain already shows. The provider
    /// blocks a client that keeps adding pieces before that.
    pub async fn await_creation(&self, status_path: &str) -> Result<()> {
        let mut polling = Polling::start();
        loop {
            if self.transaction_status(status_path).await?["dataSetCreated"] == true {
                return Ok(());
            }
            polling.pause("the provider to register the data set").await?;
        }
    }

    /// Returns whether the provider says that a transaction has failed. Only the chain shows
    /// success.
    pub async fn is_rejected(&self, status_path: &str) -> bool {
        match self.transaction_status(status_path).await {
            Ok(status) => {
                status["txStatus"] == "rejected"
                    || status["ok"] == false
                    || status["addMessageOk"] == false
            }
            Err(error) => {
                tracing::debug!(%error, "cannot read the status of a transaction");
                false
            }
        }
    }

    /// Asks for pieces to be removed from a data set, and does not wait for the transaction.
    pub async fn schedule_removal(
        &self,
        data_set: u64,
        piece_ids: &[u64],
        extra_data: &Hex,
    ) -> Result<()> {
        let Some(first) = piece_ids.first() else { return Ok(()) };
        let path = format!("pdp/data-sets/{data_set}/pieces/{first}");
        let mut request = json!({ "extraData": extra_data.to_string() });
        if piece_ids.len() > 1 {
            request["pieceIds"] = json!(piece_ids);
        }
        let body = ("application/json", request.to_string().into());
        self.rpc.exchange(Method::DELETE, &path, &[], &[], Some(body)).await.map(drop)
    }

    /// Downloads a non-empty range within a piece. Returns `None` if the provider does not serve
    /// it.
    pub async fn read(&self, piece: &Cid, range: Range<u64>) -> Result<Option<Bytes>> {
        debug_assert!(!range.is_empty(), "HTTP cannot express an empty range");

        let path = format!("piece/{piece}");
        let len = (range.end - range.start) as usize;
        let header = format!("bytes={}-{}", range.start, range.end - 1);
        let headers = [(RANGE, header.as_str())];
        let data = match self.rpc.transfer(len, Method::GET, &path, &[], &headers, None).await {
            Err(error) if is_absent(&error) => return Ok(None),
            response => response?.whole(len).await?,
        };
        if data.len() == len {
            return Ok(Some(data));
        }

        let message = format!("{} sent a truncated part of piece {piece}", self.rpc.location());
        Err(BackendError::new(ErrorKind::Corrupt, message))
    }
}
