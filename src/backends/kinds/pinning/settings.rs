//! Parses pinning service URLs: `pinning+https://HOST/ROOT?kubo=..&gateway=..`.
//!
//! A pinning service neither accepts uploads nor serves blocks, so the backend needs two more
//! servers. The *staging node* is a Kubo node that holds new blocks until the service has fetched
//! them over IPFS. The *gateway* serves the pinned blocks over HTTP.

use std::sync::Arc;

use cairnfs_base::runtime::SecretSource;
use cairnfs_base::types::error::{Result, usage};
use url::Url;

use super::backend::PinningBackend;
use super::error::{GATEWAY_HINTS, HINTS};
use crate::backend::Backend;
use crate::error::BackendError;
use crate::http::address::{AUTH_HELP, Address, Scheme, folder};
use crate::http::client;
use crate::kinds::kubo::KUBO;
use crate::registry::config::{BackendConfig, OpenContext};
use crate::settings::flag;

/// URL scheme and defaults of the Pinning Service API.
static SERVICE: Scheme = Scheme {
    plain: "pinning+http",
    tls: "pinning+https",
    port: 9097,
    root: "/",
    usage: "write pinning+https://HOST/ROOT, the base URL of the `pins` endpoint",
    id: "pinning",
    hints: &HINTS,
    key_header: None,
};

/// URL scheme of the gateway. The URL is the part before `ipfs/`.
static GATEWAY: Scheme = Scheme {
    plain: "http",
    tls: "https",
    port: 80,
    root: "/",
    usage: "write gateway=https://HOST, a gateway that serves /ipfs/",
    id: "gateway",
    hints: &GATEWAY_HINTS,
    key_header: None,
};

/// Connection settings for a pinning service, its staging Kubo node and its gateway.
#[derive(Debug, Clone)]
pub struct PinningSettings {
    pub(super) address: Address,
    kubo: Option<Address>,
    kubo_auth: Option<SecretSource>,
    gateway: Option<Address>,
    /// Whether the staging node keeps blocks after the service has pinned them.
    pub(super) keeps_staged_blocks: bool,
}

impl PinningSettings {
    /// Parses the scheme, host, port and API root of `url`.
    ///
    /// # Errors
    /// Returns a message that describes the problem and the correct syntax.
    pub fn of(url: &Url) -> Result<Self> {
        let address = Address::with_root(&SERVICE, url)?;
        Ok(Self { address, kubo: None, kubo_auth: None, gateway: None, keeps_staged_blocks: false })
    }

    /// Returns the address of the staging node, with a folder reserved for staging.
    pub(super) fn kubo(&self) -> Result<Address> {
        let mut kubo = match &self.kubo {
            Some(kubo) => kubo.clone(),
            None => parse_kubo_address("ipfs://127.0.0.1:5001")?,
        };

        // User-supplied folders never contain a colon, so this cannot collide with one.
        kubo.folder = format!("service:{}", self.address.folder);
        kubo.auth.clone_from(&self.kubo_auth);

        // Skip the durability check: staged blocks are only needed until the service has them.
        kubo.durable = true;
        Ok(kubo)
    }

    /// Returns the gateway that blocks are read from. `check` ensures that one is set.
    pub(super) fn gateway(&self) -> Result<Address> {
        let mut gateway = self.gateway.clone().ok_or_else(|| usage(GATEWAY.usage))?;
        gateway.ca.clone_from(&self.address.ca);
        Ok(gateway)
    }
}

fn parse_kubo_address(value: &str) -> Result<Address> {
    Address::of_server(&KUBO, value)?.ok_or_else(|| {
        usage(format!("kubo={value}: write ipfs://HOST:5001, the RPC address of your Kubo node"))
    })
}

impl BackendConfig for PinningSettings {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        let result = match key {
            "folder" => folder(value)
                .map(|folder| self.address.folder = folder)
                .map_err(|reason| usage(format!("folder={value}: it {reason}"))),
            "kubo" => parse_kubo_address(value).map(|kubo| self.kubo = Some(kubo)),
            "kubo_auth" => client::auth(value, AUTH_HELP)
                .map(|source| self.kubo_auth = Some(source))
                .map_err(|reason| usage(format!("kubo_{reason}"))),
            "gateway" => Address::of_setting(&GATEWAY, key, value)
                .map(|gateway| self.gateway = Some(gateway)),
            "keep" => flag(key, value).map(|enabled| self.keeps_staged_blocks = enabled),
            // Durability is the service's responsibility and cannot be overridden.
            "durable" => return None,
            _ => self.address.set(key, value)?,
        };
        Some(result.map_err(String::from))
    }

    fn check(&self) -> Result<(), String> {
        if self.gateway.is_some() {
            return Ok(());
        }
        Err("a pinning service does not serve blocks: set gateway=https://HOST to one of its \
             gateways, for reads and verification"
            .to_owned())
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

    fn exposure(&self) -> Option<&'static str> {
        Some("a pinning service announces and serves every block to the IPFS network")
    }

    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError> {
        Ok(Arc::new(PinningBackend::open(&self, context.options, context.create)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(text: &str) -> Result<PinningSettings, String> {
        let url: Url = text.parse().unwrap();
        let mut settings = PinningSettings::of(&url)?;
        for (key, value) in url.query_pairs() {
            settings.set(&key, &value).ok_or_else(|| format!("{key} is none"))??;
        }
        settings.check().map(|()| settings)
    }

    #[test]
    fn parses_service_kubo_and_gateway() {
        let one = settings(
            "pinning+https://api.example.org/psa/v1?gateway=https://gw.example.org&folder=photos\
             &kubo=ipfs%2Bhttps://kubo.lan:7&kubo_auth=env:K&auth=file:/t&keep=1&ca=/ca.pem",
        )
        .unwrap();
        assert_eq!(one.address.shown(), "pinning+https://api.example.org:443/psa/v1?folder=photos");
        assert_eq!(one.kubo().unwrap().shown(), "ipfs+https://kubo.lan:7/service:photos");
        assert_eq!(one.gateway().unwrap().shown(), "https://gw.example.org:443");
        assert_eq!((one.default_id().as_str(), one.keeps_staged_blocks), ("photos", true));

        let plain = settings("pinning+http://127.0.0.1?gateway=http://127.0.0.1:8080").unwrap();
        assert_eq!(plain.address.shown(), "pinning+http://127.0.0.1:9097");
        assert_eq!(plain.kubo().unwrap().shown(), "ipfs://127.0.0.1:5001/service:");

        let same = settings("pinning+http://localhost:9097/?gateway=http://other").unwrap();
        assert!(plain.is_same_storage(&same));
        assert!(!plain.is_same_storage(&one));

        let other = settings("pinning+http://localhost:9097/v2?gateway=http://other").unwrap();
        assert!(!plain.is_same_storage(&other));
    }

    #[test]
    fn invalid_service_settings_give_hint() {
        for (bad, hint) in [
            ("", "gateway=https://HOST"),
            ("gateway=h", "/ipfs/"),
            ("gateway=ipfs://h", "/ipfs/"),
            ("gateway=http://h&kubo=h:5001", "ipfs://HOST:5001"),
            ("gateway=http://h&kubo=ipfs://h/folder", "ipfs://HOST:5001"),
            ("gateway=http://h&folder=A/b", "a-z"),
            ("gateway=http://h&keep=yes", "1 or 0"),
            ("gateway=http://h&durable=1", "durable"),
            ("gateway=http://h&auth=hidden", "auth=file:"),
            ("gateway=http://u:hidden@h", "auth=file:"),
            ("gateway=http://h&ca=/ca.pem", "pinning+https"),
        ] {
            let message = settings(&format!("pinning+http://h?{bad}")).unwrap_err();
            assert!(message.contains(hint), "{bad}: {message}");
            assert!(!message.contains("hidden"), "{message}");
        }
        assert!(settings("pinning+https://").unwrap_err().contains("pins"));
    }
}
