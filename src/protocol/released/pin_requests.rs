//! `RequestCommand`: the released requests of the Pinning Service API.

use serde::{Deserialize, Serialize};

use crate::protocol::pin_requests::{RequestFilter, WantedPin};

/// What is asked about them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "verb", rename_all = "snake_case", deny_unknown_fields)]
pub enum RequestCommand {
    /// Which there are.
    List {
        /// Which.
        filter: RequestFilter,
    },
    /// One of them.
    Get {
        /// Its id.
        id: String,
    },
    /// A new one.
    Add {
        /// What for.
        pin: WantedPin,
        /// The id of one that it takes the place of.
        replaces: Option<String>,
    },
    /// New ones of these contents: all, or none where one is wrong.
    AddAll {
        /// Their CIDs.
        cids: Vec<String>,
    },
    /// Ends one, and removes what it brought.
    Remove {
        /// Its id.
        id: String,
    },
}
