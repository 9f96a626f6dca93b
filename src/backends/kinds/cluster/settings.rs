//! Parses IPFS Cluster URLs: `ipfs-cluster://HOST:9094/FOLDER?...`.
//!
//! The address names the REST API of one cluster peer. The query parameters select the Kubo nodes
//! that blocks are read from, and the options that are sent with every pin: the replication
//! factor, the peers to allocate, metadata and an expiry time.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::runtime::SecretSource;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::duration::parse_duration;
use url::Url;

use super::backend::ClusterBackend;
use super::error::HINTS;
use crate::backend::Backend;
use crate::error::BackendError;
use crate::http::address::{AUTH_HELP, Address, Scheme};
use crate::http::client;
use crate::kinds::kubo::KUBO;
use crate::registry::config::{BackendConfig, OpenContext};
use crate::settings::flag;

/// URL scheme and defaults of the cluster's REST API.
static CLUSTER: Scheme = Scheme {
    plain: "ipfs-cluster",
    tls: "ipfs-cluster+https",
    port: 9094,
    root: "/",
    usage: "write ipfs-cluster://HOST:9094, the address of a cluster peer's REST API",
    id: "cluster",
    hints: &HINTS,
    key_header: None,
};

/// Default port of a peer's IPFS proxy, which forwards `block/get`, `block/stat`, `block/rm`,
/// `config`, `id` and `version` to the peer's Kubo node.
const PROXY_PORT: u16 = 9095;
/// Maximum number of Kubo nodes to read from. Reads try them sequentially.
const KUBOS_MAX: usize = 16;
/// Maximum replication factor.
const COPIES_MAX: i64 = 1000;
/// The replication factor that pins a block on every peer.
const ALL_PEERS: i64 = -1;
/// The replication factor that leaves the choice to the cluster's configuration.
const CLUSTER_DEFAULT: i64 = 0;
/// The accepted lengths of a peer ID, in bytes.
const PEER_ID_LENGTHS: RangeInclusive<usize> = 8..=120;
/// Maximum length of a key in `metadata=`, in bytes.
const METADATA_KEY_MAX: usize = 64;
/// Maximum length of a value in `metadata=`, in bytes.
const METADATA_VALUE_MAX: usize = 256;

/// The number of peers that pin a block. 0 means the cluster's default, and -1 means every peer.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReplicationFactor {
    pub min: i64,
    pub max: i64,
}

/// Connection settings and pin options of an IPFS Cluster backend.
#[derive(Debug, Clone)]
pub struct ClusterSettings {
    pub(super) address: Address,
    /// The Kubo nodes to read from (`kubo=`).
    kubos: Vec<Address>,
    kubo_auth: Option<SecretSource>,
    replication_min: Option<i64>,
    replication_max: Option<i64>,
    /// The IDs of the peers that the cluster should prefer for pins.
    allocations: Vec<String>,
    /// If set, the only peer that receives blocks and whose replicas count.
    pub(super) peer: Option<String>,
    metadata: BTreeMap<String, String>,
    expire_in: Option<Duration>,
    /// Whether blocks on peers that are not read directly may be fetched over the cluster's
    /// network.
    pub(super) fetch: bool,
}

impl ClusterSettings {
    /// Parses the scheme, host, port and path of `url`.
    ///
    /// # Errors
    /// Returns a message that describes the problem and the correct syntax.
    pub fn of(url: &Url) -> Result<Self> {
        Ok(Self {
            address: Address::of(&CLUSTER, url)?,
            kubos: Vec::new(),
            kubo_auth: None,
            replication_min: None,
            replication_max: None,
            allocations: Vec::new(),
            peer: None,
            metadata: BTreeMap::new(),
            expire_in: None,
            fetch: false,
        })
    }

    /// Returns the replication factor. If only one of its bounds is set, it is used for both.
    pub(super) fn copies(&self) -> ReplicationFactor {
        if self.peer.is_some() {
            return ReplicationFactor { min: 1, max: 1 };
        }
        let min = self.replication_min;
        let max = self.replication_max;
        ReplicationFactor {
            min: min.or(max).unwrap_or(CLUSTER_DEFAULT),
            max: max.or(min).unwrap_or(CLUSTER_DEFAULT),
        }
    }

    /// Returns whether pins expire automatically.
    pub(super) fn expires(&self) -> bool {
        self.expire_in.is_some()
    }

    /// Returns the Kubo nodes to read from, by default the peer's IPFS proxy.
    pub(super) fn kubos(&self) -> Vec<Address> {
        let mut addresses = self.kubos.clone();
        if addresses.is_empty() {
            addresses.push(self.address.on_same_host(&KUBO, PROXY_PORT));
        }
        for kubo in &mut addresses {
            kubo.auth.clone_from(&self.kubo_auth);
            kubo.ca.clone_from(&self.address.ca);
        }
        addresses
    }

    /// Returns the query parameters for every pin request, except the pin name.
    pub(super) fn pin_options(&self) -> Vec<(String, String)> {
        let mut options = Vec::new();
        let ReplicationFactor { min, max } = self.copies();
        if max != CLUSTER_DEFAULT {
            // When pinning on every peer, the cluster has no separate minimum; both must be -1.
            options.push(("replication-min".to_owned(), min.min(max).to_string()));
            options.push(("replication-max".to_owned(), max.to_string()));
        }

        let allocations: Vec<&str> =
            self.allocations.iter().chain(&self.peer).map(String::as_str).collect();
        if !allocations.is_empty() {
            options.push(("user-allocations".to_owned(), allocations.join(",")));
        }

        if let Some(lifetime) = self.expire_in {
            options.push(("expire-in".to_owned(), format!("{}s", lifetime.as_secs())));
        }

        for (key, value) in &self.metadata {
            options.push((format!("meta-{key}"), value.clone()));
        }
        options
    }
}

fn parse_kubo_addresses(value: &str) -> Result<Vec<Address>> {
    let parse_address = |text| {
        Address::of_server(&KUBO, text)?.ok_or_else(|| {
            usage(format!("kubo={value}: write ipfs://HOST:5001, or a comma-separated list"))
        })
    };
    let addresses = value.split(',').map(parse_address).collect::<Result<Vec<_>, _>>()?;
    if addresses.len() > KUBOS_MAX {
        return Err(usage(format!("kubo= accepts at most {KUBOS_MAX} nodes")));
    }
    Ok(addresses)
}

fn parse_replication_factor(key: &str, value: &str) -> Result<i64> {
    match value.parse() {
        Ok(factor @ (ALL_PEERS | 1..=COPIES_MAX)) => Ok(factor),
        _ => Err(usage(format!(
            "{key}={value}: write a number of peers, or -1 for every one of them"
        ))),
    }
}

fn parse_peer_ids(value: &str) -> Result<Vec<String>> {
    let is_id = |id: &str| {
        PEER_ID_LENGTHS.contains(&id.len()) && id.bytes().all(|b| b.is_ascii_alphanumeric())
    };
    if value.split(',').all(is_id) {
        return Ok(value.split(',').map(str::to_owned).collect());
    }
    Err(usage(format!("allocations={value}: write a comma-separated list of cluster peer ids")))
}

/// Returns whether users may set the metadata `key`. Keys that begin with `cairn` are reserved.
fn is_valid_metadata_key(key: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=METADATA_KEY_MAX).contains(&key.len())
        && key.bytes().all(is_allowed)
        && !key.starts_with("cairn")
}

fn parse_metadata(value: &str) -> Result<BTreeMap<String, String>> {
    let parse_pair = |pair: &str| {
        let (key, text) = pair.split_once(':')?;
        let is_valid = is_valid_metadata_key(key) && text.len() <= METADATA_VALUE_MAX;
        is_valid.then(|| (key.to_owned(), text.to_owned()))
    };

    value.split(',').map(parse_pair).collect::<Option<_>>().ok_or_else(|| {
        usage(format!(
            "metadata={value}: write a comma-separated list of KEY:VALUE; keys must not begin \
             with cairn"
        ))
    })
}

fn parse_expiry(value: &str) -> Result<Duration> {
    match parse_duration(value) {
        Ok(lifetime) if lifetime >= Duration::from_mins(1) => Ok(lifetime),
        _ => Err(usage(format!("expire_in={value}: write a duration of at least 1m, such as 30d"))),
    }
}

impl BackendConfig for ClusterSettings {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        let result = match key {
            "kubo" => parse_kubo_addresses(value).map(|kubos| self.kubos = kubos),
            "kubo_auth" => client::auth(value, AUTH_HELP)
                .map(|source| self.kubo_auth = Some(source))
                .map_err(|reason| usage(format!("kubo_{reason}"))),
            "replication_min" => {
                parse_replication_factor(key, value).map(|min| self.replication_min = Some(min))
            }
            "replication_max" => {
                parse_replication_factor(key, value).map(|max| self.replication_max = Some(max))
            }
            "allocations" => parse_peer_ids(value).map(|peers| self.allocations = peers),
            "peer" => match parse_peer_ids(value).as_deref() {
                Ok([peer]) => {
                    self.peer = Some(peer.clone());
                    Ok(())
                }
                _ => Err(usage(format!("peer={value}: write the id of one cluster peer"))),
            },
            "metadata" => parse_metadata(value).map(|metadata| self.metadata = metadata),
            "expire_in" => parse_expiry(value).map(|lifetime| self.expire_in = Some(lifetime)),
            "fetch" => flag(key, value).map(|enabled| self.fetch = enabled),
            _ => self.address.set(key, value)?,
        };
        Some(result.map_err(String::from))
    }

    fn check(&self) -> Result<(), String> {
        let has_allocation_settings = self.replication_min.is_some()
            || self.replication_max.is_some()
            || !self.allocations.is_empty();
        if self.peer.is_some() && has_allocation_settings {
            let text = "peer= selects the only peer that stores the blocks: remove \
                        replication_min=, replication_max= and allocations=";
            return Err(text.into());
        }

        let ReplicationFactor { min, max } = self.copies();
        if max >= 0 && !(0..=max).contains(&min) {
            return Err(format!(
                "replication_min={min} conflicts with replication_max={max}: the maximum must be \
                 at least the minimum, or -1 (all peers)"
            ));
        }
        Ok(())
    }

    fn default_id(&self) -> String {
        self.address.slug().to_owned()
    }

    fn is_same_storage(&self, other: &dyn BackendConfig) -> bool {
        other
            .downcast_ref::<Self>()
            .is_some_and(|other| self.address.is_same_location(&other.address))
    }

    fn remote_host(&self) -> Option<String> {
        (!self.address.is_loopback()).then(|| self.address.host().to_owned())
    }

    fn exposure(&self) -> Option<&'static str> {
        Some(
            "by default the Kubo nodes of a cluster announce and serve every block to the IPFS \
             network",
        )
    }

    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError> {
        Ok(Arc::new(ClusterBackend::open(&self, context.options, context.create)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(text: &str) -> Result<ClusterSettings, String> {
        let url: Url = text.parse().unwrap();
        let mut settings = ClusterSettings::of(&url)?;
        for (key, value) in url.query_pairs() {
            settings.set(&key, &value).ok_or_else(|| format!("{key} is none"))??;
        }
        settings.check().map(|()| settings)
    }

    fn pin_query(text: &str) -> String {
        let options = settings(text).unwrap().pin_options();
        options.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join("&")
    }

    #[test]
    fn url_pin_options_use_cluster_names() {
        assert_eq!(pin_query("ipfs-cluster://h"), "");
        assert_eq!(
            pin_query(
                "ipfs-cluster://h/f?replication_min=2&replication_max=3&allocations=12D3KooWabc,\
                 12D3KooWdef&metadata=owner:me,box:7&expire_in=2d"
            ),
            "replication-min=2&replication-max=3&user-allocations=12D3KooWabc,12D3KooWdef&\
             expire-in=172800s&meta-box=7&meta-owner=me"
        );

        let of_peer = "replication-min=1&replication-max=1&user-allocations=12D3KooWabc";
        assert_eq!(pin_query("ipfs-cluster://h?peer=12D3KooWabc"), of_peer);

        let all = "replication-min=-1&replication-max=-1";
        assert_eq!(pin_query("ipfs-cluster://h?replication_min=2&replication_max=-1"), all);
        assert_eq!(pin_query("ipfs-cluster://h?replication_max=-1"), all);

        let one = "replication-min=2&replication-max=2";
        assert_eq!(pin_query("ipfs-cluster://h?replication_min=2"), one);
        assert_eq!(pin_query("ipfs-cluster://h?replication_max=2"), one);
        assert!(settings("ipfs-cluster://h?expire_in=1h").unwrap().expires());
    }

    #[test]
    fn invalid_cluster_settings_give_hint() {
        for (bad, hint) in [
            ("replication_min=0", "-1"),
            ("replication_min=x", "number"),
            ("replication_min=3&replication_max=2", "conflicts with"),
            ("replication_min=-1&replication_max=2", "conflicts with"),
            ("allocations=a,,b", "peer ids"),
            ("peer=12D3KooWabc,12D3KooWdef", "one cluster peer"),
            ("peer=12D3KooWabc&replication_min=2", "remove replication_min="),
            ("metadata=x", "KEY:VALUE"),
            ("metadata=cairn-length:1", "cairn"),
            ("expire_in=1s", "1m"),
            ("fetch=yes", "1 or 0"),
            ("kubo=127.0.0.1:5001", "ipfs://"),
            ("kubo=http://h:5001", "ipfs://"),
            ("kubo=ipfs://h/folder", "ipfs://"),
            ("kubo=ipfs://user:hidden@h", "auth=file:"),
            ("kubo_auth=bearer:hidden", "kubo_auth="),
            ("auth=bearer:hidden", "auth=file:"),
            ("ca=/etc/ca.pem", "ipfs-cluster+https"),
            ("colour=red", "colour"),
        ] {
            let message = settings(&format!("ipfs-cluster://h?{bad}")).unwrap_err();
            assert!(message.contains(hint), "{bad}: {message}");
            assert!(!message.contains("hidden"), "{message}");
        }
        assert!(settings("ipfs-cluster://").unwrap_err().contains("9094"));
    }

    #[test]
    fn reads_use_proxy_unless_kubos_are_listed() {
        let shown = |text: &str| {
            let kubos = settings(text).unwrap().kubos();
            kubos.iter().map(Address::shown).collect::<Vec<_>>()
        };
        assert_eq!(shown("ipfs-cluster://Nas.lan:1/f"), ["ipfs://nas.lan:9095"]);
        assert_eq!(
            shown("ipfs-cluster://h?kubo=ipfs://a,ipfs%2Bhttps://b:7&kubo_auth=env:X"),
            ["ipfs://a:5001", "ipfs+https://b:7"]
        );

        let one = settings("ipfs-cluster://127.0.0.1/x").unwrap();
        assert!(one.is_same_storage(&settings("ipfs-cluster://localhost:9094/x?fetch=1").unwrap()));
        assert!(!one.is_same_storage(&settings("ipfs-cluster://localhost:9094/y").unwrap()));
        assert_eq!(
            (one.default_id().as_str(), one.address.shown().as_str()),
            ("x", "ipfs-cluster://127.0.0.1:9094/x")
        );
    }
}
