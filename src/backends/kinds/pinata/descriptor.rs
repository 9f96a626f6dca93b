//! The registry entry of the Pinata kind.

use super::settings::{AUTH_HELP, PinataSettings};
use crate::registry::kind::BackendKind;
use crate::registry::setting::Setting;

pub(crate) static KIND: BackendKind =
    BackendKind::new("pinata", &[("pinata", "Pinata")], "pinata://FOLDER", |url| {
        Ok(Box::new(PinataSettings::of(url)?))
    })
    .with_title("Pinata", "A Pinata account. Everything stored there is public.")
    .with_address("Folder", "photos")
    .without_host()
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
        .expert()
        .server(),
    Setting::new("uploads", "Upload API", "https://uploads.pinata.cloud/v3")
        .with_help("Overrides the default address.")
        .expert()
        .server(),
    Setting::CA.expert(),
    Setting::PUBLIC,
    Setting::ENCRYPT,
    Setting::COMPRESS,
];
