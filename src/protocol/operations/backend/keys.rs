//! The request of `cairn key sync`. No key or passphrase crosses the socket.

use serde::{Deserialize, Serialize};

use crate::backends::encryption::state::EncryptionState;
use crate::protocol::request::Request;

/// Stores the keyring on every encrypted backend.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SyncKeys {
    /// Also finish conversions and rotations.
    pub wait: bool,
    /// A description of the keyring change, for the event log.
    pub change: Option<String>,
}

impl Request for SyncKeys {
    const NAME: &'static str = "key_sync";
    type Response = Vec<EncryptedBackend>;
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct EncryptedBackend {
    pub id: String,
    pub encryption: EncryptionState,
    /// Whether it holds the current slots.
    pub has_keys: bool,
    /// Why it could not be updated.
    pub error: Option<String>,
}
