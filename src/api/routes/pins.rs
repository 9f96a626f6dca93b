//! Routes that verify, replicate, register and unpin content, and retry or cancel queued work.

use axum::extract::State;
use axum::response::Response;
use serde::Deserialize;
use utoipa::ToSchema;

use super::types::ProviderState;
use crate::api::auth::Role;
use crate::api::change::ChangeRequest;
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::{JsonBody, PathParam};
use crate::api::jobs::Job;
use crate::protocol::operations::pin_requests::{
    AddPinRequest, AddPinRequests, PinRequest, PinRequests, WantedPin,
};
use crate::protocol::operations::pins::{
    PinsReplicated, PinsUnpinned, PinsVerified, ReplicatePins, Unpin, VerifyPins, What,
};
use crate::protocol::operations::queue::{CancelQueued, PinsCancelled, PinsRetried, RetryQueued};

/// Maximum number of CIDs and paths in one request.
const MAX_PINS_PER_REQUEST: usize = 1000;

/// A selection of pins. A directory selects all files under it.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Pins {
    /// Root CIDs of the content.
    #[serde(default)]
    cids: Vec<String>,
    /// Paths relative to the volume root.
    #[serde(default)]
    paths: Vec<String>,
}

impl Pins {
    fn selectors(self) -> Result<Vec<What>, Problem> {
        if self.cids.len() + self.paths.len() > MAX_PINS_PER_REQUEST {
            let text = format!("specify at most {MAX_PINS_PER_REQUEST} pins, or a directory");
            return Err(Problem::new(ProblemCode::Usage, text));
        }
        let paths = self.paths.into_iter().map(|path| What::Path(path.into_bytes()));
        Ok(self.cids.into_iter().map(What::Cid).chain(paths).collect())
    }

    fn required_selectors(self) -> Result<Vec<What>, Problem> {
        let all = self.selectors()?;
        if all.is_empty() {
            let text = "no pins specified: send {\"cids\": [..]} or {\"paths\": [..]}";
            return Err(Problem::new(ProblemCode::Usage, text));
        }
        Ok(all)
    }
}

fn verify_change(of: Vec<What>) -> (&'static str, VerifyPins) {
    ("verify pins", VerifyPins::all_replicas(of))
}

fn replicate_change(of: Vec<What>, to: Option<String>) -> (&'static str, ReplicatePins) {
    ("replicate pins", ReplicatePins { of, to, wait: false })
}

/// Verify copies now by reading and hashing them (operator).
#[utoipa::path(post, path = "/api/replication/pins/verify", tag = "pins", request_body = Pins, responses((status = 200, body = PinsVerified), (status = 202, body = Job)))]
pub(super) async fn verify(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(pins): JsonBody<Pins>,
) -> Result<Response, Problem> {
    change.submit(&provider, Role::Operator, verify_change(pins.required_selectors()?)).await
}

/// Verify the copies of one pin (operator).
#[utoipa::path(post, path = "/api/replication/pins/{cid}/verify", tag = "pins", params(("cid" = String, Path, description = "Root CID of the pin")), responses((status = 200, body = PinsVerified), (status = 202, body = Job)))]
pub(super) async fn verify_one(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
) -> Result<Response, Problem> {
    change.submit(&provider, Role::Operator, verify_change(vec![What::Cid(cid)])).await
}

/// The pins to replicate and an optional destination.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Replicated)]
pub(super) struct ReplicateRequest {
    /// Root CIDs of the content.
    #[serde(default)]
    cids: Vec<String>,
    /// Paths relative to the volume root.
    #[serde(default)]
    paths: Vec<String>,
    /// Backend on which to create a copy, even if none is missing.
    to: Option<String>,
}

/// Create missing copies now, skipping retry delays, or add a copy on a given backend (operator).
#[utoipa::path(post, path = "/api/replication/pins/replicate", tag = "pins", request_body = ReplicateRequest, responses((status = 200, body = PinsReplicated), (status = 202, body = Job)))]
pub(super) async fn replicate(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(ReplicateRequest { cids, paths, to }): JsonBody<ReplicateRequest>,
) -> Result<Response, Problem> {
    let of = Pins { cids, paths }.required_selectors()?;
    change.submit(&provider, Role::Operator, replicate_change(of, to)).await
}

/// Create the missing copies of one pin now (operator).
#[utoipa::path(post, path = "/api/replication/pins/{cid}/replicate", tag = "pins", params(("cid" = String, Path, description = "Root CID of the pin")), responses((status = 200, body = PinsReplicated), (status = 202, body = Job)))]
pub(super) async fn replicate_one(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
) -> Result<Response, Problem> {
    change.submit(&provider, Role::Operator, replicate_change(vec![What::Cid(cid)], None)).await
}

/// The pins to unpin, and options.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Unpinned)]
pub(super) struct UnpinRequest {
    /// Root CIDs of the content.
    #[serde(default)]
    cids: Vec<String>,
    /// Paths relative to the volume root.
    #[serde(default)]
    paths: Vec<String>,
    /// Apply a CID to every file with that content. Otherwise a CID that files use is rejected.
    #[serde(default)]
    files: bool,
    /// Report the effect without changing anything.
    #[serde(default)]
    dry_run: bool,
}

/// Stop replicating pins and keep one verified copy (admin).
#[utoipa::path(post, path = "/api/replication/pins/unpin", tag = "pins", request_body = UnpinRequest, responses((status = 200, body = PinsUnpinned), (status = 202, body = Job)))]
pub(super) async fn unpin(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(params): JsonBody<UnpinRequest>,
) -> Result<Response, Problem> {
    let UnpinRequest { cids, paths, files, dry_run } = params;
    let request = Unpin { of: Pins { cids, paths }.required_selectors()?, files, dry_run };
    change.submit(&provider, Role::Admin, ("unpin", request)).await
}

/// Unpin one CID; fails if any file uses it (admin).
#[utoipa::path(post, path = "/api/replication/pins/{cid}/unpin", tag = "pins", params(("cid" = String, Path, description = "Root CID of the pin")), responses((status = 200, body = PinsUnpinned), (status = 202, body = Job)))]
pub(super) async fn unpin_one(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
) -> Result<Response, Problem> {
    let request = Unpin { of: vec![What::Cid(cid)], files: false, dry_run: false };
    change.submit(&provider, Role::Admin, ("unpin", request)).await
}

/// External content to pin.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Registered)]
pub(super) struct RegisterRequest {
    /// Root CIDs of the content: 1 to 1,000.
    cids: Vec<String>,
}

/// Pin external content, all or none. Each CID becomes a request in `/psa/pins` (admin).
#[utoipa::path(post, path = "/api/replication/pins/register", tag = "pins", request_body = RegisterRequest, responses((status = 200, body = PinRequests), (status = 202, body = Job)))]
pub(super) async fn register_all(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(RegisterRequest { cids }): JsonBody<RegisterRequest>,
) -> Result<Response, Problem> {
    if cids.is_empty() || cids.len() > MAX_PINS_PER_REQUEST {
        let text = format!("specify 1 to {MAX_PINS_PER_REQUEST} CIDs: {{\"cids\": [..]}}");
        return Err(Problem::new(ProblemCode::Usage, text));
    }
    let request = AddPinRequests { cids };
    change.submit(&provider, Role::Admin, ("register pins", request)).await
}

/// Pin external content: one of the volume's Kubo backends fetches it, and it appears under
/// `pinned/` (admin). `GET /psa/pins/{id}` reports the progress.
#[utoipa::path(post, path = "/api/replication/pins/{cid}/register", tag = "pins", params(("cid" = String, Path, description = "Root CID of the pin")), responses((status = 200, body = PinRequest), (status = 202, body = Job)))]
pub(super) async fn register(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
) -> Result<Response, Problem> {
    let pin = WantedPin { cid, name: None, origins: None, meta: None };
    let request = AddPinRequest { pin, replaces: None };
    change.submit(&provider, Role::Admin, ("register a pin", request)).await
}

/// Retry delayed or cancelled replication now. An empty selection retries everything (operator).
#[utoipa::path(post, path = "/api/replication/queue/retry", tag = "queue", request_body = Pins, responses((status = 200, body = PinsRetried), (status = 202, body = Job)))]
pub(super) async fn retry(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(pins): JsonBody<Pins>,
) -> Result<Response, Problem> {
    let request = RetryQueued { of: pins.selectors()? };
    change.submit(&provider, Role::Operator, ("retry", request)).await
}

/// Retry the replication of one pin now (operator).
#[utoipa::path(post, path = "/api/replication/queue/{cid}/retry", tag = "queue", params(("cid" = String, Path, description = "Root CID of the pin")), responses((status = 200, body = PinsRetried), (status = 202, body = Job)))]
pub(super) async fn retry_one(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
) -> Result<Response, Problem> {
    let request = RetryQueued { of: vec![What::Cid(cid)] };
    change.submit(&provider, Role::Operator, ("retry", request)).await
}

/// Suspend the replication of one pin for a day (operator).
#[utoipa::path(post, path = "/api/replication/queue/{cid}/cancel", tag = "queue", params(("cid" = String, Path, description = "Root CID of the pin")), responses((status = 200, body = PinsCancelled), (status = 202, body = Job)))]
pub(super) async fn cancel_one(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
) -> Result<Response, Problem> {
    let request = CancelQueued { of: vec![What::Cid(cid)] };
    change.submit(&provider, Role::Operator, ("cancel", request)).await
}

/// Suspend the replication of the selected pins for a day (operator).
#[utoipa::path(post, path = "/api/replication/queue/cancel", tag = "queue", request_body = Pins, responses((status = 200, body = PinsCancelled), (status = 202, body = Job)))]
pub(super) async fn cancel(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(pins): JsonBody<Pins>,
) -> Result<Response, Problem> {
    let request = CancelQueued { of: pins.required_selectors()? };
    change.submit(&provider, Role::Operator, ("cancel", request)).await
}
