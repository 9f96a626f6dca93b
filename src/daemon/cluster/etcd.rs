//! A client for the JSON gateway of etcd's v3 API: keys, transactions, leases and watches.
//!
//! The gateway exposes each gRPC method as a POST request, so no gRPC library is needed. Keys and
//! values travel in base64, and 64-bit integers as strings. [`Members`] chooses the server that
//! receives each request.
//!
//! A *revision* is etcd's counter of changes. A *lease* is a timer that deletes the keys attached
//! to it unless it is renewed. A *folder* is a key prefix that ends in a slash.

use std::time::Duration;

use cairnfs_base::types::error::Result;
use cid::multibase::Base;
use serde_json::{Value, json};
use url::Url;

use super::etcd_members::{EtcdError, Members, Reply};
use super::url::ClusterUrl;

/// The lease ID of a key that never expires.
pub(super) const NO_LEASE: i64 = 0;

/// A key with its value.
pub(super) struct Entry {
    pub key: String,
    pub value: Vec<u8>,
    /// The revision of its last change.
    pub revision: i64,
    /// The lease that the key expires with, or [`NO_LEASE`].
    pub lease: i64,
}

/// The keys below a folder, at one revision.
pub(super) struct Snapshot {
    pub revision: i64,
    pub entries: Vec<Entry>,
}

/// The addresses that the members of etcd advertise.
pub(super) struct Ports {
    pub clients: Vec<Url>,
    pub peers: Vec<Url>,
}

/// A condition of a transaction: the last change of `key` has this revision.
pub(super) struct Precondition {
    pub key: String,
    /// The expected revision, which is 0 for a missing key.
    pub revision: i64,
}

impl Precondition {
    /// Returns the condition that `key` does not exist.
    pub fn absent(key: String) -> Self {
        Self { key, revision: 0 }
    }

    fn to_json(&self) -> Value {
        let revision = self.revision.to_string();
        json!({ "key": encode_base64(&self.key), "target": "MOD", "mod_revision": revision })
    }
}

/// A change in a transaction.
pub(super) enum Change {
    Put {
        key: String,
        value: Value,
        /// The lease that the key expires with, or [`NO_LEASE`].
        lease: i64,
    },
    Delete(String),
}

impl Change {
    fn key(&self) -> &str {
        let (Self::Put { key, .. } | Self::Delete(key)) = self;
        key
    }

    fn to_json(&self) -> Value {
        match self {
            Self::Put { key, value, lease } => json!({
                "request_put": {
                    "key": encode_base64(key),
                    "value": encode_base64(value.to_string()),
                    "lease": lease.to_string(),
                }
            }),
            Self::Delete(key) => json!({ "request_delete_range": { "key": encode_base64(key) } }),
        }
    }

    /// Returns whether a key-value `pair` from etcd is the result of this change. `pair` is null
    /// for a missing key.
    fn is_reflected_in(&self, pair: &Value) -> bool {
        match self {
            Self::Put { value, lease, .. } => {
                decode_base64(&pair["value"]) == value.to_string().as_bytes()
                    && decode_integer(&pair["lease"]) == *lease
            }
            Self::Delete(_) => pair.is_null(),
        }
    }
}

/// A client of one etcd cluster.
pub(super) struct Etcd {
    members: Members,
}

fn encode_base64(text: impl AsRef<[u8]>) -> String {
    Base::Base64Pad.encode(text)
}

fn decode_base64(value: &Value) -> Vec<u8> {
    value.as_str().and_then(|text| Base::Base64Pad.decode(text).ok()).unwrap_or_default()
}

/// Decodes an integer. The gateway sends 64-bit integers as strings, and omits zeros.
fn decode_integer(value: &Value) -> i64 {
    value.as_str().and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Returns the elements of a JSON array, or none if the field is absent.
fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Returns the range of the keys below `folder`, which ends in a slash.
fn key_range(folder: &str) -> Value {
    // The end is exclusive. `0` is the character after `/`, so the range has exactly the keys
    // that start with `folder`.
    let end = format!("{}0", folder.trim_end_matches('/'));
    json!({ "key": encode_base64(folder), "range_end": encode_base64(end) })
}

impl Etcd {
    /// # Errors
    /// Fails if a certificate or the credentials cannot be read.
    pub fn new(url: &ClusterUrl) -> Result<Self> {
        Ok(Self { members: Members::new(url)? })
    }

    async fn call(&self, path: &str, body: Value) -> Result<Value, EtcdError> {
        Ok(self.members.call(path, &body).await?.value)
    }

    /// Learns the addresses of the members that the cluster's URL does not name.
    pub async fn discover_members(&self) -> Result<(), EtcdError> {
        self.members.set_advertised(self.ports().await?.clients.into_iter());
        Ok(())
    }

    /// Returns the URLs on which the members of etcd serve their clients and each other.
    pub async fn ports(&self) -> Result<Ports, EtcdError> {
        let reply = self.call("cluster/member/list", json!({})).await?;
        let urls = |key: &str| {
            let urls = items(&reply["members"]).flat_map(|member| items(&member[key]));
            urls.filter_map(|url| url.as_str()?.parse().ok()).collect()
        };
        Ok(Ports { clients: urls("clientURLs"), peers: urls("peerURLs") })
    }

    /// Returns whether etcd has the alarm NOSPACE, under which it refuses new keys and leases.
    pub async fn is_out_of_space(&self) -> Result<bool, EtcdError> {
        let reply = self.call("maintenance/status", json!({})).await?;
        Ok(items(&reply["errors"]).filter_map(Value::as_str).any(|text| text.contains("NOSPACE")))
    }

    /// Returns the body of a request that only counts the keys below `folder`.
    pub fn count_request(folder: &str) -> Value {
        let mut request = key_range(folder);
        request["count_only"] = true.into();
        request
    }

    /// Returns the current revision, and the keys below `folder` without that prefix. The read is
    /// linearizable.
    pub async fn list(&self, folder: &str) -> Result<Snapshot, EtcdError> {
        let reply = self.call("kv/range", key_range(folder)).await?;
        let entry = |pair: &Value| Entry {
            key: String::from_utf8_lossy(&decode_base64(&pair["key"])).replacen(folder, "", 1),
            value: decode_base64(&pair["value"]),
            revision: decode_integer(&pair["mod_revision"]),
            lease: decode_integer(&pair["lease"]),
        };
        let entries = items(&reply["kvs"]).map(entry).collect();
        Ok(Snapshot { revision: decode_integer(&reply["header"]["revision"]), entries })
    }

    /// Applies `changes` if all `preconditions` hold. Returns the new revision, or `None` if one
    /// fails.
    pub async fn transact(
        &self,
        preconditions: &[Precondition],
        changes: &[Change],
    ) -> Result<Option<i64>, EtcdError> {
        // If a precondition fails, etcd runs the `failure` list, which reads the affected keys.
        let read_request = |change: &Change| json!({ "key": encode_base64(change.key()) });
        let read_back = |change| json!({ "request_range": read_request(change) });
        let body = json!({
            "compare": preconditions.iter().map(Precondition::to_json).collect::<Vec<_>>(),
            "success": changes.iter().map(Change::to_json).collect::<Vec<_>>(),
            "failure": changes.iter().map(read_back).collect::<Vec<_>>(),
        });

        let probe = changes.first().map(read_request).unwrap_or_default();
        let Reply { value, is_repeated } = self.members.transact(&body, &probe).await?;
        // An attempt whose response was lost may have applied the changes, which makes the
        // preconditions of the repeated one fail. The keys that were read back reveal that.
        let is_applied = |(index, change): (usize, &Change)| {
            change.is_reflected_in(&value["responses"][index]["response_range"]["kvs"][0])
        };
        let is_committed = value["succeeded"] == true
            || (is_repeated && changes.iter().enumerate().all(is_applied));
        Ok(is_committed.then(|| decode_integer(&value["header"]["revision"])))
    }

    /// Creates a lease that lasts for `time`, and returns its id.
    pub async fn grant(&self, time: Duration) -> Result<i64, EtcdError> {
        let reply = self.call("lease/grant", json!({ "TTL": time.as_secs() })).await?;
        Ok(decode_integer(&reply["ID"]))
    }

    /// Renews a lease. Returns `false` if it has expired.
    pub async fn keep_alive(&self, lease: i64) -> Result<bool, EtcdError> {
        let reply = self.call("lease/keepalive", json!({ "ID": lease.to_string() })).await?;
        Ok(decode_integer(&reply["result"]["TTL"]) > 0)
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
        let mut create = key_range(folder);
        create["start_revision"] = (revision + 1).to_string().into();
        let mut response =
            self.members.stream("watch", &json!({ "create_request": create })).await?;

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
