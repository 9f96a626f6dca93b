//! Requests of `cairn gc` and `cairn trash`.

use serde::{Deserialize, Serialize};

use crate::protocol::request::Request;

/// Reports or deletes unreferenced blocks in the local store and on the backends.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CollectGarbage {
    /// Limits the command to one backend, or to `local` for the local store.
    pub id: Option<String>,
    /// Deletes the blocks instead of only reporting them.
    pub run: bool,
    /// Ignores the grace period.
    pub no_grace: bool,
}

impl Request for CollectGarbage {
    const NAME: &'static str = "gc";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        !self.run
    }
}

/// Lists unreferenced pins that can still be restored.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ListTrash {
    /// The cursor returned with the previous page.
    pub after: Option<String>,
    /// Maximum number of results.
    pub limit: usize,
}

impl Request for ListTrash {
    const NAME: &'static str = "trash_list";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Restores an unreferenced pin as a file.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RestoreTrash {
    /// CID of the pin.
    pub cid: String,
    /// Destination of the file. Must not exist.
    pub path: Vec<u8>,
}

impl Request for RestoreTrash {
    const NAME: &'static str = "trash_restore";
    type Response = serde_json::Value;
}
