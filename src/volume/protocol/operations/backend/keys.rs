//! The requests of `cairn key`. They never carry a passphrase or a key that can decrypt.

use cairnfs_backends::encryption::key_store::KeyEdit;
use cairnfs_backends::encryption::state::EncryptionState;
use serde::{Deserialize, Serialize};

use crate::protocol::request::request;

/// Changes the keyring of the volume's writer.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EditKeys {
    pub edit: KeyEdit,
}

request!(EditKeys, "key_edit", EditedKeys);

/// The response to [`EditKeys`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct EditedKeys {
    /// The nodes of the cluster that have not received the change yet.
    pub outdated_nodes: Vec<String>,
}

/// Returns the state of the encrypted backends as the writer last saw it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListEncrypted {}

request!(ListEncrypted, "key_states", Vec<EncryptedBackend>, read_only);

/// Stores the keyring on every encrypted backend.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SyncKeys {
    /// Also finish conversions and rotations.
    pub wait: bool,
    /// A description of the keyring change, for the event log.
    pub change: Option<String>,
}

request!(SyncKeys, "key_sync", Vec<EncryptedBackend>);

/// The state of one encrypted backend.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EncryptedBackend {
    pub id: String,
    pub encryption: EncryptionState,
    /// Whether the backend holds the current key slots.
    pub has_keys: bool,
    /// Why the backend could not be updated.
    pub error: Option<String>,
}
