//! Parses Pinata URLs: `pinata://FOLDER?auth=..&gateway=..`.
//!
//! A Pinata backend uses three servers: the upload API stores files, the Files API lists and
//! deletes them, and the account's gateway serves their blocks. The two APIs have default addresses
//! and share one token. The gateway must be given, and may have a key of its own.

use std::sync::Arc;

use cairnfs_base::runtime::SecretSource;
use cairnfs_base::types::error::{Result, usage};
use url::Url;

use super::error::{API_HINTS, GATEWAY_HINTS, UPLOAD_HINTS};
use crate::backend::Backend;
use crate::error::BackendError;
use crate::http::address::{Address, Scheme, folder};
use crate::http::client;
use crate::http::error::ErrorHints;
use crate::registry::config::{BackendConfig, OpenContext};

/// Describes the secret that `auth=` supplies, for error messages.
pub(crate) const AUTH_HELP: &str = "the JWT of an API key";

/// Describes one of the three servers. `key_header` names the header that carries its secret, if
/// that is not `Authorization`.
const fn scheme(
    hints: &'static ErrorHints,
    usage: &'static str,
    key_header: Option<&'static str>,
) -> Scheme {
    Scheme {
        plain: "http",
        tls: "https",
        port: 80,
        root: "/",
        usage,
        id: "pinata",
        hints,
        key_header,
    }
}

/// URL scheme of the Files API v3, which lists, inspects, updates and deletes files.
static API: Scheme =
    scheme(&API_HINTS, "write api=https://HOST/v3, the base URL of the `files` endpoint", None);
/// URL scheme of the upload API.
static UPLOADS: Scheme = scheme(
    &UPLOAD_HINTS,
    "write uploads=https://HOST/v3, the base URL of the `files` endpoint",
    None,
);
/// URL scheme of the gateway. The URL is the part before `ipfs/`.
static GATEWAY: Scheme = scheme(
    &GATEWAY_HINTS,
    "write gateway=https://NAME.mypinata.cloud, the gateway of the account",
    Some("x-pinata-gateway-token"),
);

/// Connection settings for a Pinata account and its gateway.
#[derive(Debug, Clone)]
pub struct PinataSettings {
    pub(super) folder: String,
    api: Address,
    uploads: Address,
    gateway: Option<Address>,
    auth: Option<SecretSource>,
    gateway_auth: Option<SecretSource>,
    ca: Option<std::path::PathBuf>,
}

impl PinataSettings {
    /// Parses the folder from `url` and applies the default endpoints.
    ///
    /// # Errors
    /// Returns a message that describes the problem and the correct syntax.
    pub fn of(url: &Url) -> Result<Self> {
        client::refuse_credentials(url, AUTH_HELP)?;
        if url.port().is_some() || !url.path().trim_matches('/').is_empty() {
            return Err(usage(
                "write pinata://FOLDER, or pinata:// alone; use api= for a different API address",
            ));
        }

        let folder = folder(url.host_str().unwrap_or_default())
            .map_err(|reason| usage(format!("the folder after pinata:// {reason}")))?;
        Ok(Self {
            folder,
            api: Address::of_setting(&API, "api", "https://api.pinata.cloud/v3")?,
            uploads: Address::of_setting(&UPLOADS, "uploads", "https://uploads.pinata.cloud/v3")?,
            gateway: None,
            auth: None,
            gateway_auth: None,
            ca: None,
        })
    }

    /// Returns `address` with the source of its secret and the trusted certificates filled in.
    fn with_access(&self, address: &Address, auth: Option<&SecretSource>) -> Address {
        let mut address = address.clone();
        address.auth = auth.cloned();
        address.ca.clone_from(&self.ca);
        address
    }

    pub(super) fn api(&self) -> Address {
        self.with_access(&self.api, self.auth.as_ref())
    }

    pub(super) fn uploads(&self) -> Address {
        self.with_access(&self.uploads, self.auth.as_ref())
    }

    /// Returns the gateway that blocks are read from. `check` ensures that one is set.
    pub(super) fn gateway(&self) -> Result<Address> {
        let gateway = self.gateway.as_ref().ok_or_else(|| usage(GATEWAY.usage))?;
        Ok(self.with_access(gateway, self.gateway_auth.as_ref()))
    }

    /// Returns the default failure domain, derived from the API address.
    pub(super) fn failure_domain(&self) -> String {
        self.api.failure_domain()
    }

    /// Returns the folder URL and API address for display.
    pub(super) fn shown(&self) -> String {
        format!("pinata://{} ({})", self.folder, self.api.shown())
    }
}

impl BackendConfig for PinataSettings {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        let result = match key {
            "auth" => client::auth(value, AUTH_HELP).map(|source| self.auth = Some(source)),
            "gateway_auth" => client::auth(value, "a gateway key")
                .map(|source| self.gateway_auth = Some(source))
                .map_err(|reason| usage(format!("gateway_{reason}"))),
            "gateway" => Address::of_setting(&GATEWAY, key, value)
                .map(|address| self.gateway = Some(address)),
            "api" => Address::of_setting(&API, key, value).map(|address| self.api = address),
            "uploads" => {
                Address::of_setting(&UPLOADS, key, value).map(|address| self.uploads = address)
            }
            "ca" => client::ca(value).map(|path| self.ca = Some(path)),
            _ => return None,
        };
        Some(result.map_err(String::from))
    }

    fn check(&self) -> Result<(), String> {
        if self.auth.is_none() {
            return Err(format!(
                "credentials are required: supply {AUTH_HELP} with auth=file:/path (of mode \
                 0600), auth=env:NAME or auth=command:PROGRAM"
            ));
        }

        if self.gateway.is_none() {
            return Err(
                "reads require the account's gateway: set gateway=https://NAME.mypinata.cloud"
                    .to_owned(),
            );
        }
        Ok(())
    }

    fn default_id(&self) -> String {
        if self.folder.is_empty() { API.id } else { &self.folder }.to_owned()
    }

    /// The account behind a token is unknown, so folders in different accounts need different
    /// names.
    fn is_same_storage(&self, other: &dyn BackendConfig) -> bool {
        other.downcast_ref::<Self>().is_some_and(|other| {
            self.folder == other.folder && self.api.is_same_location(&other.api)
        })
    }

    fn remote_host(&self) -> Option<String> {
        (!self.api.is_loopback()).then(|| self.api.host().to_owned())
    }

    fn delays_small_uploads(&self) -> bool {
        true
    }

    fn exposure(&self) -> Option<&'static str> {
        Some("a pinning service announces and serves every block to the IPFS network")
    }

    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError> {
        Ok(Arc::new(super::open::open(&self, context.options, context.cache_dir)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(text: &str) -> Result<PinataSettings, String> {
        let url: Url = text.parse().unwrap();
        let mut settings = PinataSettings::of(&url)?;
        for (key, value) in url.query_pairs() {
            settings.set(&key, &value).ok_or_else(|| format!("{key} is none"))??;
        }
        settings.check().map(|()| settings)
    }

    #[test]
    fn parses_folder_key_and_gateway() {
        let one = settings(
            "pinata://photos?auth=env:JWT&gateway=https://a.mypinata.cloud&gateway_auth=file:/k\
             &ca=/ca.pem",
        )
        .unwrap();
        assert_eq!(one.shown(), "pinata://photos (https://api.pinata.cloud:443/v3)");
        assert_eq!(one.uploads().shown(), "https://uploads.pinata.cloud:443/v3");
        assert_eq!(one.gateway().unwrap().shown(), "https://a.mypinata.cloud:443");
        assert_eq!((one.default_id().as_str(), one.api.host()), ("photos", "api.pinata.cloud"));
        assert!(one.gateway().unwrap().ca.is_some() && !one.api.is_loopback());

        let bare = settings(
            "pinata://?auth=file:/jwt&gateway=http://127.0.0.1:8080&api=http://127.0.0.1:1/v3\
             &uploads=http://127.0.0.1:1/v3",
        )
        .unwrap();
        assert_eq!((bare.default_id().as_str(), bare.api.is_loopback()), ("pinata", true));
        assert!(!one.is_same_storage(&bare));

        let same = settings("pinata://photos?auth=env:B&gateway=https://b.mypinata.cloud").unwrap();
        assert!(one.is_same_storage(&same));
    }

    #[test]
    fn invalid_account_settings_give_hint() {
        for (bad, hint) in [
            ("pinata://f", "auth=file:"),
            ("pinata://f?gateway=https://g", "auth=file:"),
            ("pinata://f?auth=env:J", "gateway=https://NAME"),
            ("pinata://f?auth=hidden", "auth=file:"),
            ("pinata://f?auth=env:J&gateway=g", "NAME.mypinata.cloud"),
            ("pinata://f?auth=env:J&gateway=https://u:hidden@g", "auth=file:"),
            ("pinata://f?auth=env:J&gateway=https://g&gateway_auth=hidden", "gateway_auth="),
            ("pinata://f?auth=env:J&gateway=https://g&api=ftp://x", "api=https://"),
            ("pinata://f?auth=env:J&gateway=https://g&uploads=x", "uploads=https://"),
            ("pinata://hidden:x@f?auth=env:J&gateway=https://g", "auth=file:"),
            ("pinata://f:99?auth=env:J&gateway=https://g", "api="),
            ("pinata://f/g?auth=env:J&gateway=https://g", "pinata://FOLDER"),
            ("pinata://F%20?auth=env:J&gateway=https://g", "a-z"),
            ("pinata://f?auth=env:J&gateway=https://g&ca=pem", "absolute path"),
        ] {
            let message = settings(bad).unwrap_err();
            assert!(message.contains(hint), "{bad}: {message}");
            assert!(!message.contains("hidden"), "{message}");
        }
    }
}
