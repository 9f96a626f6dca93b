//! Requests of `cairn checkpoint` and `cairn fsck`, and the download of all files.

use serde::{Deserialize, Serialize};

use crate::protocol::request::Request;

/// Writes a checkpoint.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct WriteCheckpoint {
    /// Writes a full base checkpoint instead of a delta.
    pub base: bool,
    /// Writes it immediately instead of waiting for the next interval.
    pub now: bool,
}

impl Request for WriteCheckpoint {
    const NAME: &'static str = "checkpoint";
    type Response = serde_json::Value;
}

/// Checks the consistency of the volume.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Fsck {
    /// Repairs problems where possible.
    pub repair: bool,
    /// Rehashes every block.
    pub deep: bool,
}

impl Request for Fsck {
    const NAME: &'static str = "fsck";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        !self.repair
    }
}

/// Downloads all files into the local store.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FetchAll {}

impl Request for FetchAll {
    const NAME: &'static str = "fetch";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        true
    }
}
