//! Sends a request to whichever member of an etcd cluster responds, with the current credentials.
//!
//! A request that is safe to repeat is hedged: while no member has replied, it is also sent to the
//! next one, and the first reply wins. A transaction goes to one member at a time. Replies are
//! checked against the cluster's ID, and certificates and credentials are reloaded when they change
//! or are rejected.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

use cairnfs_backends::http_client::{self, TransportFailure};
use cairnfs_base::types::Secret;
use cairnfs_base::types::error::{Result, usage};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use reqwest::header::{AUTHORIZATION, HeaderValue};
use reqwest::{Client, RequestBuilder, Response, StatusCode};
use serde_json::{Value, json};
use url::{Host, Url};

use super::url::{ClientIdentity, ClusterUrl};

const TIMEOUT: Duration = Duration::from_secs(3);
/// The time in which an unanswered request is sent to every member. While etcd's leader hangs, so
/// do the requests that the others pass on to it, and only a new request reaches its successor.
const HEDGE_ROUND: Duration = Duration::from_secs(1);
/// How long a hedged request may run on after its caller has stopped waiting. Cancelling it would
/// close its connection, and a slow etcd would then get a TLS handshake for each new request.
const LINGER_TIMEOUT: Duration = Duration::from_secs(10);
/// The most addresses that are learned from the members, in addition to those in the URL.
const MAX_ADVERTISED: usize = 9;
const NO_GATEWAY: &str = "it has no JSON gateway; if it is started with --config-file, add \
                          `enable-grpc-gateway: true` there";

#[derive(Debug, thiserror::Error)]
pub(crate) enum EtcdError {
    /// No member responded, or they have no quorum.
    #[error("etcd is unreachable: {0}")]
    Unreachable(String),
    #[error("etcd refused the request: {0}")]
    Refused(String),
}

/// A reply, and the member that sent it.
pub(super) struct MemberReply {
    member: Url,
    pub value: Value,
}

/// The reply to a transaction.
pub(super) struct Reply {
    pub value: Value,
    /// An earlier attempt has failed, possibly after it took effect.
    pub is_repeated: bool,
}

/// The state of this client's authentication with etcd.
#[derive(Clone, Default)]
enum Login {
    #[default]
    Pending,
    /// etcd has authentication turned off.
    NotNeeded,
    Token(HeaderValue),
}

/// The HTTP client, with what is needed to notice that its certificates have changed.
struct Connection {
    client: Client,
    /// The modification times of the certificate files that it was built from.
    mtimes: Vec<Option<SystemTime>>,
}

impl Connection {
    fn mtimes(url: &ClusterUrl) -> Vec<Option<SystemTime>> {
        let identity =
            url.identity.iter().flat_map(|identity| [&identity.certificate, &identity.key]);
        identity.chain(&url.ca).map(|path| path.metadata().ok()?.modified().ok()).collect()
    }

    fn new(url: &ClusterUrl) -> Result<Self> {
        let mtimes = Self::mtimes(url);
        let read = |path: &PathBuf| {
            std::fs::read(path).map_err(|error| usage(format!("{}: {error}", path.display())))
        };
        let identity = match &url.identity {
            Some(ClientIdentity { certificate, key }) => {
                Some([read(certificate)?, b"\n".to_vec(), read(key)?].concat())
            }
            None => None,
        };
        let bypass_proxy = true;
        let builder = http_client::builder_with_identity(
            url.ca.as_deref(),
            bypass_proxy,
            identity.as_deref(),
        )?;
        let client = builder.build().map_err(|error| usage(TransportFailure::describe(error)))?;
        Ok(Self { client, mtimes })
    }
}

struct Credentials {
    user: String,
    password: Secret,
}

impl Credentials {
    /// Returns the body of an `auth/authenticate` request.
    fn to_json(&self) -> Value {
        json!({ "name": self.user, "password": self.password.expose() })
    }
}

/// Reads the credentials that `auth=` names, if it is set. This may run a program.
fn read_credentials(url: &ClusterUrl) -> Result<Option<Credentials>> {
    let Some(source) = &url.auth else { return Ok(None) };
    let secret = source.read_token().map_err(usage)?;
    let pair = secret.expose().trim().split_once(':');
    let (user, password) = pair.ok_or_else(|| usage("auth= must supply USER:PASSWORD"))?;
    Ok(Some(Credentials { user: user.to_owned(), password: Secret::new(password.to_owned()) }))
}

/// Returns whether an address is a loopback or wildcard one, and so useless to other machines.
fn is_local(url: &Url) -> bool {
    match url.host() {
        Some(Host::Ipv4(ip)) => ip.is_loopback() || ip.is_unspecified(),
        Some(Host::Ipv6(ip)) => ip.is_loopback() || ip.is_unspecified(),
        host => host == Some(Host::Domain("localhost")),
    }
}

/// Returns the id of the etcd cluster that has sent a reply.
fn cluster_of(reply: &Value) -> Option<&str> {
    reply.get("result").unwrap_or(reply)["header"]["cluster_id"].as_str()
}

/// Sends a request, and classifies a failure as a refusal or as an unreachable member.
async fn send(request: RequestBuilder) -> Result<Value, EtcdError> {
    let unreachable = |error| {
        let (failure, cause) = TransportFailure::of(error);
        EtcdError::Unreachable(match failure {
            TransportFailure::Broken => cause,
            TransportFailure::Tls => format!("{} ({cause})", failure.hint()),
            _ => failure.hint().to_owned(),
        })
    };

    let response = request.send().await.map_err(unreachable)?;
    let status = response.status();
    let body = response.bytes().await.map_err(unreachable)?;
    let value: Value = serde_json::from_slice(&body).unwrap_or_default();
    if status.is_success() && value.is_object() && value.get("error").is_none() {
        return Ok(value);
    }

    let message = value["message"].as_str().or(value["error"]["message"].as_str());
    if message.is_none() && status == StatusCode::NOT_FOUND {
        return Err(EtcdError::Unreachable(NO_GATEWAY.to_owned()));
    }

    let text = http_client::printable_excerpt(message.unwrap_or(&String::from_utf8_lossy(&body)));
    // Some versions report an outdated token as a server error.
    let is_refusal = (status.is_client_error() && status != StatusCode::REQUEST_TIMEOUT)
        || text.contains("auth");
    Err(if is_refusal { EtcdError::Refused(text) } else { EtcdError::Unreachable(text) })
}

/// Like [`send`], but the request goes on if this times out or is dropped.
async fn send_lingering(request: RequestBuilder) -> Result<Value, EtcdError> {
    let task = tokio::spawn(send(request.timeout(LINGER_TIMEOUT)));
    match tokio::time::timeout(TIMEOUT, task).await {
        Ok(Ok(reply)) => reply,
        _ => Err(EtcdError::Unreachable(TransportFailure::Late.hint().to_owned())),
    }
}

/// The failures of the attempts of one call, reduced to the one that is reported.
#[derive(Default)]
struct Failures {
    /// The first refusal by any member.
    refusal: Option<EtcdError>,
    /// Why the first member in the URL is unreachable. It stands for all of them.
    unreachable_cause: String,
}

impl Failures {
    /// Records the `error` of `member`, which has the position `index` among the endpoints.
    fn record(&mut self, index: usize, member: &Url, error: EtcdError) {
        match error {
            EtcdError::Unreachable(text) if index == 0 => {
                self.unreachable_cause = format!("{}: {text}", member.authority());
            }
            EtcdError::Unreachable(_) => {}
            refusal @ EtcdError::Refused(_) => {
                self.refusal.get_or_insert(refusal);
            }
        }
    }

    fn into_error(self) -> EtcdError {
        self.refusal.unwrap_or(EtcdError::Unreachable(self.unreachable_cause))
    }
}

/// The members of one etcd cluster.
pub(super) struct Members {
    url: ClusterUrl,
    connection: Mutex<Connection>,
    /// The addresses in the URL, followed by those that the members advertise.
    endpoints: Mutex<Vec<Url>>,
    /// Index of the member to try first.
    preferred: AtomicUsize,
    credentials: Mutex<Option<Credentials>>,
    login: Mutex<Login>,
    /// The ID of the etcd cluster, as learned from its replies.
    cluster_id: Mutex<Option<String>>,
}

impl Members {
    pub fn new(url: &ClusterUrl) -> Result<Self> {
        Ok(Self {
            url: url.clone(),
            connection: Mutex::new(Connection::new(url)?),
            endpoints: Mutex::new(url.endpoints.clone()),
            preferred: AtomicUsize::new(0),
            credentials: Mutex::new(read_credentials(url)?),
            login: Mutex::default(),
            cluster_id: Mutex::default(),
        })
    }

    /// Replaces the addresses that were learned from the members. Those that lack the encryption of
    /// the cluster's URL are ignored.
    pub fn set_advertised(&self, urls: impl Iterator<Item = Url>) {
        let configured = &self.url.endpoints;
        // Skip duplicates, and accept a loopback address only if all configured ones are local too.
        let is_usable = |url: &Url| {
            configured.iter().all(|endpoint| {
                endpoint != url
                    && endpoint.scheme() == url.scheme()
                    && (is_local(endpoint) || !is_local(url))
            })
        };
        let advertised = urls.filter(is_usable).take(MAX_ADVERTISED);
        *self.endpoints.lock() = configured.iter().cloned().chain(advertised).collect();
    }

    /// Builds a request for `member`, after reloading the certificates if their files have changed.
    fn request(&self, member: &Url, path: &str, body: &Value) -> RequestBuilder {
        let mut connection = self.connection.lock();
        let mtimes = Connection::mtimes(&self.url);
        if mtimes != connection.mtimes {
            connection.mtimes = mtimes;
            match Connection::new(&self.url) {
                Ok(renewed) => *connection = renewed,
                Err(error) => tracing::warn!(%error, "cannot load the new certificates for etcd"),
            }
        }

        let request = connection.client.post(format!("{member}v3/{path}"));
        // Without this, a member that is cut off from the others makes a request wait.
        request.header("grpc-metadata-hasleader", "true").body(body.to_string())
    }

    fn with_token(&self, request: RequestBuilder) -> RequestBuilder {
        match self.login.lock().clone() {
            Login::Token(token) => request.header(AUTHORIZATION, token),
            Login::Pending | Login::NotNeeded => request,
        }
    }

    /// Exchanges the credentials, if there are any, for a token.
    async fn sign_in(&self, member: &Url) -> Result<(), EtcdError> {
        let Some(body) = self.credentials.lock().as_ref().map(Credentials::to_json) else {
            return Ok(());
        };
        let request = self.request(member, "auth/authenticate", &body);
        let login = match send(request.timeout(TIMEOUT)).await {
            Err(EtcdError::Refused(text)) if text.contains("not enabled") => Login::NotNeeded,
            reply => {
                let token =
                    http_client::secret_header(reply?["token"].as_str().unwrap_or_default());
                Login::Token(token.map_err(|error| EtcdError::Refused(error.into()))?)
            }
        };
        *self.login.lock() = login;
        Ok(())
    }

    async fn reload_credentials(&self) -> Result<()> {
        let url = self.url.clone();
        let read = tokio::task::spawn_blocking(move || read_credentials(&url)).await;
        *self.credentials.lock() = read.map_err(usage)??;
        Ok(())
    }

    /// Sends a request to one member with `send`. Signs in first if there is no token or it has
    /// expired.
    async fn call_member<Sent: Future<Output = Result<Value, EtcdError>>>(
        &self,
        member: &Url,
        path: &str,
        body: &Value,
        send: impl Fn(RequestBuilder) -> Sent,
    ) -> Result<Value, EtcdError> {
        let attempt = || send(self.with_token(self.request(member, path, body)));
        if !matches!(*self.login.lock(), Login::Pending) {
            match attempt().await {
                // The token may have expired, so sign in again below.
                Err(EtcdError::Refused(_)) => {}
                other => return other,
            }
        }

        match self.sign_in(member).await {
            // The password may have been changed since it was read.
            Err(EtcdError::Refused(_)) => {
                self.reload_credentials()
                    .await
                    .map_err(|error| EtcdError::Refused(error.into()))?;
                self.sign_in(member).await?;
            }
            other => other?,
        }

        attempt().await
    }

    /// Fails for a reply from another etcd cluster than the known one.
    ///
    /// A restore gives etcd a new ID. The new ID is therefore adopted once a majority of the URL's
    /// addresses have replied with it. `foreign_ids` collects those replies, by address.
    fn check_cluster(
        &self,
        member: &Url,
        reply: &Value,
        foreign_ids: &mut HashMap<Url, String>,
    ) -> Result<(), EtcdError> {
        let Some(id) = cluster_of(reply) else { return Ok(()) };
        let mut expected_id = self.cluster_id.lock();
        if expected_id.get_or_insert_with(|| id.to_owned()) == id {
            return Ok(());
        }

        foreign_ids.insert(member.clone(), id.to_owned());
        let configured = &self.url.endpoints;
        let votes = configured
            .iter()
            .filter_map(|endpoint| foreign_ids.get(endpoint))
            .filter(|vote| *vote == id);
        if votes.count() <= configured.len() / 2 {
            return Err(EtcdError::Unreachable("it belongs to another etcd cluster".to_owned()));
        }

        tracing::warn!(cluster_id = id, "the etcd cluster has been replaced");
        *expected_id = Some(id.to_owned());
        Ok(())
    }

    /// Sends a request that may be repeated to one member after another, without waiting for those
    /// that are silent. Returns the first member that accepts it, and its reply.
    pub async fn call(&self, path: &str, body: &Value) -> Result<MemberReply, EtcdError> {
        let endpoints = &self.endpoints.lock().clone();
        let count = endpoints.len();
        let first = self.preferred.load(Ordering::Relaxed);
        let attempt = |index: usize| async move {
            (index, self.call_member(&endpoints[index], path, body, send_lingering).await)
        };
        let start = Instant::now();

        let mut pending = FuturesUnordered::new();
        let mut foreign_ids = HashMap::new();
        let mut failures = Failures::default();
        let mut attempts_sent = 0;
        let mut is_overdue = false;
        loop {
            // Every member is tried once. Unless one has refused, the attempts then go on until the
            // timeout: at once for a second round, and after that only when members stay silent.
            let should_repeat = failures.refusal.is_none()
                && start.elapsed() < TIMEOUT
                && (is_overdue || attempts_sent < 2 * count);
            if attempts_sent < count || should_repeat {
                pending.push(attempt((first + attempts_sent) % count));
                attempts_sent += 1;
            }

            // Each round takes longer than the one before.
            let round = attempts_sent.div_ceil(count) as u32;
            let interval = HEDGE_ROUND * round / count as u32;
            let next = tokio::time::timeout(interval, pending.next()).await;
            is_overdue = next.is_err();
            let Ok(next) = next else { continue };
            // No attempt is pending any more, so all of them have failed.
            let Some((index, reply)) = next else {
                return Err(failures.into_error());
            };

            let member = &endpoints[index];
            let checked = reply.and_then(|value| {
                self.check_cluster(member, &value, &mut foreign_ids)?;
                Ok(value)
            });
            match checked {
                Ok(value) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(MemberReply { member: member.clone(), value });
                }
                Err(error) => failures.record(index, member, error),
            }
        }
    }

    /// Sends a transaction to one member at a time. That member has just read the range `probe`, so
    /// it has a quorum and belongs to the right cluster.
    pub async fn transact(&self, body: &Value, probe: &Value) -> Result<Reply, EtcdError> {
        let mut remaining_retries = self.endpoints.lock().len();
        let mut is_repeated = false;
        loop {
            let MemberReply { member, .. } = self.call("kv/range", probe).await?;
            let timeout = if is_repeated { TIMEOUT } else { HEDGE_ROUND };
            let send_in_time = move |request: RequestBuilder| send(request.timeout(timeout));
            match self.call_member(&member, "kv/txn", body, send_in_time).await {
                Ok(value) => {
                    self.check_cluster(&member, &value, &mut HashMap::new())?;
                    return Ok(Reply { value, is_repeated });
                }
                Err(error) if remaining_retries == 0 => return Err(error),
                Err(_) => remaining_retries -= 1,
            }

            is_repeated = true;
            self.preferred.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Starts a streamed response from the member that responded last.
    pub async fn stream(&self, path: &str, body: &Value) -> reqwest::Result<Response> {
        let endpoints = self.endpoints.lock().clone();
        let member = &endpoints[self.preferred.load(Ordering::Relaxed) % endpoints.len()];
        self.with_token(self.request(member, path, body)).send().await
    }
}
