//! The registry entry of the GCS kind.

use std::sync::Arc;

use url::Url;

use super::{AUTH_HELP, GoogleSettings};
use crate::backends::backend::Backend;
use crate::backends::error::BackendError;
use crate::backends::kinds::object::open::open_store;
use crate::backends::registry::config::{BackendConfig, OpenContext};
use crate::backends::registry::kind::BackendKind;
use crate::backends::registry::setting::Setting;

pub(crate) static KIND: BackendKind =
    BackendKind::new("gcs", &[("gcs", "Google Cloud")], "gcs://BUCKET/PREFIX", parse)
        .with_title("Google Cloud", "A bucket in Google Cloud Storage.")
        .with_address("Bucket and prefix", "bucket/cairn")
        .with_settings(SETTINGS)
        .with_auth_help(AUTH_HELP);

const SETTINGS: &[Setting] = &[
    Setting::ENDPOINT,
    Setting::AUTH,
    Setting::new("anonymous", "Anonymous access", "0")
        .with_help("Set to 1 for a store that needs no credentials.")
        .expert()
        .connection(),
    Setting::new("storage_class", "Storage class", "NEARLINE")
        .with_help("Applies to blocks.")
        .expert(),
    Setting::CA.expert(),
    Setting::CONDITIONAL,
    Setting::PACKS,
    Setting::PACK_SIZE,
    Setting::AS_IS,
    Setting::ENCRYPT,
    Setting::COMPRESS,
];

fn parse(url: &Url) -> Result<Box<dyn BackendConfig>, String> {
    Ok(Box::new(GoogleSettings::of(url)?))
}

impl BackendConfig for GoogleSettings {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        Self::set(self, key, value)
    }

    fn check(&self) -> Result<(), String> {
        Self::check(self)
    }

    fn default_id(&self) -> String {
        self.bucket().to_owned()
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
