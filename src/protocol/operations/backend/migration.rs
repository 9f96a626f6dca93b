//! Requests that move replicas between backends: drain, replace, rebalance and migrate.

use serde::{Deserialize, Serialize};

use crate::protocol::request::Request;

/// Moves all replicas off a backend.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DrainBackend {
    /// Id of the backend.
    pub id: String,
    /// Stops draining and returns the backend to service.
    pub stop: bool,
    /// Waits until the backend is empty or nothing more can be moved.
    pub wait: bool,
}

impl Request for DrainBackend {
    const NAME: &'static str = "backend_drain";
    type Response = serde_json::Value;
}

/// Replaces one backend with another.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReplaceBackend {
    /// Id of the backend to replace.
    pub old: String,
    /// URL of the new backend. `None` continues the replacement in progress.
    pub url: Option<String>,
    /// Waits until the old backend is removed.
    pub wait: bool,
    /// Stops the replacement.
    pub stop: bool,
}

impl Request for ReplaceBackend {
    const NAME: &'static str = "backend_replace";
    type Response = serde_json::Value;
}

/// Moves replicas from fuller backends to emptier ones.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Rebalance {
    /// Waits until nothing is left to move.
    pub wait: bool,
    /// Only reports what would move.
    pub dry_run: bool,
    /// Stops the rebalance.
    pub stop: bool,
}

impl Request for Rebalance {
    const NAME: &'static str = "backend_rebalance";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        self.dry_run
    }

    fn is_open_to_user_tokens(&self) -> bool {
        true
    }
}

/// Moves replicas from one backend to another.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Migrate {
    /// Id of the source backend.
    pub from: String,
    /// Id of the destination backend.
    pub to: String,
    /// Moves only the replicas of files below this path.
    pub path: Option<Vec<u8>>,
    /// Waits until nothing is left to move.
    pub wait: bool,
    /// Only reports what would move.
    pub dry_run: bool,
    /// Stops the migration.
    pub stop: bool,
}

impl Request for Migrate {
    const NAME: &'static str = "migrate";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        self.dry_run
    }
}
