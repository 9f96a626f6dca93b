//! A client for the JSON gateway of etcd's v3 API: keys, transactions, leases and watches.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cid::multibase::Base;
use parking_lot::Mutex;
use reqwest::header::{AUTHORIZATION, HeaderValue};
use reqwest::{Client, RequestBuilder, StatusCode};
use serde_json::{Value, json};
use url::Url;

use super::url::ClusterUrl;
use crate::backends::http_client::{self, TransportFailure};
use crate::types::Secret;
use crate::types::error::{Result, usage};

/// Timeouts of a request to one member, in the first and second round over all members. The first is
/// short, because a lease must outlast a member that hangs.
const TIMEOUTS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(3)];
/// etcd checks passwords with bcrypt.
const AUTHENTICATE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
pub(crate) enum EtcdError {
    /// No member responded, or they have no quorum.
    #[error("etcd is unreachable: {0}")]
    Unreachable(String),
    #[error("etcd refused the request: {0}")]
    Refused(String),
}

pub(super) struct Entry {
    pub key: String,
    pub value: Vec<u8>,
    /// The revision of its last change.
    pub revision: i64,
    pub lease: i64,
}

/// A change in a transaction.
pub(super) enum Change {
    /// Key, value, and the lease that the key expires with, or 0.
    Put(String, Value, i64),
    Delete(String),
}

pub(super) struct Etcd {
    client: Client,
    endpoints: Vec<Url>,
    /// Index of the member that responded last.
    preferred: AtomicUsize,
    credentials: Option<(String, Secret)>,
    token: Mutex<Option<HeaderValue>>,
}

fn encode(text: impl AsRef<[u8]>) -> String {
    Base::Base64Pad.encode(text)
}

fn decode(value: &Value) -> Vec<u8> {
    value.as_str().and_then(|text| Base::Base64Pad.decode(text).ok()).unwrap_or_default()
}

/// The gateway sends 64-bit integers as strings, and omits zeros.
fn integer(value: &Value) -> i64 {
    value.as_str().and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Returns the range of the keys below `folder`, which ends in a slash.
fn range(folder: &str) -> Value {
    json!({ "key": encode(folder), "range_end": encode(format!("{}0", folder.trim_end_matches('/'))) })
}

impl Etcd {
    /// # Errors
    /// Fails if a certificate or the credentials cannot be read.
    pub fn new(url: &ClusterUrl) -> Result<Self> {
        let read = |path: &std::path::PathBuf| {
            std::fs::read(path).map_err(|error| usage(format!("{}: {error}", path.display())))
        };
        let identity = match &url.identity {
            Some((cert, key)) => Some([read(cert)?, b"\n".to_vec(), read(key)?].concat()),
            None => None,
        };
        let builder =
            http_client::builder_with_identity(url.ca.as_deref(), true, identity.as_deref())?;
        let credentials = url.auth.as_ref().map(|source| {
            let secret = source.read_token()?;
            let pair = secret.expose().trim().split_once(':');
            let (user, password) = pair.ok_or_else(|| usage("auth= must supply USER:PASSWORD"))?;
            Ok::<_, String>((user.to_owned(), Secret::new(password.to_owned())))
        });
        Ok(Self {
            client: builder.build().map_err(|error| usage(TransportFailure::of(error).1))?,
            endpoints: url.endpoints.clone(),
            preferred: AtomicUsize::new(0),
            credentials: credentials.transpose().map_err(usage)?,
            token: Mutex::default(),
        })
    }

    fn request(&self, member: usize, path: &str, body: &Value) -> RequestBuilder {
        let request = self.client.post(format!("{}v3/{path}", self.endpoints[member]));
        // Without this, a member that is cut off from the others makes a request wait.
        request.header("grpc-metadata-hasleader", "true").body(body.to_string())
    }

    fn authorized(&self, request: RequestBuilder) -> RequestBuilder {
        match self.token.lock().clone() {
            Some(token) => request.header(AUTHORIZATION, token),
            None => request,
        }
    }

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
        let (status, body) = (response.status(), response.bytes().await.map_err(unreachable)?);
        let value: Value = serde_json::from_slice(&body).unwrap_or_default();
        if status.is_success() && value.is_object() && value.get("error").is_none() {
            return Ok(value);
        }
        let message = value["message"].as_str().or(value["error"]["message"].as_str());
        let text = http_client::said(message.unwrap_or(&String::from_utf8_lossy(&body)));
        let is_refusal = status.is_client_error() && status != StatusCode::REQUEST_TIMEOUT;
        Err(if is_refusal { EtcdError::Refused(text) } else { EtcdError::Unreachable(text) })
    }

    /// Sends a request to one member. Signs in first if there is no token or it has expired.
    async fn call_member(
        &self,
        (member, timeout): (usize, Duration),
        path: &str,
        body: &Value,
    ) -> Result<Value, EtcdError> {
        let send =
            || Self::send(self.authorized(self.request(member, path, body)).timeout(timeout));
        let Some((user, password)) = &self.credentials else { return send().await };
        if self.token.lock().is_some() {
            match send().await {
                Err(EtcdError::Refused(_)) => {}
                other => return other,
            }
        }
        let login = json!({ "name": user, "password": password.expose() });
        let request = self.request(member, "auth/authenticate", &login);
        let reply = Self::send(request.timeout(AUTHENTICATE_TIMEOUT)).await?;
        let token = http_client::secret_header(reply["token"].as_str().unwrap_or_default());
        *self.token.lock() = Some(token.map_err(|error| EtcdError::Refused(error.into()))?);
        send().await
    }

    /// Sends a request to each member in turn, until one responds.
    async fn call(&self, path: &str, body: Value) -> Result<Value, EtcdError> {
        let (first, count) = (self.preferred.load(Ordering::Relaxed), self.endpoints.len());
        let mut cause = String::new();
        for attempt in 0..TIMEOUTS.len() * count {
            let member = (first + attempt) % count;
            match self.call_member((member, TIMEOUTS[attempt / count]), path, &body).await {
                Err(EtcdError::Unreachable(text)) => {
                    cause = format!("{}: {text}", self.endpoints[member].authority());
                    self.preferred.store((member + 1) % count, Ordering::Relaxed);
                }
                result => return result,
            }
        }
        Err(EtcdError::Unreachable(cause))
    }

    /// Returns the current revision, and the keys below `folder` relative to it. Linearizable.
    pub async fn list(&self, folder: &str) -> Result<(i64, Vec<Entry>), EtcdError> {
        let reply = self.call("kv/range", range(folder)).await?;
        let entry = |pair: &Value| Entry {
            key: String::from_utf8_lossy(&decode(&pair["key"])).replacen(folder, "", 1),
            value: decode(&pair["value"]),
            revision: integer(&pair["mod_revision"]),
            lease: integer(&pair["lease"]),
        };
        let entries = reply["kvs"].as_array().into_iter().flatten().map(entry).collect();
        Ok((integer(&reply["header"]["revision"]), entries))
    }

    /// Applies `changes` if each key in `expected` has that revision, which is 0 for a missing key.
    /// Returns the new revision, or `None` if a key differs.
    pub async fn transact(
        &self,
        expected: &[(String, i64)],
        changes: &[Change],
    ) -> Result<Option<i64>, EtcdError> {
        let compare = |(key, revision): &(String, i64)| json!({ "key": encode(key), "target": "MOD", "mod_revision": revision.to_string() });
        let request = |change: &Change| match change {
            Change::Put(key, value, lease) => json!({ "request_put": {
                "key": encode(key), "value": encode(value.to_string()), "lease": lease.to_string(),
            }}),
            Change::Delete(key) => json!({ "request_delete_range": { "key": encode(key) } }),
        };
        let body = json!({
            "compare": expected.iter().map(compare).collect::<Vec<_>>(),
            "success": changes.iter().map(request).collect::<Vec<_>>(),
        });
        let reply = self.call("kv/txn", body).await?;
        Ok((reply["succeeded"] == true).then(|| integer(&reply["header"]["revision"])))
    }

    pub async fn grant(&self, time: Duration) -> Result<i64, EtcdError> {
        Ok(integer(&self.call("lease/grant", json!({ "TTL": time.as_secs() })).await?["ID"]))
    }

    /// Renews a lease. Returns `false` if it has expired.
    pub async fn keep_alive(&self, lease: i64) -> Result<bool, EtcdError> {
        let reply = self.call("lease/keepalive", json!({ "ID": lease.to_string() })).await?;
        Ok(integer(&reply["result"]["TTL"]) > 0)
    }

    /// Ends a lease, which deletes its keys.
    pub async fn revoke(&self, lease: i64) -> Result<(), EtcdError> {
        match self.call("lease/revoke", json!({ "ID": lease.to_string() })).await {
            Err(EtcdError::Refused(text)) if text.contains("lease not found") => Ok(()),
            result => result.map(drop),
        }
    }

    /// Waits until a key below `folder` changes after `revision`. Also returns if the watch ends.
    pub async fn watch(&self, folder: &str, revision: i64) -> Result<(), reqwest::Error> {
        let mut create = range(folder);
        create["start_revision"] = (revision + 1).to_string().into();
        let member = self.preferred.load(Ordering::Relaxed);
        let request = self.request(member, "watch", &json!({ "create_request": create }));
        let mut response = self.authorized(request).send().await?;
        // Each message is a line, and the first only confirms the watch.
        let mut is_confirmed = false;
        while let Some(chunk) = response.chunk().await? {
            for line in chunk.split_inclusive(|byte| *byte == b'\n') {
                if is_confirmed {
                    return Ok(());
                }
                is_confirmed = line.ends_with(b"\n");
            }
        }
        Ok(())
    }
}
