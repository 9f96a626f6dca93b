//! Requests to keep content of others, as the IPFS Pinning Service API 1.0.0 has them
//! (ipfs.github.io/pinning-services-api-spec).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// What is to be kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WantedPin {
    /// Its CID.
    pub cid: String,
    /// What it is called.
    #[serde(default)]
    pub name: Option<String>,
    /// Peers that have it, as multiaddresses.
    #[serde(default)]
    pub origins: Option<Vec<String>>,
    /// Whatever who asks wants to find again.
    #[serde(default)]
    pub meta: Option<BTreeMap<String, String>>,
}

/// How far a request is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum RequestState {
    /// It waits for its turn.
    Queued,
    /// It is being fetched.
    Pinning,
    /// It is in the volume.
    Pinned,
    /// It is not; `info` says why.
    Failed,
}

/// A request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PinRequest {
    /// Its id.
    pub requestid: String,
    /// How far it is.
    pub status: RequestState,
    /// When it came; RFC 3339.
    pub created: String,
    /// What was asked for.
    pub pin: WantedPin,
    /// Peers that fetch it, to go to.
    pub delegates: Vec<String>,
    /// `path` in the volume, `status_details` for what failed.
    pub info: BTreeMap<String, String>,
}

/// A page of requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PinRequests {
    /// All that match, on this page or not.
    pub count: u64,
    /// The newest first.
    pub results: Vec<PinRequest>,
}

/// How a name is compared.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum NameMatch {
    /// The same.
    #[default]
    Exact,
    /// The same, whatever the case.
    Iexact,
    /// A part of it.
    Partial,
    /// A part of it, whatever the case.
    Ipartial,
}

/// Which requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestFilter {
    /// Of these CIDs; none: of all.
    pub cids: Vec<String>,
    /// Called so.
    pub name: Option<String>,
    /// How that is meant.
    pub matching: NameMatch,
    /// That are so far.
    pub states: Vec<RequestState>,
    /// That came before then (nanoseconds since 1970).
    pub before: Option<i64>,
    /// That came after then.
    pub after: Option<i64>,
    /// With all of these.
    pub meta: BTreeMap<String, String>,
    /// At most so many.
    pub limit: usize,
}
