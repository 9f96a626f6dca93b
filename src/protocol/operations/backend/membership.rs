//! Requests that add, change, test and remove backends.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::protocol::request::Request;

/// Adds a backend.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct AddBackend {
    /// URL of the new backend.
    pub url: String,
}

impl Request for AddBackend {
    const NAME: &'static str = "backend_add";
    type Response = serde_json::Value;
}

/// Changes the settings in a backend's URL.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SetBackend {
    /// Id of the backend.
    pub id: String,
    /// New values by setting name. An empty value removes the setting.
    pub values: BTreeMap<String, String>,
}

impl Request for SetBackend {
    const NAME: &'static str = "backend_set";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Tests a backend by writing, reading and deleting a block.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TestBackend {
    /// URL of the backend.
    pub url: String,
    /// Initializes the backend if it does not exist, as adding it would.
    #[serde(default)]
    pub make: bool,
}

impl Request for TestBackend {
    const NAME: &'static str = "backend_test";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Removes a backend.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RemoveBackend {
    /// Id of the backend.
    pub id: String,
    /// Removes it even if it holds the last replica of some files.
    pub force: bool,
}

impl Request for RemoveBackend {
    const NAME: &'static str = "backend_remove";
    type Response = serde_json::Value;
}

/// Makes a backend read-only.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SetReadOnly {
    /// Id of the backend.
    pub id: String,
    /// Makes it writable again.
    pub off: bool,
}

impl Request for SetReadOnly {
    const NAME: &'static str = "backend_read_only";
    type Response = serde_json::Value;
}

/// Probes a backend immediately, resets its health history, and verifies its replicas.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RecoverBackend {
    /// Id of the backend.
    pub id: String,
    /// Waits until the replicas are verified.
    pub wait: bool,
}

impl Request for RecoverBackend {
    const NAME: &'static str = "backend_recover";
    type Response = serde_json::Value;
}

/// Adopts data that a backend already holds as replicas.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ImportBackend {
    /// Id of the backend.
    pub id: String,
    /// A folder of files named by CID, whose blocks are uploaded to the backend.
    pub folder: Option<Vec<u8>>,
    /// Only reports what would be adopted.
    pub dry_run: bool,
}

impl Request for ImportBackend {
    const NAME: &'static str = "backend_import";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        self.dry_run
    }
}
