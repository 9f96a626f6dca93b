//! Backend for a Cairn storage node (`cairn serve --store DIR`).
//!
//! Reads follow the IPFS Trustless Gateway specification. Writes, listings and names use the node's
//! own protocol ([`wire`]). The node verifies each block against its CID before storing it.
//!
//! `NodeClient` sends the HTTP requests and converts their failures. `PeerBackend` implements the
//! operations of a backend with it.

mod address;
pub(crate) mod descriptor;
mod journal;
pub mod members;
pub mod wire;

use std::ops::Range;
use std::sync::OnceLock;
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use reqwest::header::{AUTHORIZATION, CONTENT_RANGE, CONTENT_TYPE, HeaderValue, RANGE};
use reqwest::{Client, Method, Response, StatusCode};
use serde::de::DeserializeOwned;
use url::Url;
use uuid::Uuid;

use self::address::Address;
pub use self::address::PORT;
use cairnfs_base::content::car::{encode_header, put_section, section_len};
use cairnfs_base::runtime::progress::Transfer;
use cairnfs_base::types::error::usage;
use cairnfs_base::types::{Block, Cid};

use self::members::Endpoint;
use self::wire::{
    BODY_MAX, CAR, Description, ErrorBody, FORMAT, JournalSupport, MAX_CIDS_PER_REQUEST, Page,
    Role, STORE, Stored,
};
use crate::backend::{Backend, Capabilities, ListPage, Presence, Usage};
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};
use crate::http::client;
use crate::http::client::TransportFailure;
use crate::http::send_queues::SendQueues;
use crate::journal::JournalStore;
use crate::journal::vote::TERM_HEADER;
use crate::operation::may_use_reserve;
use crate::pacing::{admit_download, admit_request};
use crate::settings::PlaceOptions;

/// A node that does not respond within this time is considered unreachable.
const OPEN_DEADLINE: Duration = Duration::from_secs(9);
/// Size limit for responses other than blocks. A listing page is about 700 KiB.
const RESPONSE_MAX: usize = 4 << 20;
/// Size limit for error response bodies.
const ERROR_BODY_MAX: usize = 64 << 10;
/// Maximum bytes of blocks per upload request.
const BYTES_PER_REQUEST: usize = BODY_MAX / 2;
/// The bytes allowed for the length and the CID that precede a block in a CAR archive.
const SECTION_OVERHEAD: usize = 64;

/// The body of a request, with its media type.
struct RequestBody {
    content_type: &'static str,
    data: Bytes,
}

impl RequestBody {
    /// No body. Such a request has no `Content-Type` header.
    const EMPTY: Self = Self { content_type: "", data: Bytes::new() };

    fn text(data: Bytes) -> Self {
        Self { content_type: "text/plain", data }
    }
}

/// HTTP client for one storage node.
#[derive(Clone)]
struct NodeClient {
    client: Client,
    queues: SendQueues,
    base: Url,
    /// The node's address, for messages.
    location: String,
    token: Option<HeaderValue>,
    /// ID of the store that was opened. Responses from any other store are rejected.
    store: Option<Uuid>,
    /// The value of [`TERM_HEADER`], set only on a cluster's leader. It lets the node refuse the
    /// writes of a leader that has been replaced.
    term: OnceLock<String>,
}

/// Reads the token that `auth=` names, if any, and returns it as an `Authorization` header.
fn authorization_header(address: &Address, location: &str) -> Result<Option<HeaderValue>> {
    let Some(source) = &address.auth else { return Ok(None) };
    let denied = |reason: String| {
        BackendError::new(
            ErrorKind::Denied,
            format!("{location}: cannot load the auth= token: {reason}"),
        )
    };

    let text = source.read_token().map_err(|error| denied(error.into()))?;
    let mut value = HeaderValue::from_str(&format!("Bearer {}", text.expose())).map_err(|_| {
        denied("it contains characters that are not allowed in an HTTP header".into())
    })?;
    value.set_sensitive(true);
    if address.is_unencrypted() {
        tracing::warn!(backend = %location, "the auth= token is sent unencrypted; use cairn+https://");
    }
    Ok(Some(value))
}

/// Builds the client for a node. `endpoint` is given for a node of this machine's cluster, and
/// then supplies the address and the credentials.
fn http_client(
    address: &Address,
    endpoint: Option<&Endpoint>,
    queues: &SendQueues,
) -> cairnfs_base::types::error::Result<Client> {
    match endpoint {
        Some(endpoint) => queues.attach(endpoint.client()?).build().map_err(usage),
        None => client::client(address.ca.as_deref(), address.is_loopback(), queues),
    }
}

impl NodeClient {
    /// Creates a client without contacting the node. Blocks while reading the token from a file or
    /// a program.
    fn new(address: &Address, endpoint: Option<&Endpoint>) -> Result<Self> {
        let location = address.shown();
        let invalid =
            |reason: String| BackendError::new(ErrorKind::Invalid, format!("{location}: {reason}"));
        let token = authorization_header(address, &location)?;
        let base_url = endpoint.map_or_else(|| address.base_url(), Endpoint::base_url);
        let base = Url::parse(&base_url).map_err(|error| invalid(error.to_string()))?;
        let queues = SendQueues::default();
        let client =
            http_client(address, endpoint, &queues).map_err(|error| invalid(error.into()))?;
        Ok(Self { client, queues, base, location, token, store: None, term: OnceLock::new() })
    }

    /// Sends a request and converts unsuccessful responses to errors. `path` includes the query
    /// string.
    async fn send(&self, method: Method, path: &str, body: RequestBody) -> Result<Response> {
        let range = None;
        self.send_ranged(method, path, body, range).await
    }

    /// Like [`Self::send`], with `range` as the value of the `Range` header.
    async fn send_ranged(
        &self,
        method: Method,
        path: &str,
        body: RequestBody,
        range: Option<String>,
    ) -> Result<Response> {
        let url = self.base.join(path).map_err(|error| {
            BackendError::new(ErrorKind::Invalid, format!("{}: {path}: {error}", self.location))
        })?;
        let mut request = self.client.request(method, url);
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, token.clone());
        }

        if let Some(term) = self.term.get() {
            request = request.header(TERM_HEADER, term);
        }

        if let Some(range) = range {
            request = request.header(RANGE, range);
        }

        if !body.data.is_empty() {
            request = request.header(CONTENT_TYPE, body.content_type).body(body.data);
        }

        admit_request().await;
        let response =
            self.queues.send(request).await.map_err(|error| self.transport_error(error))?;
        self.check_store(&response)?;
        if response.status().is_success() {
            return Ok(response);
        }
        Err(self.read_error(response, path).await)
    }

    /// Fails if the response may come from another store than the one that was opened. Only an
    /// error response may lack the store's ID.
    fn check_store(&self, response: &Response) -> Result<()> {
        let Some(opened) = self.store else { return Ok(()) };
        let header = response.headers().get(STORE).and_then(|store| store.to_str().ok());
        let is_same_store = match header.and_then(|store| store.parse::<Uuid>().ok()) {
            Some(reported) => reported == opened,
            None => !response.status().is_success(),
        };
        if is_same_store {
            return Ok(());
        }

        let message =
            format!("{} is not the store that was opened: was it replaced?", self.location);
        Err(BackendError::new(ErrorKind::Unavailable, message))
    }

    /// Reads the unsuccessful response to a request for `path`, and converts it to an error.
    async fn read_error(&self, response: Response, path: &str) -> BackendError {
        let status = response.status();
        let retry_after_ms = client::retry_after_ms(response.headers());
        let total = total_length(&response);

        // The request failed even if its error body cannot be read.
        let body = self.read(response, ERROR_BODY_MAX).await.unwrap_or_default();
        let mut error = self.parse_error(status, &body);
        error.retry_after_ms = retry_after_ms;
        if status == StatusCode::RANGE_NOT_SATISFIABLE {
            error.kind = ErrorKind::Invalid;
            let length_note =
                total.map(|total| format!(": it has {total} bytes")).unwrap_or_default();
            error.message =
                format!("{}: the requested range is outside {path}{length_note}", self.location);
        }
        error
    }

    fn transport_error(&self, error: reqwest::Error) -> BackendError {
        let (failure, text) = TransportFailure::of(error);
        let kind = failure.kind();
        if kind == ErrorKind::Unavailable
            && let Some(node) = members::node_of(&self.location)
        {
            return BackendError::new(kind, format!("cannot connect to node \"{node}\""));
        }
        BackendError::new(kind, format!("{}: {text}; {}", self.location, failure.hint()))
    }

    /// Converts an error response to a [`BackendError`].
    fn parse_error(&self, status: StatusCode, body: &[u8]) -> BackendError {
        if let Ok(ErrorBody { kind, message }) = serde_json::from_slice(body) {
            let message =
                format!("{} reported: {}", self.location, client::printable_excerpt(&message));
            return BackendError::new(wire::kind_of(&kind), message);
        }

        let (kind, advice) = match status.as_u16() {
            401 => (ErrorKind::Denied, "a token is required: set auth=file:/path"),
            403 => (ErrorKind::Denied, "the token does not permit this request"),
            404 => (ErrorKind::Unsupported, "check that it is a `cairn serve` node"),
            408 | 429 => (ErrorKind::Throttled, "retrying later"),
            502..=504 => (ErrorKind::Unavailable, "retrying"),
            507 => (ErrorKind::Full, "free space on the node"),
            500..=599 => (ErrorKind::Other, "check its log"),
            _ => (ErrorKind::Invalid, "check that it is a `cairn serve` node"),
        };
        BackendError::new(kind, format!("{} answered {status}: {advice}", self.location))
    }

    /// Reads the whole response body. Fails if it exceeds `max_bytes` bytes.
    async fn read(&self, mut response: Response, max_bytes: usize) -> Result<Bytes> {
        let mut data = BytesMut::new();
        let mut transfer = Transfer::begin();
        while let Some(chunk) =
            response.chunk().await.map_err(|error| self.transport_error(error))?
        {
            transfer.received(chunk.len());
            admit_download(chunk.len()).await;
            if data.len() + chunk.len() > max_bytes {
                let message =
                    format!("{} sent a response of more than {max_bytes} bytes", self.location);
                return Err(BackendError::new(ErrorKind::Corrupt, message));
            }
            data.extend_from_slice(&chunk);
        }

        Ok(data.freeze())
    }

    fn parse<T: DeserializeOwned>(&self, body: &[u8]) -> Result<T> {
        serde_json::from_slice(body).map_err(|error| {
            let message = format!(
                "{} sent a response that is not valid for a Cairn node ({error})",
                self.location
            );
            BackendError::new(ErrorKind::Other, message)
        })
    }

    /// Fetches the node's description. Fails if the node uses a newer format.
    async fn describe(&self) -> Result<Description> {
        let response = self.send(Method::GET, "v1/node", RequestBody::EMPTY).await?;
        let description: Description = self.parse(&self.read(response, ERROR_BODY_MAX).await?)?;
        let about = &description.about;
        if about.format > FORMAT {
            let message = format!(
                "{} uses format {}, but this version supports up to {FORMAT}: use a newer cairn",
                self.location, about.format
            );
            return Err(BackendError::new(ErrorKind::Unsupported, message));
        }
        Ok(description)
    }
}

/// Returns the complete length from the `Content-Range` header (RFC 9110, 14.4).
fn total_length(response: &Response) -> Option<u64> {
    let content_range = response.headers().get(CONTENT_RANGE)?.to_str().ok()?;
    let (_, total) = content_range.rsplit_once('/')?;
    total.parse().ok()
}

/// The result of the first request to a node.
struct Handshake {
    description: Description,
    /// The name of the node's machine, which becomes part of the failure domain.
    machine: String,
}

/// A backend that stores blocks on a remote storage node.
pub(crate) struct PeerBackend {
    node: NodeClient,
    capabilities: Capabilities,
    options: PlaceOptions,
    /// The node's journal features, or `None` if it has no journal.
    journal: Option<JournalSupport>,
}

impl PeerBackend {
    /// Connects to the node and fetches its identity and capabilities. Blocks the calling thread.
    ///
    /// # Errors
    /// `Unavailable` if the node does not respond, `Denied` without a valid token, `Unsupported` if
    /// the node uses a newer protocol version.
    pub fn open(
        address: &Address,
        endpoint: Option<Endpoint>,
        options: PlaceOptions,
    ) -> Result<Self> {
        let node = NodeClient::new(address, endpoint.as_ref())?;
        let template = node.clone();
        let address = address.clone();
        // Connections die with the runtime that created them, so the handshake uses its own client.
        let handshake = move || async move {
            let client = http_client(&address, endpoint.as_ref(), &template.queues);
            let client = client.map_err(|reason| BackendError::new(ErrorKind::Invalid, reason))?;
            let description = NodeClient { client, ..template }.describe().await?;
            Ok(Handshake { description, machine: address.machine() })
        };

        let Handshake { description, machine } =
            client::block_on_open(&node.location, OPEN_DEADLINE, handshake)?;
        let Description { about, journal } = description;
        let domain = format!("cairn:{machine}/{}", about.capabilities.failure_domain);
        let capabilities = Capabilities {
            // The node verifies blocks against their CIDs.
            verifies: true,
            delete: about.capabilities.delete && about.role >= Role::Admin,
            read_only: about.capabilities.read_only
                || about.role < Role::Write
                || options.read_only,
            failure_domain: options.domain_or(&domain),
            ..about.capabilities
        };

        Ok(Self {
            node: NodeClient { store: Some(about.store), ..node },
            capabilities,
            options,
            journal,
        })
    }

    /// Sends a request and reads its whole response.
    async fn call(&self, method: Method, path: &str, body: RequestBody) -> Result<Bytes> {
        let response = self.node.send(method, path, body).await?;
        self.node.read(response, RESPONSE_MAX).await
    }

    fn refuse_writes(&self) -> Result<()> {
        self.options.refuse_writes(&self.node.location)
    }

    /// Fails with `Full` if `bytes` more would exceed the `capacity` setting. A call within
    /// `operation::with_reserve` is exempt.
    async fn check_capacity(&self, bytes: u64) -> Result<()> {
        let Some(capacity) = self.options.capacity else { return Ok(()) };
        if may_use_reserve() {
            return Ok(());
        }

        let used = self.usage().await?.used_bytes.unwrap_or(0);
        if used.saturating_add(bytes) <= capacity {
            return Ok(());
        }

        let message = format!(
            "{} holds {used} of the {capacity} bytes that its setting `capacity` allows",
            self.node.location
        );
        Err(BackendError::new(ErrorKind::Full, message))
    }

    /// Encodes `blocks` as a CAR archive, preserving their order.
    fn encode_car(&self, blocks: &[Block]) -> Result<Bytes> {
        let car_error = |error: &dyn std::fmt::Display| {
            BackendError::new(
                ErrorKind::Other,
                format!("{}: invalid CAR: {error}", self.node.location),
            )
        };
        let roots: Vec<Cid> = blocks.last().map(|block| block.cid).into_iter().collect();
        let mut car = encode_header(&roots).map_err(|error| car_error(&error))?;
        let section_lens =
            blocks.iter().map(|block| section_len(&block.cid, block.data.len() as u64));
        car.reserve(section_lens.sum::<u64>() as usize);
        for block in blocks {
            put_section(&mut car, &block.cid, &block.data).map_err(|error| car_error(&error))?;
        }
        Ok(car.into())
    }

    async fn block_len(&self, cid: &Cid) -> Result<u64> {
        match self.presence(&[*cid]).await?.first() {
            Some(Presence::Present(len)) => Ok(*len),
            _ => Err(self.not_found_error(cid)),
        }
    }

    fn not_found_error(&self, cid: &Cid) -> BackendError {
        BackendError::new(ErrorKind::NotFound, format!("{} has no block {cid}", self.node.location))
    }
}

/// Encodes CIDs as text, one per line.
fn cid_lines<'c>(cids: impl IntoIterator<Item = &'c Cid>) -> Bytes {
    cids.into_iter().flat_map(|cid| format!("{cid}\n").into_bytes()).collect()
}

/// Returns how many of the first `blocks` fit into one upload request, but at least one.
fn next_upload_count(blocks: &[Block]) -> usize {
    let mut count = 0;
    let mut bytes = 0;
    for block in blocks.iter().take(MAX_CIDS_PER_REQUEST) {
        bytes += block.data.len() + SECTION_OVERHEAD;
        if bytes > BYTES_PER_REQUEST {
            break;
        }
        count += 1;
    }
    count.max(1)
}

#[async_trait]
impl Backend for PeerBackend {
    fn kind(&self) -> &'static str {
        "cairn"
    }

    fn location(&self) -> String {
        self.node.location.clone()
    }

    fn id(&self) -> Option<Uuid> {
        self.node.store
    }

    fn capabilities(&self) -> Capabilities {
        self.capabilities.clone()
    }

    fn journal(&self) -> Option<&dyn JournalStore> {
        self.journal.map(|_| self as &dyn JournalStore)
    }

    async fn put(&self, block: &Block) -> Result<()> {
        self.put_many(std::slice::from_ref(block)).await
    }

    async fn put_many(&self, blocks: &[Block]) -> Result<()> {
        blocks.iter().try_for_each(check::block)?;
        self.refuse_writes()?;
        let bytes = blocks.iter().map(|block| block.data.len() as u64).sum();
        self.check_capacity(bytes).await?;

        let mut remaining = blocks;
        while !remaining.is_empty() {
            let (batch, rest) = remaining.split_at(next_upload_count(remaining));
            let archive = RequestBody { content_type: CAR, data: self.encode_car(batch)? };
            let body = self.call(Method::POST, "v1/blocks", archive).await?;
            let stored: Stored = self.node.parse(&body)?;
            if stored.blocks != batch.len() {
                let message = format!(
                    "{} reported success but stored only {} of {} blocks",
                    self.node.location,
                    stored.blocks,
                    batch.len()
                );
                return Err(BackendError::new(ErrorKind::Other, message));
            }
            remaining = rest;
        }

        Ok(())
    }

    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes> {
        // An HTTP request cannot express an empty or inverted range.
        if let Some(range) = range.clone()
            && range.start >= range.end
        {
            let len = self.block_len(cid).await?;
            return check::range(cid, Some(range), len).map(|_| Bytes::new());
        }

        let path = format!("ipfs/{cid}?format=raw");
        let range_header =
            range.as_ref().map(|range| format!("bytes={}-{}", range.start, range.end - 1));
        let response =
            self.node.send_ranged(Method::GET, &path, RequestBody::EMPTY, range_header).await?;
        let total = total_length(&response);
        let data = self.node.read(response, Block::MAX_LEN).await?;
        let Some(range) = range else { return Ok(data) };
        // The server truncates a range that extends past the end, so check it against the total
        // length.
        check::range(cid, Some(range.clone()), total.unwrap_or(data.len() as u64))?;
        if data.len() as u64 == range.end - range.start {
            return Ok(data);
        }

        let message = format!("block {cid} from {} is truncated", self.node.location);
        Err(BackendError::new(ErrorKind::Corrupt, message))
    }

    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        let mut presences = Vec::with_capacity(cids.len());
        for batch in cids.chunks(MAX_CIDS_PER_REQUEST) {
            let body =
                self.call(Method::POST, "v1/has", RequestBody::text(cid_lines(batch))).await?;
            let text = String::from_utf8_lossy(&body);
            let len_before = presences.len();
            presences.extend(text.lines().map_while(wire::presence_of));
            if presences.len() - len_before != batch.len() {
                let message = format!(
                    "{} sent a response that does not match the request",
                    self.node.location
                );
                return Err(BackendError::new(ErrorKind::Other, message));
            }
        }

        Ok(presences)
    }

    async fn delete(&self, cid: &Cid) -> Result<()> {
        self.delete_many(std::slice::from_ref(cid)).await
    }

    async fn delete_many(&self, cids: &[Cid]) -> Result<()> {
        self.refuse_writes()?;
        for batch in cids.chunks(MAX_CIDS_PER_REQUEST) {
            self.call(Method::POST, "v1/delete", RequestBody::text(cid_lines(batch))).await?;
        }
        Ok(())
    }

    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage> {
        let mut path = format!("v1/blocks?limit={}", limit.clamp(1, MAX_CIDS_PER_REQUEST));
        if let Some(from) = from {
            let encoded: String = url::form_urlencoded::byte_serialize(from.as_bytes()).collect();
            path.push_str("&from=");
            path.push_str(&encoded);
        }

        let page: Page =
            self.node.parse(&self.call(Method::GET, &path, RequestBody::EMPTY).await?)?;
        let mut blocks = Vec::with_capacity(page.blocks.len());
        for (text, len) in page.blocks {
            let cid = text.parse().map_err(|error| {
                let message = format!(
                    "{} lists `{}`: {error}",
                    self.node.location,
                    client::printable_excerpt(&text)
                );
                BackendError::new(ErrorKind::Other, message)
            })?;
            blocks.push((cid, len));
        }
        Ok(ListPage { blocks, next: page.next })
    }

    async fn put_name(&self, name: &str, cid: &Cid) -> Result<()> {
        check::name(name)?;
        self.refuse_writes()?;
        let path = format!("v1/names/{name}");
        self.call(Method::PUT, &path, RequestBody::text(cid_lines([cid]))).await.map(drop)
    }

    async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>> {
        let encoded: String = url::form_urlencoded::byte_serialize(prefix.as_bytes()).collect();
        let path = format!("v1/names?prefix={encoded}");
        let listed: Vec<(String, String)> =
            self.node.parse(&self.call(Method::GET, &path, RequestBody::EMPTY).await?)?;
        let mut names = Vec::with_capacity(listed.len());
        for (name, text) in listed {
            let cid = text.parse().map_err(|error| {
                let message = format!(
                    "{}: the name {}: {error}",
                    self.node.location,
                    client::printable_excerpt(&name)
                );
                BackendError::new(ErrorKind::Corrupt, message)
            })?;
            names.push((name, cid));
        }
        Ok(names)
    }

    async fn delete_name(&self, name: &str) -> Result<()> {
        check::name(name)?;
        self.refuse_writes()?;
        self.call(Method::DELETE, &format!("v1/names/{name}"), RequestBody::EMPTY).await.map(drop)
    }

    async fn usage(&self) -> Result<Usage> {
        let body = self.call(Method::GET, "v1/usage", RequestBody::EMPTY).await?;
        let usage: Usage = self.node.parse(&body)?;
        let Some(capacity) = self.options.capacity else { return Ok(usage) };

        // Report the lower of the node's own figures and those that the `capacity` setting allows.
        let capacity_bytes = usage.capacity_bytes.map_or(capacity, |total| total.min(capacity));
        let unused_capacity = usage.used_bytes.map(|used| capacity.saturating_sub(used));
        let available_bytes = unused_capacity.into_iter().chain(usage.available_bytes).min();
        Ok(Usage { capacity_bytes: Some(capacity_bytes), available_bytes, ..usage })
    }

    async fn probe(&self) -> Result<()> {
        let path = if self.capabilities.read_only { "v1/usage" } else { "v1/probe" };
        let method = if self.capabilities.read_only { Method::GET } else { Method::POST };
        self.call(method, path, RequestBody::EMPTY).await.map(drop)
    }

    async fn compact(&self) -> Result<bool> {
        if !self.capabilities.delete {
            return Ok(false);
        }
        let body = self.call(Method::POST, "v1/compact", RequestBody::EMPTY).await?;
        self.node.parse(&body)
    }
}
