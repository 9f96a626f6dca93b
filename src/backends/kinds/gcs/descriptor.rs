//! The registry entry of the GCS kind.

use super::{AUTH_HELP, GoogleSettings};
use crate::registry::kind::BackendKind;
use crate::registry::setting::Setting;

pub(crate) static KIND: BackendKind =
    BackendKind::new("gcs", &[("gcs", "Google Cloud")], "gcs://BUCKET/PREFIX", |url| {
        Ok(Box::new(GoogleSettings::of(url)?))
    })
    .with_title("Google Cloud", "A bucket in Google Cloud Storage.")
    .with_address("Bucket and prefix", "bucket/cairn")
    .without_host()
    .with_settings(SETTINGS)
    .with_auth_help(AUTH_HELP);

const SETTINGS: &[Setting] = &[
    Setting::ENDPOINT,
    Setting::AUTH,
    Setting::new("anonymous", "Anonymous access", "0")
        .with_help("Set to 1 for a store that needs no credentials.")
        .expert()
        .protocol(),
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
