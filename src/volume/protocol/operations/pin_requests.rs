//! The request and response types of the IPFS Pinning Service API 1.0.0
//! (ipfs.github.io/pinning-services-api-spec).
//!
//! With a *pin request*, an IPFS client asks the volume to fetch and store the data of a CID. The
//! work happens in the background, and [`RequestState`] shows its progress.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::protocol::request::request;

/// Lists pin requests.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListPinRequests {
    /// Selects the requests to list.
    pub filter: RequestFilter,
}

request!(ListPinRequests, "requests.list", PinRequests);

/// Returns one request.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetPinRequest {
    /// Id of the request.
    pub id: String,
}

request!(GetPinRequest, "requests.get", PinRequest);

/// Adds a request.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddPinRequest {
    /// The data to pin.
    pub pin: WantedPin,
    /// Id of an existing request that this one replaces.
    pub replaces: Option<String>,
}

request!(AddPinRequest, "requests.add", PinRequest);

/// Adds one request per CID, or none if any CID is invalid. A CID that a file in the volume has is
/// pinned at once, without being fetched.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddPinRequests {
    /// The CIDs to pin.
    pub cids: Vec<String>,
}

request!(AddPinRequests, "requests.add_all", PinRequests);

/// Removes a request and the data that it imported.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemovePinRequest {
    /// Id of the request.
    pub id: String,
}

request!(RemovePinRequest, "requests.remove", ());

/// The data that a client asks to pin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WantedPin {
    /// Root CID of the data.
    pub cid: String,
    /// Optional name of the pin.
    #[serde(default)]
    pub name: Option<String>,
    /// Multiaddresses of peers that have the data.
    #[serde(default)]
    pub origins: Option<Vec<String>>,
    /// Arbitrary client metadata, which can be used to find the pin later.
    #[serde(default)]
    pub meta: Option<BTreeMap<String, String>>,
}

/// The state of a pin request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum RequestState {
    /// Waiting to be processed.
    Queued,
    /// The data is being fetched.
    Pinning,
    /// The data is stored in the volume.
    Pinned,
    /// The data is not in the volume; `info` gives the reason.
    Failed,
}

/// A pin request and its state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PinRequest {
    /// Unique id of the request.
    pub requestid: String,
    /// Current state of the request.
    pub status: RequestState,
    /// Time at which the request was received (RFC 3339).
    pub created: String,
    /// The requested pin.
    pub pin: WantedPin,
    /// Multiaddresses of the peers that fetch the data, which the client should connect to.
    pub delegates: Vec<String>,
    /// Contains `path`, the location in the volume, and `status_details`, the reason for a failure.
    pub info: BTreeMap<String, String>,
}

/// A page of pin requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PinRequests {
    /// Total number of matching requests across all pages.
    pub count: u64,
    /// The requests on this page, newest first.
    pub results: Vec<PinRequest>,
}

/// How a name filter is matched.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum NameMatch {
    /// Exact match.
    #[default]
    Exact,
    /// Case-insensitive exact match.
    Iexact,
    /// Substring match.
    Partial,
    /// Case-insensitive substring match.
    Ipartial,
}

/// Criteria for listing pin requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestFilter {
    /// Match any of these CIDs, or every CID if empty.
    pub cids: Vec<String>,
    /// Match this name.
    pub name: Option<String>,
    /// How `name` is matched.
    pub matching: NameMatch,
    /// Match any of these states.
    pub states: Vec<RequestState>,
    /// Match requests created before this time, in nanoseconds since the Unix epoch.
    pub before: Option<i64>,
    /// Match requests created after this time, in nanoseconds since the Unix epoch.
    pub after: Option<i64>,
    /// Match requests that have all of these metadata entries.
    pub meta: BTreeMap<String, String>,
    /// Maximum number of results.
    pub limit: usize,
}
