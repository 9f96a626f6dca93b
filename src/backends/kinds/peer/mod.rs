//! Backend for a Cairn storage node (`cairn serve --store DIR`).
//!
//! Reads follow the IPFS Trustless Gateway specification. Writes, listings and names use the node's
//! own protocol ([`wire`]). The node verifies each block against its CID before storing it.

mod address;
pub(crate) mod descriptor;
mod journal;
pub(crate) mod members;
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
use self::members::Endpoint;
use self::wire::{
    ASKED_MAX, BODY_MAX, CAR, Description, ErrorBody, FORMAT, JournalSupport, Page, RAW, Role,
    STORE, Stored,
};
use crate::backends::backend::{Backend, Capabilities, ListPage, Presence, Usage};
use crate::backends::check;
use crate::backends::error::{BackendError, ErrorKind, Result};
use crate::backends::http::client;
use crate::backends::http::client::TransportFailure;
use crate::backends::http::send_queues::SendQueues;
use crate::backends::journal::JournalStore;
use crate::backends::journal::vote::TERM_HEADER;
use crate::backends::operation::may_use_reserve;
use crate::backends::pacing::{admit_download, admit_request};
use crate::backends::settings::PlaceOptions;
use crate::content::car::{encode_header, put_section, section_len};
use crate::runtime::progress::Transfer;
use crate::types::error::usage;
use crate::types::{Block, Cid};

/// A node that does not respond within this time is considered unreachable.
const OPEN_DEADLINE: Duration = Duration::from_secs(9);
/// Size limit for responses other than blocks. A listing page is about 700 KiB.
const ANSWER_MAX: usize = 4 << 20;
/// Size limit for error response bodies.
const ERROR_BODY_MAX: usize = 64 << 10;
/// Maximum bytes of blocks per upload request.
const BYTES_PER_REQUEST: usize = BODY_MAX / 2;

/// HTTP client for one storage node.
#[derive(Clone)]
struct NodeClient {
    client: Client,
    queues: SendQueues,
    base: Url,
    at: String,
    token: Option<HeaderValue>,
    /// ID of the store that was opened. Responses from any other store are rejected.
    store: Option<Uuid>,
    /// The value of the header that names the leader, in a leader's session.
    term: OnceLock<String>,
}

fn http_client(
    address: &Address,
    endpoint: Option<&Endpoint>,
    queues: &SendQueues,
) -> crate::types::error::Result<Client> {
    match endpoint {
        Some(endpoint) => queues.attach(endpoint.client()?).build().map_err(usage),
        None => client::client(address.ca.as_deref(), address.is_loopback(), queues),
    }
}

impl NodeClient {
    /// Creates a client without contacting the node. Blocks while reading the token from a file or
    /// a program.
    fn new(address: &Address, endpoint: Option<&Endpoint>) -> Result<Self> {
        let at = address.shown();
        let invalid = |why: String| BackendError::new(ErrorKind::Invalid, format!("{at}: {why}"));
        let denied = |why: String| {
            BackendError::new(
                ErrorKind::Denied,
                format!("{at}: cannot load the auth= token: {why}"),
            )
        };

        let mut token = None;
        if let Some(source) = &address.auth {
            let text = source.read_token().map_err(|error| denied(error.into()))?;
            let value = HeaderValue::from_str(&format!("Bearer {}", text.expose()));
            let mut value = value.map_err(|_| {
                denied("it contains characters that are not allowed in an HTTP header".into())
            })?;
            value.set_sensitive(true);
            token = Some(value);
            if address.is_unencrypted() {
                tracing::warn!(backend = %at, "the auth= token is sent unencrypted; use cairn+https://");
            }
        }

        let base = Url::parse(&endpoint.map_or_else(|| address.base(), Endpoint::base))
            .map_err(|error| invalid(error.to_string()))?;
        let queues = SendQueues::default();
        let client =
            http_client(address, endpoint, &queues).map_err(|error| invalid(error.into()))?;
        Ok(Self { client, queues, base, at, token, store: None, term: OnceLock::new() })
    }

    /// Sends a request and converts unsuccessful responses to errors. `path` includes the query
    /// string.
    async fn send(
        &self,
        method: Method,
        path: &str,
        kind: &'static str,
        body: Bytes,
        range: Option<String>,
    ) -> Result<Response> {
        let url = self.base.join(path).map_err(|error| {
            BackendError::new(ErrorKind::Invalid, format!("{}: {path}: {error}", self.at))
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

        if !body.is_empty() {
            request = request.header(CONTENT_TYPE, kind).body(body);
        }

        admit_request().await;
        let answer = self.queues.send(request).await.map_err(|error| self.cut(error))?;
        let says = answer.headers().get(STORE).and_then(|store| store.to_str().ok());
        let says: Option<Uuid> = says.and_then(|store| store.parse().ok());
        let is_ok = answer.status().is_success();
        if self.store.is_some_and(|store| says != Some(store)) && (is_ok || says.is_some()) {
            let message = format!("{} is not the store that was opened: was it replaced?", self.at);
            return Err(BackendError::new(ErrorKind::Unavailable, message));
        }
        if is_ok {
            return Ok(answer);
        }

        let status = answer.status();
        let wait = client::retry_after_ms(answer.headers());
        let total = total_of(&answer);

        // The request failed even if its error body cannot be read.
        let said = self.read(answer, ERROR_BODY_MAX).await.unwrap_or_default();
        let mut error = self.refused(status, &said);
        error.retry_after_ms = wait;
        if status == StatusCode::RANGE_NOT_SATISFIABLE {
            error.kind = ErrorKind::Invalid;
            let has = total.map(|total| format!(": it has {total} bytes")).unwrap_or_default();
            error.message = format!("{}: the requested range is outside {path}{has}", self.at);
        }
        Err(error)
    }

    fn cut(&self, error: reqwest::Error) -> BackendError {
        let (cut, text) = TransportFailure::of(error);
        if let Some(node) =
            members::node_of(&self.at).filter(|_| cut.kind() == ErrorKind::Unavailable)
        {
            return BackendError::new(cut.kind(), format!("cannot connect to node \"{node}\""));
        }
        BackendError::new(cut.kind(), format!("{}: {text}; {}", self.at, cut.hint()))
    }

    /// Converts an error response to a [`BackendError`].
    fn refused(&self, status: StatusCode, said: &[u8]) -> BackendError {
        if let Ok(ErrorBody { kind, message }) = serde_json::from_slice(said) {
            let message = format!("{} reported: {}", self.at, client::said(&message));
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
        BackendError::new(kind, format!("{} answered {status}: {advice}", self.at))
    }

    /// Reads the whole response body. Fails if it exceeds `most` bytes.
    async fn read(&self, mut answer: Response, most: usize) -> Result<Bytes> {
        let mut data = BytesMut::new();
        let mut transfer = Transfer::begin();
        while let Some(piece) = answer.chunk().await.map_err(|error| self.cut(error))? {
            transfer.received(piece.len());
            admit_download(piece.len()).await;
            if data.len() + piece.len() > most {
                let message = format!("{} sent a response of more than {most} bytes", self.at);
                return Err(BackendError::new(ErrorKind::Corrupt, message));
            }
            data.extend_from_slice(&piece);
        }

        Ok(data.freeze())
    }

    fn parse<T: DeserializeOwned>(&self, body: &[u8]) -> Result<T> {
        serde_json::from_slice(body).map_err(|error| {
            let message =
                format!("{} sent a response that is not valid for a Cairn node ({error})", self.at);
            BackendError::new(ErrorKind::Other, message)
        })
    }

    async fn about(&self) -> Result<Description> {
        let answer = self.send(Method::GET, "v1/node", "", Bytes::new(), None).await?;
        let description: Description = self.parse(&self.read(answer, ERROR_BODY_MAX).await?)?;
        let about = &description.about;
        if about.format > FORMAT {
            let message = format!(
                "{} uses format {}, but this version supports up to {FORMAT}: use a newer cairn",
                self.at, about.format
            );
            return Err(BackendError::new(ErrorKind::Unsupported, message));
        }
        Ok(description)
    }
}

/// Returns the complete length from the `Content-Range` header (RFC 9110, 14.4).
fn total_of(answer: &Response) -> Option<u64> {
    answer.headers().get(CONTENT_RANGE)?.to_str().ok()?.rsplit_once('/')?.1.parse().ok()
}

/// A backend that stores blocks on a remote storage node.
pub(crate) struct PeerBackend {
    way: NodeClient,
    capabilities: Capabilities,
    options: PlaceOptions,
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
        let way = NodeClient::new(address, endpoint.as_ref())?;
        let known = way.clone();
        let address = address.clone();
        // Connections die with the runtime that created them, so the handshake uses its own client.
        let ask = move || async move {
            let client = http_client(&address, endpoint.as_ref(), &known.queues);
            let client = client.map_err(|why| BackendError::new(ErrorKind::Invalid, why))?;
            NodeClient { client, ..known }.about().await.map(|about| (about, address.machine()))
        };

        let (Description { about, journal }, machine) =
            client::block_on_open(&way.at, OPEN_DEADLINE, ask)?;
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
            way: NodeClient { store: Some(about.store), ..way },
            capabilities,
            options,
            journal,
        })
    }

    async fn ask(&self, method: Method, path: &str, body: (&'static str, Bytes)) -> Result<Bytes> {
        let (kind, bytes) = body;
        let answer = self.way.send(method, path, kind, bytes, None).await?;
        self.way.read(answer, ANSWER_MAX).await
    }

    fn refuse_writes(&self) -> Result<()> {
        self.options.refuse_writes(&self.way.at)
    }

    async fn refuse_beyond_capacity(&self, bytes: u64) -> Result<()> {
        let capacity = self.options.capacity.filter(|_| !may_use_reserve());
        let Some(capacity) = capacity else { return Ok(()) };
        let used = self.usage().await?.used_bytes.unwrap_or(0);
        if used.saturating_add(bytes) <= capacity {
            return Ok(());
        }

        let message = format!(
            "{} holds {used} of the {capacity} bytes that its setting `capacity` allows",
            self.way.at
        );
        Err(BackendError::new(ErrorKind::Full, message))
    }

    /// Encodes `blocks` as a CAR archive, preserving their order.
    fn car(&self, blocks: &[Block]) -> Result<Bytes> {
        let fail = |error: &dyn std::fmt::Display| {
            BackendError::new(ErrorKind::Other, format!("{}: invalid CAR: {error}", self.way.at))
        };
        let roots: Vec<Cid> = blocks.last().map(|block| block.cid).into_iter().collect();
        let mut car = encode_header(&roots).map_err(|error| fail(&error))?;
        let sections = blocks.iter().map(|b| section_len(&b.cid, b.data.len() as u64));
        car.reserve(sections.sum::<u64>() as usize);
        for block in blocks {
            put_section(&mut car, &block.cid, &block.data).map_err(|error| fail(&error))?;
        }
        Ok(car.into())
    }

    async fn length(&self, cid: &Cid) -> Result<u64> {
        match self.presence(&[*cid]).await?.first() {
            Some(Presence::Present(len)) => Ok(*len),
            _ => Err(self.missing(cid)),
        }
    }

    fn missing(&self, cid: &Cid) -> BackendError {
        BackendError::new(ErrorKind::NotFound, format!("{} has no block {cid}", self.way.at))
    }
}

fn lines<'c>(cids: impl IntoIterator<Item = &'c Cid>) -> Bytes {
    cids.into_iter().flat_map(|cid| format!("{cid}\n").into_bytes()).collect()
}

const TEXT: &str = "text/plain";
const NOTHING: (&str, Bytes) = ("", Bytes::new());

#[async_trait]
impl Backend for PeerBackend {
    fn kind(&self) -> &'static str {
        "cairn"
    }

    fn location(&self) -> String {
        self.way.at.clone()
    }

    fn id(&self) -> Option<Uuid> {
        self.way.store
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
        self.refuse_beyond_capacity(bytes).await?;

        let mut rest = blocks;
        while !rest.is_empty() {
            let mut bytes = 0;
            let fits = |block: &&Block| {
                bytes += block.data.len() + 64;
                bytes <= BYTES_PER_REQUEST
            };

            let count = rest.iter().take(ASKED_MAX).take_while(fits).count().max(1);
            let (part, others) = rest.split_at(count);
            let said = self.ask(Method::POST, "v1/blocks", (CAR, self.car(part)?)).await?;
            let stored: Stored = self.way.parse(&said)?;
            if stored.blocks != part.len() {
                let message = format!(
                    "{} reported success but stored only {} of {} blocks",
                    self.way.at,
                    stored.blocks,
                    part.len()
                );
                return Err(BackendError::new(ErrorKind::Other, message));
            }
            rest = others;
        }

        Ok(())
    }

    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes> {
        if let Some(range) = range.clone().filter(|range| range.start >= range.end) {
            let len = self.length(cid).await?;
            return check::range(cid, Some(range), len).map(|_| Bytes::new());
        }

        let path = format!("ipfs/{cid}?format=raw");
        let header = range.as_ref().map(|r| format!("bytes={}-{}", r.start, r.end - 1));
        let answer = self.way.send(Method::GET, &path, RAW, Bytes::new(), header).await?;
        let total = total_of(&answer);
        let data = self.way.read(answer, Block::MAX_LEN).await?;
        let Some(range) = range else { return Ok(data) };
        // The server truncates a range that extends past the end, so check it against the total
        // length.
        check::range(cid, Some(range.clone()), total.unwrap_or(data.len() as u64))?;
        if data.len() as u64 == range.end - range.start {
            return Ok(data);
        }

        let message = format!("block {cid} from {} is truncated", self.way.at);
        Err(BackendError::new(ErrorKind::Corrupt, message))
    }

    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        let mut found = Vec::with_capacity(cids.len());
        for part in cids.chunks(ASKED_MAX) {
            let said = self.ask(Method::POST, "v1/has", (TEXT, lines(part))).await?;
            let text = String::from_utf8_lossy(&said);
            let before = found.len();
            found.extend(text.lines().map_while(wire::presence_of));
            if found.len() - before != part.len() {
                let message =
                    format!("{} sent a response that does not match the request", self.way.at);
                return Err(BackendError::new(ErrorKind::Other, message));
            }
        }

        Ok(found)
    }

    async fn delete(&self, cid: &Cid) -> Result<()> {
        self.delete_many(std::slice::from_ref(cid)).await
    }

    async fn delete_many(&self, cids: &[Cid]) -> Result<()> {
        self.refuse_writes()?;
        for part in cids.chunks(ASKED_MAX) {
            self.ask(Method::POST, "v1/delete", (TEXT, lines(part))).await?;
        }
        Ok(())
    }

    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage> {
        let mut path = format!("v1/blocks?limit={}", limit.clamp(1, ASKED_MAX));
        if let Some(from) = from {
            let encoded: String = url::form_urlencoded::byte_serialize(from.as_bytes()).collect();
            path.push_str("&from=");
            path.push_str(&encoded);
        }

        let page: Page = self.way.parse(&self.ask(Method::GET, &path, NOTHING).await?)?;
        let mut blocks = Vec::with_capacity(page.blocks.len());
        for (text, len) in page.blocks {
            let cid = text.parse().map_err(|error| {
                let message = format!("{} lists `{}`: {error}", self.way.at, client::said(&text));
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
        self.ask(Method::PUT, &path, (TEXT, lines([cid]))).await.map(drop)
    }

    async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>> {
        let encoded: String = url::form_urlencoded::byte_serialize(prefix.as_bytes()).collect();
        let path = format!("v1/names?prefix={encoded}");
        let said: Vec<(String, String)> =
            self.way.parse(&self.ask(Method::GET, &path, NOTHING).await?)?;
        let mut names = Vec::with_capacity(said.len());
        for (name, text) in said {
            let cid = text.parse().map_err(|error| {
                let message = format!("{}: the name {}: {error}", self.way.at, client::said(&name));
                BackendError::new(ErrorKind::Corrupt, message)
            })?;
            names.push((name, cid));
        }
        Ok(names)
    }

    async fn delete_name(&self, name: &str) -> Result<()> {
        check::name(name)?;
        self.refuse_writes()?;
        self.ask(Method::DELETE, &format!("v1/names/{name}"), NOTHING).await.map(drop)
    }

    async fn usage(&self) -> Result<Usage> {
        let said = self.ask(Method::GET, "v1/usage", NOTHING).await?;
        let usage: Usage = self.way.parse(&said)?;
        let Some(capacity) = self.options.capacity else { return Ok(usage) };
        let left = usage.used_bytes.map(|used| capacity.saturating_sub(used));
        Ok(Usage {
            capacity_bytes: Some(usage.capacity_bytes.map_or(capacity, |of| of.min(capacity))),
            available_bytes: left.into_iter().chain(usage.available_bytes).min(),
            ..usage
        })
    }

    async fn probe(&self) -> Result<()> {
        let path = if self.capabilities.read_only { "v1/usage" } else { "v1/probe" };
        let method = if self.capabilities.read_only { Method::GET } else { Method::POST };
        self.ask(method, path, NOTHING).await.map(drop)
    }

    async fn compact(&self) -> Result<bool> {
        if !self.capabilities.delete {
            return Ok(false);
        }
        let said = self.ask(Method::POST, "v1/compact", NOTHING).await?;
        self.way.parse(&said)
    }
}
