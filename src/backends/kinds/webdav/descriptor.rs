//! The registry entry of the `WebDAV` kind.

use std::sync::Arc;

use url::Url;

use super::WebdavSettings;
use crate::backends::backend::Backend;
use crate::backends::error::BackendError;
use crate::backends::http::address::AUTH_HELP;
use crate::backends::kinds::object::open::open_store;
use crate::backends::registry::config::{BackendConfig, OpenContext};
use crate::backends::registry::kind::BackendKind;
use crate::backends::registry::setting::Setting;

pub(crate) static KIND: BackendKind = BackendKind::new(
    "webdav",
    &[("webdavs", "HTTPS"), ("webdav", "HTTP")],
    "webdavs://HOST/folder",
    parse,
)
.with_title("WebDAV", "A directory on a WebDAV server.")
.with_address("Host and directory", "cloud.example.org/dav/cairn")
.with_settings(SETTINGS)
.with_auth_help(AUTH_HELP);

const SETTINGS: &[Setting] = &[
    Setting::AUTH,
    Setting::CA,
    Setting::DURABLE,
    Setting::PACKS,
    Setting::PACK_SIZE,
    Setting::AS_IS,
    Setting::ENCRYPT,
    Setting::COMPRESS,
];

fn parse(url: &Url) -> Result<Box<dyn BackendConfig>, String> {
    Ok(Box::new(WebdavSettings::of(url)?))
}

impl BackendConfig for WebdavSettings {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        Self::set(self, key, value)
    }

    fn check(&self) -> Result<(), String> {
        Self::check(self)
    }

    fn default_id(&self) -> String {
        self.slug().to_lowercase()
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
        if !context.options.as_is {
            self.check_durability(context.create)?;
        }
        let (packs, pack_size) = (self.common.packs, self.common.pack_size);
        let (secret, is_read_only) = (self.secret()?, context.options.read_only);
        let make_store = move || self.store(secret.as_ref(), is_read_only);
        open_store(make_store, packs, pack_size, context)
    }
}
