//! The request body that describes a backend, as a URL or in IPFS Kit's terms.
//!
//! Cairn configures a backend by one URL, whereas IPFS Kit sends a type, an endpoint and separate
//! fields. Validation reduces either form to a [`BackendChange`], and rejects a body in which the
//! two contradict each other.

use std::collections::BTreeMap;

use cairnfs_backends::BackendSpec;
use cairnfs_base::types::printable;
use serde::Deserialize;
use url::Url;
use utoipa::ToSchema;

use super::fields::{bytes_of_gb, check_action};
use crate::api::error::{Problem, usage};

/// A backend to add or change. Its address is either `url`, or `backend_type` with `endpoint`.
#[derive(Debug, Default, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = BackendUrl)]
pub(crate) struct BackendDescription {
    /// Backend URL, as for `cairn backend add`. Reference secrets with `auth=`; never embed them.
    #[schema(example = "file:///mnt/disk-b/cairn")]
    url: Option<String>,
    /// URL settings, such as `domain` or `auth`; an empty value removes the setting.
    #[serde(default)]
    settings: BTreeMap<String, String>,
    /// Backend ID (default: derived from the address).
    name: Option<String>,
    /// IPFS Kit: `local` or `ipfs` for a Kubo node, or `ipfs_cluster`.
    backend_type: Option<String>,
    /// IPFS Kit: the `http://` or `https://` address of the Kubo RPC or the cluster's REST API.
    endpoint: Option<String>,
    /// IPFS Kit: must be null. Reference a secret with the `auth` setting instead.
    api_key: Option<String>,
    /// IPFS Kit: the `capacity` setting, in GB.
    max_storage_gb: Option<f64>,
    /// IPFS Kit: the `price_gb_month` setting.
    cost_per_gb: Option<f64>,
    /// The `priority` setting; lower values are preferred.
    priority: Option<u32>,
    /// IPFS Kit: false turns on the `read_only` setting.
    enabled: Option<bool>,
    /// IPFS Kit: `add` or `update`.
    action: Option<String>,
    /// IPFS Kit: the other fields, nested.
    #[schema(no_recursion, value_type = Option<Object>)]
    backend_config: Option<Box<BackendDescription>>,
}

/// A validated [`BackendDescription`].
pub(crate) struct BackendChange {
    pub id: Option<String>,
    /// `None` if the description has no address, as when it only changes settings.
    pub url: Option<String>,
    pub settings: BTreeMap<String, String>,
}

/// Returns the backend URL for an IPFS Kit type and endpoint.
fn endpoint_url(backend_type: &str, endpoint: Option<&str>) -> Result<String, Problem> {
    let scheme = match backend_type {
        "local" | "ipfs" => "ipfs",
        "ipfs_cluster" => "ipfs-cluster",
        other => {
            return Err(usage(format!(
                "backend_type `{}` cannot be added by its endpoint; use local, ipfs or \
                 ipfs_cluster, or send a backend `url` instead",
                printable(other)
            ))
            .hint("`cairn backend add --help` lists the kinds of backend and their URLs"));
        }
    };

    match endpoint.and_then(|endpoint| endpoint.trim().split_once("://")) {
        Some(("http", address)) => Ok(format!("{scheme}://{address}")),
        Some(("https", address)) => Ok(format!("{scheme}+https://{address}")),
        _ => Err(usage(format!(
            "backend_type `{backend_type}` needs an `endpoint` that starts with http:// or https://"
        ))),
    }
}

impl BackendDescription {
    /// Validates the description. `id` is the backend that the request's path names, if any.
    pub fn validate(mut self, id: Option<String>) -> Result<BackendChange, Problem> {
        check_action(self.action.take().as_deref(), &["add", "update"])?;
        if let Some(nested) = self.backend_config.take() {
            if self != Self::default() {
                return Err(usage("send the fields either in `backend_config` or beside it"));
            }
            return nested.validate(id);
        }

        if self.api_key.is_some_and(|key| !key.is_empty()) {
            return Err(usage(
                "`api_key` is not accepted: Cairn does not store secrets in its settings",
            )
            .hint("put the key in a file, and send \"settings\": {\"auth\": \"file:/PATH\"}"));
        }

        if id.is_some() && self.name.is_some() && id != self.name {
            return Err(usage("`name` differs from the backend ID in the request's path"));
        }

        let url = match (self.url, self.backend_type, self.endpoint) {
            (url, None, None) => url,
            (None, Some(kind), endpoint) => Some(endpoint_url(&kind, endpoint.as_deref())?),
            (None, None, Some(_)) => return Err(usage("`endpoint` requires `backend_type`")),
            (Some(_), ..) => {
                return Err(usage("send either `url`, or `backend_type` and `endpoint`"));
            }
        };

        let capacity =
            self.max_storage_gb.map(|gb| bytes_of_gb("max_storage_gb", gb)).transpose()?;
        let mut settings = self.settings;
        // An empty value removes a setting.
        let read_only = self.enabled.map(|enabled| if enabled { "" } else { "1" });
        let settings_from_fields = [
            ("capacity", capacity.map(|bytes| bytes.to_string())),
            ("price_gb_month", self.cost_per_gb.map(|price| price.to_string())),
            ("priority", self.priority.map(|priority| priority.to_string())),
            ("read_only", read_only.map(str::to_owned)),
        ];
        for (key, value) in settings_from_fields {
            let Some(value) = value else { continue };
            if settings.insert(key.to_owned(), value).is_some() {
                return Err(usage(format!("the setting `{key}` is given twice")));
            }
        }

        Ok(BackendChange { id: id.or(self.name), url, settings })
    }
}

impl BackendChange {
    /// Returns the URL of the backend to add, including its ID and settings.
    pub fn into_url(self) -> Result<String, Problem> {
        let Some(url) = self.url else {
            return Err(usage(
                "no address specified: send `url`, or `backend_type` and `endpoint`",
            ));
        };
        BackendSpec::refuse_relative(&url).map_err(usage)?;
        if self.id.is_none() && self.settings.is_empty() {
            return Ok(url);
        }

        let id_in_url = BackendSpec::given_id(&url).map_err(usage)?.map(|id| id.to_string());
        if self.id.is_some() && id_in_url.is_some() && self.id != id_in_url {
            return Err(usage("`id=` in the URL differs from the requested backend ID"));
        }

        let spec = BackendSpec::parse(&url, &[]).and_then(|spec| spec.with(&self.settings));
        let mut url = Url::parse(&spec.map_err(usage)?.url).map_err(usage)?;
        if let Some(id) = self.id.or(id_in_url) {
            url.query_pairs_mut().append_pair("id", &id);
        }
        Ok(url.into())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn url(body: Value) -> Result<String, String> {
        let description: BackendDescription = serde_json::from_value(body).unwrap();
        let url = description.validate(Some("nas".into())).and_then(BackendChange::into_url);
        url.map_err(|problem| problem.detail)
    }

    #[test]
    fn ipfs_kit_description_becomes_a_url() {
        let config = json!({
            "name": "nas", "backend_type": "local", "endpoint": "http://127.0.0.1:5001",
            "api_key": null, "max_storage_gb": 1.5, "priority": 2, "enabled": true,
        });
        let backend_url = url(json!({ "action": "add", "backend_config": config })).unwrap();
        assert!(backend_url.starts_with("ipfs://127.0.0.1:5001"), "{backend_url}");
        assert!(backend_url.ends_with("?capacity=1500000000&priority=2&id=nas"), "{backend_url}");

        for (body, cause) in [
            (json!({ "backend_type": "filecoin" }), "filecoin"),
            (json!({ "backend_type": "ipfs_cluster" }), "endpoint"),
            (json!({ "url": "/mnt/b", "api_key": "secret" }), "api_key"),
            (json!({ "url": "disk-b?domain=a:b" }), "absolute path"),
            (json!({ "url": "/mnt/b", "name": "other" }), "differs"),
            (json!({ "url": "/mnt/b", "action": "remove" }), "remove"),
        ] {
            let error = url(body).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }
}
