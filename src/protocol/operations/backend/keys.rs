//! The requests of `cairn key`. No passphrase, and no key that decrypts, crosses the socket.

use serde::{Deserialize, Serialize};

use crate::backends::encryption::key_store::KeyEdit;
use crate::backends::encryption::state::EncryptionState;
use crate::protocol::request::Request;

/// Changes the keyring of the volume's writer.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct EditKeys {
    pub edit: KeyEdit,
}

impl Request for EditKeys {
    const NAME: &'static str = "key_edit";
    type Response = EditedKeys;
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct EditedKeys {
    /// The nodes of the cluster that have not received the change yet.
    pub outdated_nodes: Vec<String>,
}

/// Returns the state of the encrypted backends as the writer last saw it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ListEncrypted {}

impl Request for ListEncrypted {
    const NAME: &'static str = "key_states";
    type Response = Vec<EncryptedBackend>;

    fn is_read_only(&self) -> bool {
        true
    }
}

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
