//! The registry entry of the kind that addresses a Cairn storage node.

use std::sync::Arc;

use url::Url;

use super::address::{AUTH_HELP, Address};
use super::members::Route;
use super::{PeerBackend, members};
use crate::backend::Backend;
use crate::error::BackendError;
use crate::registry::config::{BackendConfig, OpenContext};
use crate::registry::kind::BackendKind;
use crate::registry::setting::Setting;

pub(crate) static KIND: BackendKind = BackendKind::new(
    "cairn",
    &[
        ("cairn+https", "TLS"),
        ("cairn", "Unencrypted, for this machine or a tunnel"),
        (members::SCHEME, "A node of this cluster, by name"),
    ],
    "cairn://HOST:7180",
    parse,
)
.with_title("Cairn node", "Another machine that runs cairn serve.")
.with_address("Host and port", "nas.lan:7180")
.with_settings(SETTINGS)
.with_auth_help(AUTH_HELP);

const SETTINGS: &[Setting] = &[Setting::AUTH, Setting::CA];

fn parse(url: &Url) -> Result<Box<dyn BackendConfig>, String> {
    Ok(Box::new(Address::of(url)?))
}

impl BackendConfig for Address {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        Some(Self::set(self, key, value)?.map_err(String::from))
    }

    fn default_id(&self) -> String {
        self.slug()
    }

    fn is_same_storage(&self, other: &dyn BackendConfig) -> bool {
        other.downcast_ref::<Self>().is_some_and(|other| self.is_same_location(other))
    }

    fn remote_host(&self) -> Option<String> {
        (!self.is_loopback()).then(|| self.host())
    }

    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError> {
        let endpoint = if self.is_member {
            match members::route(&self.host())? {
                Route::Direct(store) => return Ok(store),
                Route::Served(endpoint) => Some(endpoint),
            }
        } else {
            None
        };
        Ok(Arc::new(PeerBackend::open(&self, endpoint, context.options)?))
    }
}
