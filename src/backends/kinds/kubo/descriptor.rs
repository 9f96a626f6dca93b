//! The registry entry of the Kubo kind.

use std::sync::Arc;

use url::Url;

use super::backend::KuboBackend;
use super::scheme::KUBO;
use crate::backend::Backend;
use crate::error::BackendError;
use crate::http::address::{AUTH_HELP, Address};
use crate::registry::config::{BackendConfig, OpenContext};
use crate::registry::kind::BackendKind;
use crate::registry::setting::Setting;

pub(crate) static KIND: BackendKind = BackendKind::new(
    "kubo",
    &[("ipfs", "HTTP"), ("ipfs+https", "HTTPS")],
    "ipfs://HOST:5001",
    parse,
)
.with_title("Kubo", "An IPFS node, through its RPC API.")
.with_address("Host, port and folder", "127.0.0.1:5001/cairn")
.with_settings(SETTINGS)
.with_auth_help(AUTH_HELP)
.on_ipfs()
.with_read_only_probe();

const SETTINGS: &[Setting] = &[
    Setting::PUBLIC,
    Setting::AUTH,
    Setting::CA,
    Setting::DURABLE.expert(),
    Setting::ENCRYPT,
    Setting::COMPRESS,
];

/// The parsed URL of a Kubo backend.
pub(crate) struct KuboConfig {
    pub address: Address,
}

fn parse(url: &Url) -> Result<Box<dyn BackendConfig>, String> {
    Ok(Box::new(KuboConfig { address: Address::of(&KUBO, url)? }))
}

impl BackendConfig for KuboConfig {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        Some(self.address.set(key, value)?.map_err(String::from))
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

    fn delays_small_uploads(&self) -> bool {
        true
    }

    fn exposure(&self) -> Option<&'static str> {
        Some("by default Kubo announces and serves every block to the IPFS network")
    }

    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError> {
        let OpenContext { options, create, cache_dir, .. } = context;
        Ok(Arc::new(KuboBackend::open(&self.address, options, create, cache_dir)?))
    }
}
