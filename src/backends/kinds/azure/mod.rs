//! The Azure kind, for Azure Blob Storage and compatible stores:
//! `azblob://CONTAINER/prefix?account=&...`.
//!
//! The URL never contains secrets. Credentials are taken from `auth=`, then from the environment,
//! and finally, for Azure endpoints only, from the managed or workload identity.

mod checksum;
pub(crate) mod descriptor;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use cairnfs_base::types::Secret;
use cairnfs_base::types::error::{Result, usage};
use opendal::services::Azblob;
use url::Url;

use self::checksum::Md5Transport;
use super::object::open::open_store;
use super::object::settings::{Client, CommonSettings, object_store_config};
use super::object::{Description, Store};
use crate::backend::Backend;
use crate::error::{BackendError, ErrorKind};
use crate::http::client;
use crate::registry::config::{BackendConfig, OpenContext};

/// Describes the credentials that `auth=` must supply, for error messages.
pub(crate) const AUTH_HELP: &str = "the line AZURE_STORAGE_ACCOUNT_KEY=... or \
    AZURE_STORAGE_SAS_TOKEN=... (or set one of them in the environment)";

/// Variable names for the account key, in files and in the environment.
const ACCOUNT_KEY_VARIABLES: [&str; 2] = ["azure_storage_account_key", "azure_storage_key"];
/// Variable names for the SAS token, in files and in the environment.
const SAS_TOKEN_VARIABLES: [&str; 1] = ["azure_storage_sas_token"];
/// Host suffixes of Blob Storage in each Azure cloud.
const AZURE_HOST_SUFFIXES: [&str; 3] =
    [".blob.core.windows.net", ".blob.core.chinacloudapi.cn", ".blob.core.usgovcloudapi.net"];

/// See "Naming and referencing containers, blobs, and metadata" in the Azure REST API docs.
const CONTAINER_NAME_LENGTHS: RangeInclusive<usize> = 3..=63;
const ACCOUNT_NAME_LENGTHS: RangeInclusive<usize> = 3..=24;

/// Settings parsed from the URL of an Azure backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AzureSettings {
    container: String,
    pub common: CommonSettings,
    account: Option<String>,
}

/// Returns whether `text` has one of the `lengths`, and consists of lowercase letters, digits and
/// the characters in `extra`.
fn is_valid_name(text: &str, lengths: RangeInclusive<usize>, extra: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || extra.contains(c);
    lengths.contains(&text.len()) && text.chars().all(is_allowed)
}

impl AzureSettings {
    /// Parses the container and prefix. Query parameters are applied with [`Self::set`].
    pub(crate) fn of(url: &Url) -> Result<Self> {
        client::refuse_credentials(url, AUTH_HELP)?;
        let container = url.host_str().unwrap_or_default();
        if !is_valid_name(container, CONTAINER_NAME_LENGTHS, "-") || url.port().is_some() {
            return Err(usage(format!(
                "`{container}` is not a valid container name (3 to 63 of a-z, 0-9, -): write \
                 azblob://CONTAINER/PREFIX?account=NAME"
            )));
        }

        let common = CommonSettings::of(url)?;
        Ok(Self { container: container.to_owned(), common, account: None })
    }

    fn account(&self) -> &str {
        self.account.as_deref().unwrap_or_default()
    }

    /// Returns the store's host, with the port if it is not the default.
    pub(crate) fn host(&self) -> String {
        self.common.host(|| format!("{}.blob.core.windows.net", self.account()))
    }

    /// Returns a string that identifies the backend, independent of credentials and access
    /// settings.
    pub(crate) fn identity(&self) -> String {
        let account = self.account();
        let prefix = &self.common.prefix;
        format!("{}/{account}/{}/{prefix}", self.host(), self.container)
    }

    fn location(&self) -> String {
        self.common.location("azblob", &self.container, &self.host())
    }

    /// Builds the operators without sending any request.
    pub(crate) fn store(&self, key: Option<&AzureKey>) -> Result<Store, BackendError> {
        let endpoint = match &self.common.endpoint {
            Some(url) => url.as_str().trim_end_matches('/').to_owned(),
            None => format!("https://{}", self.host()),
        };
        let builder = Azblob::default()
            .container(&self.container)
            .root(&format!("/{}", self.common.prefix))
            .endpoint(&endpoint)
            .account_name(self.account());

        let builder = match key {
            Some(AzureKey::Account(key)) => builder.account_key(key.expose()),
            Some(AzureKey::Sas(token)) => builder.sas_token(token.expose().trim_start_matches('?')),
            None => builder,
        };
        let Client { operator, transport } = self.common.operator(builder, &self.location())?;
        let operator = Md5Transport::new(transport.clone(), self.account(), key).serve(operator);
        let description = Description {
            kind: "azblob",
            location: self.location(),
            container: "container and prefix",
            domain: format!("azblob:{}/{}", self.host(), self.account()),
        };

        Ok(Store {
            conditional: self.common.conditional,
            lists_folders: true,
            checksums: transport.checksums,
            sends_checksums: true,
            ..Store::new(operator, description, transport.notices)
        })
    }

    /// Reads the credentials from the `auth=` source, or else from the environment. Performs
    /// blocking I/O.
    pub(crate) fn key(&self) -> Result<Option<AzureKey>, BackendError> {
        let denied = |reason: String| {
            let message = format!("{}: {reason}", self.location());
            BackendError::new(ErrorKind::Denied, message)
        };
        if let Some(source) = &self.common.auth {
            let variables = source
                .read_named("default")
                .map_err(|reason| denied(format!("cannot load the auth= key: {reason}")))?;
            return match AzureKey::from_variables(variables) {
                Some(key) => Ok(Some(key)),
                None => Err(denied(format!(
                    "{source} has no AZURE_STORAGE_ACCOUNT_KEY and no AZURE_STORAGE_SAS_TOKEN"
                ))),
            };
        }

        match AzureKey::from_environment() {
            // Never send Azure managed identity credentials to another provider.
            None if !self.common.is_at(&AZURE_HOST_SUFFIXES) => {
                Err(denied(format!("no credentials: use auth=file:PATH to supply {AUTH_HELP}")))
            }
            // An account key only signs requests, but a SAS token is itself sent to the endpoint.
            // The endpoint may have been chosen by a backend or an HTTP client, who must not
            // receive the token of this environment.
            Some(AzureKey::Sas(_)) if !self.common.is_at(&AZURE_HOST_SUFFIXES) => Err(denied(
                "the SAS token of the environment is sent only to Azure: use auth=file:PATH".into(),
            )),
            key => Ok(key),
        }
    }
}

/// Azure Storage credentials.
#[derive(Clone)]
pub(crate) enum AzureKey {
    /// The storage account key.
    Account(Secret),
    /// A shared access signature, which grants limited access.
    Sas(Secret),
}

impl AzureKey {
    /// Picks the credentials from `variables`. An account key takes precedence over a SAS token.
    fn from_variables(mut variables: BTreeMap<String, Secret>) -> Option<Self> {
        let mut take = |names: &[&str]| names.iter().find_map(|name| variables.remove(*name));
        if let Some(key) = take(&ACCOUNT_KEY_VARIABLES) {
            return Some(Self::Account(key));
        }
        take(&SAS_TOKEN_VARIABLES).map(Self::Sas)
    }

    fn from_environment() -> Option<Self> {
        let mut variables = BTreeMap::new();
        for name in ACCOUNT_KEY_VARIABLES.iter().chain(&SAS_TOKEN_VARIABLES) {
            if let Ok(value) = std::env::var(name.to_ascii_uppercase()) {
                variables.insert((*name).to_owned(), Secret::new(value));
            }
        }
        Self::from_variables(variables)
    }
}

impl BackendConfig for AzureSettings {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        let result = match key {
            "account" if is_valid_name(value, ACCOUNT_NAME_LENGTHS, "") => {
                self.account = Some(value.to_owned());
                Ok(())
            }
            "account" => {
                Err(usage(format!("account={value}: an account name consists of a-z and 0-9")))
            }
            _ => self.common.set(key, value, AUTH_HELP)?,
        };
        Some(result.map_err(String::from))
    }

    fn check(&self) -> Result<(), String> {
        if self.account.is_none() {
            return Err("the account is missing: add account=NAME".to_owned());
        }
        Ok(self.common.check()?)
    }

    fn default_id(&self) -> String {
        self.container.clone()
    }

    object_store_config!();

    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError> {
        let key = self.key()?;
        let packs = self.common.packs;
        let pack_size = self.common.pack_size;
        open_store(move || self.store(key.as_ref()), packs, pack_size, context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn azure_instance_credentials_go_only_to_azure() {
        let is_azure = |endpoint: &str| {
            let mut settings = AzureSettings::of(&"azblob://box".parse().unwrap()).unwrap();
            settings.common.endpoint = Url::parse(endpoint).ok();
            settings.common.is_at(&AZURE_HOST_SUFFIXES)
        };
        for yes in ["", "https://me.blob.core.windows.net", "https://x.blob.core.chinacloudapi.cn"]
        {
            assert!(is_azure(yes), "{yes}");
        }

        for no in [
            "http://me.blob.core.windows.net",
            "https://me.blob.core.windows.net.evil.org",
            "http://127.0.0.1:10000/devstoreaccount1",
        ] {
            assert!(!is_azure(no), "{no}");
        }
    }
}
