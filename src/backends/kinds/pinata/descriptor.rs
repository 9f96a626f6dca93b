//! The registry entry of the Pinata kind.

use std::sync::Arc;

use url::Url;

use super::account;
use super::settings::{AUTH_HELP, PinataSettings};
use crate::backends::backend::Backend;
use crate::backends::error::BackendError;
use crate::backends::registry::config::{BackendConfig, OpenContext};
use crate::backends::registry::kind::BackendKind;
use crate::backends::registry::setting::Setting;

pub(crate) static KIND: BackendKind =
    BackendKind::new("pinata", &[("pinata", "Pinata")], "pinata://FOLDER", parse)
        .with_title("Pinata", "A Pinata account. Everything stored there is public.")
        .with_address("Folder", "photos")
        .with_settings(SETTINGS)
        .with_auth_help(AUTH_HELP)
        .on_ipfs()
        .with_read_only_probe();

const SETTINGS: &[Setting] = &[
    Setting::AUTH,
    Setting::new("gateway", "Gateway", "https://NAME.mypinata.cloud")
        .with_help("Required. Blocks are read back through the account's gateway.")
        .connection(),
    Setting::new("gateway_auth", "Gateway key source", "file:/etc/cairn/gateway")
        .with_help("Where the key of a restricted gateway is read from.")
        .expert()
        .credential(),
    Setting::new("api", "Files API", "https://api.pinata.cloud/v3")
        .with_help("Overrides the default address.")
        .expert(),
    Setting::new("uploads", "Upload API", "https://uploads.pinata.cloud/v3")
        .with_help("Overrides the default address.")
        .expert(),
    Setting::CA.expert(),
    Setting::PUBLIC,
    Setting::ENCRYPT,
    Setting::COMPRESS,
];

fn parse(url: &Url) -> Result<Box<dyn BackendConfig>, String> {
    Ok(Box::new(PinataSettings::of(url)?))
}

impl BackendConfig for PinataSettings {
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

    fn delays_small_uploads(&self) -> bool {
        true
    }

    fn exposure(&self) -> Option<&'static str> {
        Some("a pinning service announces and serves every block to the IPFS network")
    }

    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError> {
        Ok(Arc::new(account::open(&self, context.options, context.cache_dir)?))
    }
}
