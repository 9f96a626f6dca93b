//! The registry entry of the pinning service kind.

use std::sync::Arc;

use url::Url;

use super::backend::PinningBackend;
use super::settings::PinningSettings;
use crate::backends::backend::Backend;
use crate::backends::error::BackendError;
use crate::backends::http::address::AUTH_HELP;
use crate::backends::registry::config::{BackendConfig, OpenContext};
use crate::backends::registry::kind::BackendKind;
use crate::backends::registry::setting::Setting;

pub(crate) static KIND: BackendKind = BackendKind::new(
    "pinning",
    &[("pinning+https", "HTTPS"), ("pinning+http", "HTTP")],
    "pinning+https://HOST",
    parse,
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

fn parse(url: &Url) -> Result<Box<dyn BackendConfig>, String> {
    Ok(Box::new(PinningSettings::of(url)?))
}

impl BackendConfig for PinningSettings {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        Self::set(self, key, value)
    }

    fn check(&self) -> Result<(), String> {
        Self::check(self)
    }

    fn default_id(&self) -> String {
        self.slug().to_owned()
    }

    fn is_same_storage(&self, other: &dyn BackendConfig) -> bool {
        other.downcast_ref::<Self>().is_some_and(|other| self.is_same_place(other))
    }

    fn remote_host(&self) -> Option<String> {
        (!self.is_loopback()).then(|| self.host().to_owned())
    }

    fn exposure(&self) -> Option<&'static str> {
        Some("a pinning service announces and serves every block to the IPFS network")
    }

    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError> {
        Ok(Arc::new(PinningBackend::open(&self, context.options, context.create)?))
    }
}
