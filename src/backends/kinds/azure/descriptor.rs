//! The registry entry of the Azure kind.

use std::sync::Arc;

use url::Url;

use super::{AUTH_HELP, AzureSettings};
use crate::backends::backend::Backend;
use crate::backends::error::BackendError;
use crate::backends::kinds::object::open::open_store;
use crate::backends::registry::config::{BackendConfig, OpenContext};
use crate::backends::registry::kind::BackendKind;
use crate::backends::registry::setting::Setting;

pub(crate) static KIND: BackendKind = BackendKind::new(
    "azblob",
    &[("azblob", "Azure")],
    "azblob://CONTAINER/PREFIX?account=NAME",
    parse,
)
.with_title("Azure", "A container in Azure Blob Storage.")
.with_address("Container and prefix", "container/cairn")
.with_settings(SETTINGS)
.with_auth_help(AUTH_HELP);

const SETTINGS: &[Setting] = &[
    Setting::new("account", "Storage account", "myaccount").with_help("Required."),
    Setting::ENDPOINT,
    Setting::AUTH,
    Setting::CA.expert(),
    Setting::CONDITIONAL,
    Setting::VERSIONED,
    Setting::PACKS,
    Setting::PACK_SIZE,
    Setting::AS_IS,
    Setting::ENCRYPT,
    Setting::COMPRESS,
];

fn parse(url: &Url) -> Result<Box<dyn BackendConfig>, String> {
    Ok(Box::new(AzureSettings::of(url)?))
}

impl BackendConfig for AzureSettings {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        Self::set(self, key, value)
    }

    fn check(&self) -> Result<(), String> {
        Self::check(self)
    }

    fn default_id(&self) -> String {
        self.container().to_owned()
    }

    fn is_same_storage(&self, other: &dyn BackendConfig) -> bool {
        other.downcast_ref::<Self>().is_some_and(|other| self.identity() == other.identity())
    }

    fn remote_host(&self) -> Option<String> {
        (!self.common.is_loopback()).then(|| self.host())
    }

    fn delays_small_uploads(&self) -> bool {
        self.common.packs
    }

    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError> {
        let (key, packs, pack_size) = (self.key()?, self.common.packs, self.common.pack_size);
        open_store(move || self.store(key.as_ref()), packs, pack_size, context)
    }
}
