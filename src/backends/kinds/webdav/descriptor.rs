//! The registry entry of the `WebDAV` kind.

use super::WebdavSettings;
use crate::http::address::AUTH_HELP;
use crate::registry::kind::BackendKind;
use crate::registry::setting::Setting;

pub(crate) static KIND: BackendKind = BackendKind::new(
    "webdav",
    &[("webdavs", "HTTPS"), ("webdav", "HTTP")],
    "webdavs://HOST/folder",
    |url| Ok(Box::new(WebdavSettings::of(url)?)),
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
