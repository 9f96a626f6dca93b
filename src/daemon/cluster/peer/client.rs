//! The connection to one other node.
//!
//! A [`Peer`] calls the routes of that node's peer server over HTTPS. It never retries. Instead,
//! each [`PeerError`] says whether the request certainly did not arrive, so that the caller can
//! decide whether it is safe to send it again.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use cairnfs_backends::http_client::{TransportFailure, causes};
use cairnfs_backends::peer::members::SERVER_NAME;
use cairnfs_base::types::Cid;
use cairnfs_base::types::error::{Error, Result, busy, usage};
use cairnfs_vfs::forward::{Connection, PROTOCOL_VERSION};
use cairnfs_volume::protocol::request::decode;
use cid::multibase::Base;
use futures_util::{Stream, TryStreamExt};
use reqwest::header::HeaderValue;
use reqwest::{Body, Client, RequestBuilder, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::Semaphore;

use super::messages::{
    BLOCK_PATH, MOUNT_PATH, PeerRequest, RECORD_PATH, REQUEST_PATH, Reply, TARGET_HEADER,
    UPLOAD_PATH, UploadTarget,
};
use crate::daemon::cluster::directory::Member;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Detects a vanished peer during a request that has no timeout.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// Maximum number of journal records in flight to one peer.
const MAX_RECORDS_IN_FLIGHT: usize = 32;

/// A request that got no reply from its peer.
#[derive(Debug, thiserror::Error)]
#[error("node \"{node}\" did not respond: {cause}")]
pub(crate) struct PeerError {
    node: String,
    cause: String,
    /// Whether the request certainly did not reach the peer, so that it is safe to send it again.
    pub is_unsent: bool,
}

impl From<PeerError> for Error {
    fn from(error: PeerError) -> Self {
        busy(error)
    }
}

/// An HTTPS client for one running node.
pub(crate) struct Peer {
    pub id: String,
    pub member: Member,
    client: Client,
    /// Set if the peer did not store the last journal record. Acknowledgements then do not wait for
    /// it.
    pub is_failing: AtomicBool,
    /// Limits the journal records in flight to [`MAX_RECORDS_IN_FLIGHT`].
    pub record_permits: Arc<Semaphore>,
}

impl Peer {
    /// Creates a client for the node `id`. It does not connect until the first request.
    pub fn new(id: &str, member: &Member, authorization: &HeaderValue) -> Result<Self> {
        let client = member
            .endpoint(authorization)
            .client()?
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_keepalive(KEEPALIVE)
            .build();

        Ok(Self {
            id: id.to_owned(),
            member: member.clone(),
            client: client.map_err(|error| usage(TransportFailure::describe(error)))?,
            is_failing: AtomicBool::new(false),
            record_permits: Arc::new(Semaphore::new(MAX_RECORDS_IN_FLIGHT)),
        })
    }

    fn url(&self, path: &str) -> String {
        format!("https://{SERVER_NAME}:{}{path}", self.member.address.port())
    }

    /// Returns the error for a request that may have reached the peer.
    fn error(&self, cause: &str) -> PeerError {
        let cause = format!("{}: {cause}", self.member.address);
        PeerError { node: self.id.clone(), cause, is_unsent: false }
    }

    /// Returns the error for a request that is safe to send again.
    fn unsent_error(&self, cause: &str) -> PeerError {
        PeerError { is_unsent: true, ..self.error(cause) }
    }

    /// Sends a request, and returns the body of a successful response.
    async fn fetch_body(&self, request: RequestBuilder) -> Result<Bytes, PeerError> {
        let transport_error = |error: reqwest::Error| {
            let is_unsent = error.is_connect();
            let cause = match TransportFailure::of(error) {
                (TransportFailure::Late, _) => "timed out".to_owned(),
                (TransportFailure::Refused, _) => "cannot connect".to_owned(),
                (_, cause) => cause,
            };
            PeerError { is_unsent, ..self.error(&cause) }
        };

        let response = request.send().await.map_err(transport_error)?;
        match response.status() {
            StatusCode::OK => response.bytes().await.map_err(transport_error),
            status => {
                // A client error, such as a rejected token, means that the request was not
                // executed.
                let error = self.error(&format!("HTTP status {status}"));
                Err(PeerError { is_unsent: status.is_client_error(), ..error })
            }
        }
    }

    /// Sends a request, and parses the body of the response as a [`Reply`].
    async fn fetch_reply(&self, request: RequestBuilder) -> Result<Reply, PeerError> {
        let body = self.fetch_body(request).await?;
        serde_json::from_slice(&body).map_err(|error| self.error(&error.to_string()))
    }

    /// Sends a request, and returns the peer's reply even if that reports a failure.
    pub async fn request(
        &self,
        request: &PeerRequest,
        timeout: Option<Duration>,
    ) -> Result<Reply, PeerError> {
        let mut builder = self.client.post(self.url(REQUEST_PATH)).body(json!(request).to_string());
        if let Some(timeout) = timeout {
            builder = builder.timeout(timeout);
        }
        self.fetch_reply(builder).await
    }

    /// Like [`Peer::request`], with every failure as an error.
    pub async fn call<T: DeserializeOwned>(
        &self,
        request: &PeerRequest,
        timeout: Duration,
    ) -> Result<T> {
        self.accept(self.request(request, Some(timeout)).await?)
    }

    /// Decodes a successful reply, and turns any other into an error.
    pub fn accept<T: DeserializeOwned>(&self, reply: Reply) -> Result<T> {
        match reply {
            Reply::Ok(value) => decode(value),
            Reply::Error(failure) => Err(failure),
            Reply::NotLeader => Err(busy(format!("node \"{}\" is not the leader", self.id))),
        }
    }

    /// Sends a journal record to a follower, and waits until it is stored.
    pub async fn store_record(&self, record: Bytes, timeout: Duration) -> Result<()> {
        let request = self.client.post(self.url(RECORD_PATH)).body(record).timeout(timeout);
        self.accept(self.fetch_reply(request).await?)
    }

    /// Fetches a block that the peer has locally.
    pub async fn block(&self, id: &Cid, timeout: Duration) -> Result<Bytes, PeerError> {
        let url = self.url(&format!("{BLOCK_PATH}{id}"));
        self.fetch_body(self.client.get(url).timeout(timeout)).await
    }

    /// Fails if this peer, which is the leader, is too old to serve this node's mount.
    pub fn check_forwarding_protocol(&self) -> Result<()> {
        if self.member.resumes {
            return Ok(());
        }

        let problem = format!(
            "the leader, node \"{}\", runs cairn 0.2.0, whose forwarding protocol this version \
             does not speak",
            self.id
        );
        Err(usage(problem).with_hint("unmount every node of 0.2.0, upgrade it, and mount it again"))
    }

    /// Opens the connection over which a mount forwards its filesystem calls. It uses a new client,
    /// so that it shares nothing with other requests, and runs on the current runtime.
    pub async fn connect_mount(&self, authorization: &HeaderValue) -> Result<Arc<Connection>> {
        self.check_forwarding_protocol()?;

        let client = Self::new(&self.id, &self.member, authorization)?.client;
        let (connection, calls) = Connection::new();
        let url = self.url(&format!("{MOUNT_PATH}{PROTOCOL_VERSION}"));
        let request = client.post(url).body(Body::wrap(calls));

        let handshake = async {
            let response = request
                .send()
                .await
                .map_err(|error| self.unsent_error(&TransportFailure::describe(error)))?;
            match response.status() {
                StatusCode::OK => Ok(response),
                // The peer has refused the mount, and the body says why.
                StatusCode::CONFLICT => Err(busy(response.text().await.map_err(busy)?)),
                status => Err(self.unsent_error(&format!("HTTP status {status}")).into()),
            }
        };

        let response = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake)
            .await
            .map_err(|_| self.unsent_error("timed out"))??;
        let responses = chunks_of(axum::body::Body::new(Body::from(response)));
        tokio::spawn(Arc::clone(&connection).receive(responses));
        Ok(connection)
    }

    /// Streams the data of an upload to the leader.
    pub async fn upload(&self, target: &UploadTarget, data: Body) -> Result<Reply, PeerError> {
        let target = Base::Base64Url.encode(json!(target).to_string());
        let request = self.client.post(self.url(UPLOAD_PATH)).header(TARGET_HEADER, target);
        self.fetch_reply(request.body(data)).await
    }
}

/// Returns the data of a body. An error names its root cause, which the HTTP layers leave out.
pub(super) fn chunks_of(body: axum::body::Body) -> impl Stream<Item = std::io::Result<Bytes>> {
    body.into_data_stream().map_err(|error| {
        let root_cause = causes(&error).last().map(ToString::to_string);
        std::io::Error::other(root_cause.unwrap_or_default())
    })
}
