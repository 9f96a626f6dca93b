//! The requests of the Pinning Service API, in the form that earlier releases made public.

use serde::{Deserialize, Serialize};

use crate::protocol::operations::pin_requests::{RequestFilter, WantedPin};

/// An operation on pin requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "verb", rename_all = "snake_case", deny_unknown_fields)]
pub enum RequestCommand {
    /// Lists pin requests.
    List {
        /// Selects the requests to list.
        filter: RequestFilter,
    },
    /// Returns one request.
    Get {
        /// Id of the request.
        id: String,
    },
    /// Adds a request.
    Add {
        /// The data to pin.
        pin: WantedPin,
        /// Id of an existing request that this one replaces.
        replaces: Option<String>,
    },
    /// Adds one request per CID, or none if any CID is invalid.
    AddAll {
        /// The CIDs to pin.
        cids: Vec<String>,
    },
    /// Removes a request and the data that it imported.
    Remove {
        /// Id of the request.
        id: String,
    },
}
