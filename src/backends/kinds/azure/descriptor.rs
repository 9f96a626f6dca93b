//! The registry entry of the Azure kind.

use super::{AUTH_HELP, AzureSettings};
use crate::registry::kind::BackendKind;
use crate::registry::setting::Setting;

pub(crate) static KIND: BackendKind = BackendKind::new(
    "azblob",
    &[("azblob", "Azure")],
    "azblob://CONTAINER/PREFIX?account=NAME",
    |url| Ok(Box::new(AzureSettings::of(url)?)),
)
.with_title("Azure", "A container in Azure Blob Storage.")
.with_address("Container and prefix", "container/cairn")
.without_host()
.with_settings(SETTINGS)
.with_auth_help(AUTH_HELP);

const SETTINGS: &[Setting] = &[
    Setting::new("account", "Storage account", "myaccount").with_help("Required.").server(),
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
