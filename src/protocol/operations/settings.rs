//! Requests that read and change the volume's settings.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::protocol::request::Request;

/// Returns the volume's policy and its replication and capacity settings.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct GetSettings {}

impl Request for GetSettings {
    const NAME: &'static str = "settings";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Changes settings. Runtime settings take effect immediately.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SetSettings {
    /// New values by their `section.key` in `cairn.toml`.
    pub values: BTreeMap<String, String>,
    /// Options to change in the volume's policy. May be empty.
    pub policy: String,
}

impl Request for SetSettings {
    const NAME: &'static str = "set";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        self.policy.is_empty()
    }
}
