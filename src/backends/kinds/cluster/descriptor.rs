//! The registry entry of the IPFS Cluster kind.

use super::settings::ClusterSettings;
use crate::http::address::AUTH_HELP;
use crate::registry::kind::BackendKind;
use crate::registry::setting::Setting;

pub(crate) static KIND: BackendKind = BackendKind::new(
    "cluster",
    &[("ipfs-cluster", "HTTP"), ("ipfs-cluster+https", "HTTPS")],
    "ipfs-cluster://HOST:9094",
    |url| Ok(Box::new(ClusterSettings::of(url)?)),
)
.with_title("IPFS Cluster", "A cluster of IPFS nodes, through the REST API of one peer.")
.with_address("Host, port and folder", "127.0.0.1:9094/cairn")
.with_settings(SETTINGS)
.with_auth_help(AUTH_HELP)
.on_ipfs()
.with_read_only_probe();

const SETTINGS: &[Setting] = &[
    Setting::AUTH,
    Setting::CA.expert(),
    Setting::DURABLE.expert(),
    Setting::new("kubo", "Kubo nodes to read from", "ipfs://127.0.0.1:5001")
        .with_help("Comma-separated. Defaults to the peer's IPFS proxy.")
        .connection(),
    Setting::KUBO_AUTH,
    Setting::new("fetch", "Fetch over the network", "1")
        .with_help("Set to 1 to fetch missing blocks over the cluster's network.")
        .expert(),
    Setting::new("replication_min", "Minimum peers", "2")
        .with_help("Peers that must pin a block before it counts."),
    Setting::new("replication_max", "Maximum peers", "3").with_help("Set to -1 for every peer."),
    Setting::new("allocations", "Preferred peers", "12D3KooWExample")
        .with_help("Comma-separated peer IDs.")
        .expert(),
    Setting::new("peer", "Single peer", "12D3KooWExample")
        .with_help("The ID of the only peer that receives blocks.")
        .expert(),
    Setting::new("metadata", "Pin metadata", "team:photos")
        .with_help("Comma-separated KEY:VALUE pairs.")
        .expert(),
    Setting::new("expire_in", "Pin lifetime", "30d")
        .with_help("Pins that expire do not count as copies.")
        .expert(),
    Setting::PUBLIC,
    Setting::ENCRYPT,
    Setting::COMPRESS,
];
