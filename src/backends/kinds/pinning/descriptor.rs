//! The registry entry of the pinning service kind.

use super::settings::PinningSettings;
use crate::http::address::AUTH_HELP;
use crate::registry::kind::BackendKind;
use crate::registry::setting::Setting;

pub(crate) static KIND: BackendKind = BackendKind::new(
    "pinning",
    &[("pinning+https", "HTTPS"), ("pinning+http", "HTTP")],
    "pinning+https://HOST",
    |url| Ok(Box::new(PinningSettings::of(url)?)),
)
.with_title("Pinning service", "A service that implements the IPFS Pinning Service API.")
.with_address("Host and path", "api.example.org/psa")
.with_settings(SETTINGS)
.with_auth_help(AUTH_HELP)
.on_ipfs()
.with_read_only_probe();

const SETTINGS: &[Setting] = &[
    Setting::AUTH,
    Setting::CA.expert(),
    Setting::new("folder", "Folder", "photos")
        .with_help("Separates volumes that share an account.")
        .expert(),
    Setting::new("gateway", "Gateway", "https://gw.example.org")
        .with_help("Required. Blocks are read back through it.")
        .connection(),
    Setting::new("kubo", "Staging Kubo node", "ipfs://127.0.0.1:5001")
        .with_help("Holds blocks until the service has fetched them.")
        .connection(),
    Setting::KUBO_AUTH,
    Setting::new("keep", "Keep staged blocks", "1")
        .with_help("Set to 1 to keep blocks on the staging node after they are pinned.")
        .expert(),
    Setting::PUBLIC,
    Setting::ENCRYPT,
    Setting::COMPRESS,
];
