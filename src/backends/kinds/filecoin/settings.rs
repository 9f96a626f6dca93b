//! Parses `filecoin://PROVIDER/FOLDER?wallet=&payee=&rpc=&auth=`.
//!
//! The wallet, the payee and the folder together identify a data set.

use std::time::Duration;

use alloy_primitives::{Address as Account, U256, keccak256};
use cairnfs_base::runtime::SecretSource;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::duration::parse_duration;
use url::Url;

use super::{chain, provider};
use crate::http::address::Address;
use crate::http::client;
use crate::layout::pack;

pub(super) const AUTH_HELP: &str = "the session key, as 64 hexadecimal digits";
/// The default pack size. It is large because each pack (an object that holds many blocks) costs a
/// fee, whatever its size.
const PACK_SIZE: usize = 32 << 20;
const DEFAULT_FUNDS_ALARM: Duration = Duration::from_hours(30 * 24);

/// Settings parsed from the URL of a Filecoin backend.
#[derive(Debug, Clone)]
pub(super) struct FilecoinSettings {
    pub provider: Address,
    /// The account that pays. It is zero until `wallet=` is applied.
    pub wallet: Account,
    /// The provider's account, which is paid. It is zero until `payee=` is applied.
    pub payee: Account,
    rpc: Option<Url>,
    rpc_auth: Option<SecretSource>,
    /// The source of the key that signs requests for the wallet (`auth=`).
    pub key_source: Option<SecretSource>,
    /// An alarm is raised when the wallet's funds last for less than this.
    pub funds_alarm: Duration,
    pub pack_size: usize,
}

/// The location of the chain's JSON-RPC API.
pub(super) struct RpcEndpoint {
    pub server: Address,
    /// The path on the server, which may contain a token.
    pub path: String,
}

/// Parses an address. One in mixed case must have a valid checksum (EIP-55).
fn parse_account(key: &str, value: &str) -> Result<Account> {
    let digits = value.strip_prefix("0x").unwrap_or_default();
    let Ok(account) = digits.parse::<Account>() else {
        // The value is not shown, because it may be a private key.
        return Err(usage(format!("{key}= must be an address: 0x and 40 hexadecimal digits")));
    };

    let is_mixed_case = digits != digits.to_lowercase() && digits != digits.to_uppercase();
    if is_mixed_case && account.to_checksum(None) != value {
        return Err(usage(format!("{key}= has a wrong checksum: check it for typing errors")));
    }
    Ok(account)
}

/// Parses and validates `rpc=`: an HTTP or HTTPS URL without a query or a fragment.
fn parse_rpc_url(value: &str) -> Result<Url> {
    let invalid = || usage("write rpc=https://HOST/rpc/v1, and supply a token with rpc_auth=");
    let Ok(url) = Url::parse(value) else { return Err(invalid()) };
    let is_http = matches!(url.scheme(), "http" | "https");
    if !is_http || url.query().is_some() || url.fragment().is_some() {
        return Err(invalid());
    }

    Address::with_root(&chain::SCHEME, &url)?;
    Ok(url)
}

impl FilecoinSettings {
    /// Parses the provider and the folder. Query parameters are applied with [`Self::set`].
    pub fn of(url: &Url) -> Result<Self> {
        let provider = Address::of(&provider::SCHEME, url)?;
        if provider.folder.is_empty() {
            return Err(usage(provider::SCHEME.usage));
        }

        Ok(Self {
            provider,
            wallet: Account::ZERO,
            payee: Account::ZERO,
            rpc: None,
            rpc_auth: None,
            key_source: None,
            funds_alarm: DEFAULT_FUNDS_ALARM,
            pack_size: PACK_SIZE,
        })
    }

    /// Applies a URL parameter. Returns `None` if `key` is not a Filecoin setting.
    pub fn set(&mut self, key: &str, value: &str) -> Option<Result<()>> {
        Some(match key {
            "wallet" => parse_account(key, value).map(|account| self.wallet = account),
            "payee" => parse_account(key, value).map(|account| self.payee = account),
            "rpc" => parse_rpc_url(value).map(|url| self.rpc = Some(url)),
            "rpc_auth" => {
                client::auth(value, "the RPC token").map(|source| self.rpc_auth = Some(source))
            }
            "auth" => client::auth(value, AUTH_HELP).map(|source| self.key_source = Some(source)),
            "funds_alarm" => parse_duration(value)
                .map(|time| self.funds_alarm = time)
                .map_err(|error| usage(format!("funds_alarm: {error}"))),
            pack::PACK_SIZE => pack::size(value).map(|size| self.pack_size = size),
            "ca" => return self.provider.set(key, value),
            _ => return None,
        })
    }

    /// Fails unless `wallet=`, `payee=` and `rpc=` have all been applied.
    pub fn check(&self) -> Result<()> {
        if self.wallet.is_zero() {
            return Err(usage("add wallet=, the address that pays for the storage"));
        }
        if self.payee.is_zero() {
            return Err(usage("add payee=, the provider's address from the provider registry"));
        }
        self.rpc().map(drop)
    }

    /// Returns the endpoint that `rpc=` and `rpc_auth=` describe.
    pub fn rpc(&self) -> Result<RpcEndpoint> {
        let url = self
            .rpc
            .as_ref()
            .ok_or_else(|| usage("add rpc=, the URL of a Filecoin node's JSON-RPC API"))?;
        let mut server = url.clone();
        // Some services take a token in the path, so it is not part of the address in messages.
        server.set_path("");

        let mut address = Address::with_root(&chain::SCHEME, &server)?;
        address.auth.clone_from(&self.rpc_auth);
        Ok(RpcEndpoint { server: address, path: url.path().to_owned() })
    }

    /// Derives the ID that the client chooses for the data set. The contract accepts each ID once
    /// per wallet, so the data set is found again without local state and is never created twice.
    pub fn client_data_set_id(&self) -> U256 {
        keccak256(format!("cairn/{:x}/{}", self.payee, self.provider.folder)).into()
    }
}

#[cfg(test)]
mod tests {
    use crate::spec::BackendSpec;

    #[test]
    fn invalid_url_gives_hint() {
        let wallet = "wallet=0x7E5F4552091A69125d5DfCb7b8C2659029395Bdf";
        let both = format!("{wallet}&payee=0x{}", "ab".repeat(20));
        for (url, hint) in [
            ("filecoin://sp.example".to_owned(), "filecoin://PROVIDER/FOLDER"),
            ("filecoin://sp.example/a".to_owned(), "add wallet="),
            (format!("filecoin://sp.example/a?{wallet}"), "add payee="),
            (format!("filecoin://sp.example/a?{both}"), "add rpc="),
            (format!("filecoin://sp.example/a?{both}&rpc=wss://h"), "rpc=https://"),
            (format!("filecoin://sp.example/a?{}", wallet.replace("7E", "7e")), "wrong checksum"),
            ("filecoin://sp.example/a?wallet=f1abc".to_owned(), "40 hexadecimal digits"),
            ("filecoin://sp.example/a?auth=0x01".to_owned(), "auth=file:"),
        ] {
            let message = BackendSpec::parse(&url, &[]).unwrap_err().to_string();
            assert!(message.contains(hint), "{url}: {message}");
        }
    }
}
