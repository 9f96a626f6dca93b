//! Requests that restore the number of replicas, or predict the effect of a loss.

use serde::{Deserialize, Serialize};

use crate::protocol::request::Request;

/// Creates missing replicas immediately.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Heal {
    /// Heals only pins with a replica on this backend.
    pub backend: Option<String>,
    /// Heals only files below this path.
    pub path: Option<Vec<u8>>,
    /// Waits until healing completes.
    pub wait: bool,
}

impl Request for Heal {
    const NAME: &'static str = "heal";
    type Response = serde_json::Value;

    fn is_open_to_user_tokens(&self) -> bool {
        self.path.is_none()
    }
}

/// Releases replicas that exceed their policy's maximum.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Trim {
    /// Waits until they are released.
    pub wait: bool,
}

impl Request for Trim {
    const NAME: &'static str = "trim";
    type Response = serde_json::Value;

    fn is_open_to_user_tokens(&self) -> bool {
        true
    }
}

/// Reports the effect of losing some storage locations.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SimulateLoss {
    /// Backend ids, or `local` for the local store.
    pub ids: Vec<String>,
}

impl Request for SimulateLoss {
    const NAME: &'static str = "simulate_loss";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        true
    }
}
