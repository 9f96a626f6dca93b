//! Routes that verify, replicate, register and unpin content, and retry or cancel queued work.
//!
//! A pin is a file's content, identified by its CID, together with the copies that it must have.
//!
//! Most operations have two routes: one takes a selection of CIDs and paths in its body, and the
//! other a single CID in its URL. Both build the same request and submit it as a job.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use cairnfs_volume::protocol::operations::http::{BackendReplicas, ReplicateToBackends};
use cairnfs_volume::protocol::operations::pin_requests::{AddPinRequests, PinRequest, PinRequests};
use cairnfs_volume::protocol::operations::pins::{
    GetPinStatus, PinsReplicated, PinsUnpinned, PinsVerified, ReplicatePins, Unpin, VerifyPins,
    What,
};
use cairnfs_volume::protocol::operations::queue::{
    CancelQueued, PinsCancelled, PinsRetried, RetryQueued,
};
use cairnfs_volume::protocol::operations::settings::GetSettings;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::ipfs_kit::fields::check_action;
use super::types::ProviderState;
use crate::api::action::{Action, IntoAction};
use crate::api::auth::Role;
use crate::api::change::ChangeRequest;
use crate::api::error::{Problem, ProblemCode, usage};
use crate::api::extract::{JsonBody, PathParam, QueryParams};
use crate::api::jobs::Job;
use crate::api::provider::Provider;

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
    /// Converts the selection to its form in a request. Fails if it is too long.
    fn selectors(self) -> Result<Vec<What>, Problem> {
        if self.cids.len() + self.paths.len() > MAX_PINS_PER_REQUEST {
            let text = format!("specify at most {MAX_PINS_PER_REQUEST} pins, or a directory");
            return Err(Problem::new(ProblemCode::Usage, text));
        }
        let paths = self.paths.into_iter().map(|path| What::Path(path.into_bytes()));
        Ok(self.cids.into_iter().map(What::Cid).chain(paths).collect())
    }

    /// Like [`Pins::selectors`], but fails if the selection is empty.
    fn required_selectors(self) -> Result<Vec<What>, Problem> {
        let selectors = self.selectors()?;
        if selectors.is_empty() {
            let text = "no pins specified: send {\"cids\": [..]} or {\"paths\": [..]}";
            return Err(Problem::new(ProblemCode::Usage, text));
        }
        Ok(selectors)
    }
}

/// Verify copies now by reading and hashing them (operator).
#[utoipa::path(post, path = "/api/replication/pins/verify", tag = "pins", request_body = Pins, responses((status = 200, body = PinsVerified), (status = 202, body = Job)))]
pub(super) async fn verify(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(pins): JsonBody<Pins>,
) -> Result<Response, Problem> {
    let request = VerifyPins::all_replicas(pins.required_selectors()?);
    change.submit(&provider, request).await
}

/// Verify the copies of one pin (operator).
#[utoipa::path(post, path = "/api/replication/pins/{cid}/verify", tag = "pins", params(("cid" = String, Path, description = "Root CID of the pin")), responses((status = 200, body = PinsVerified), (status = 202, body = Job)))]
pub(super) async fn verify_one(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
) -> Result<Response, Problem> {
    let request = VerifyPins::all_replicas(vec![What::Cid(cid)]);
    change.submit(&provider, request).await
}

/// The pins to replicate, and options.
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
    /// Several such backends. Cannot be combined with `to`.
    target_backends: Option<Vec<String>>,
    /// Also read back the copies on these backends, and repair bad ones.
    #[serde(default)]
    force: bool,
    /// Wait until the copies exist (default: only with `target_backends` or `force`).
    wait: Option<bool>,
}

/// Options for replicating one pin.
#[derive(Debug, Default, Deserialize, ToSchema)]
pub(super) struct ReplicateOptions {
    /// Backend on which to create a copy, even if none is missing.
    to: Option<String>,
    /// Several such backends. Cannot be combined with `to`.
    target_backends: Option<Vec<String>>,
    /// Also read back the copies on these backends, and repair bad ones.
    #[serde(default)]
    force: bool,
    /// Wait until the copies exist (default: only with `target_backends`, `backend_name` or
    /// `force`).
    wait: Option<bool>,
    /// IPFS Kit: `target_backends` with one backend.
    backend_name: Option<String>,
    /// IPFS Kit: `replicate`.
    action: Option<String>,
}

/// The result of replicating pins.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(super) struct ReplicationResult {
    /// Always true.
    success: bool,
    #[serde(flatten)]
    totals: PinsReplicated,
    /// The result for each of `target_backends`.
    backends: Option<Vec<BackendReplicas>>,
    /// Number of copies that `force` read back.
    verified: Option<u64>,
}

impl ReplicateOptions {
    /// Returns the request that replicates the pins which `selectors` name.
    fn into_request(self, selectors: Vec<What>) -> Result<Action, Problem> {
        let Self { to, target_backends, force, wait, backend_name, action } = self;
        check_action(action.as_deref(), &["replicate"])?;
        // Three fields can name the destination, and at most one of them may be used. The plain
        // request covers `to` without `force`; everything else needs the per-backend request.
        let mut backends = match (to, target_backends, backend_name) {
            (to, None, None) if !force => {
                let request = ReplicatePins { of: selectors, to, wait: wait.unwrap_or(false) };
                return Ok(request.into_action()?);
            }
            (single, None, None) | (None, None, single) => Vec::from_iter(single),
            (None, Some(several), None) => several,
            _ => return Err(usage("to, target_backends and backend_name are mutually exclusive")),
        };

        backends.sort();
        backends.dedup();
        let wait = wait.unwrap_or(true);
        if force && !wait {
            return Err(usage("force cannot be combined with `\"wait\": false`"));
        }
        Ok(ReplicateToBackends { of: selectors, backends, verify: force, wait }.into_action()?)
    }
}

/// Create missing copies now, skipping retry delays, or add copies on given backends (operator).
#[utoipa::path(post, path = "/api/replication/pins/replicate", tag = "pins", request_body = ReplicateRequest, responses((status = 200, body = ReplicationResult), (status = 202, body = Job)))]
pub(super) async fn replicate(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(body): JsonBody<ReplicateRequest>,
) -> Result<Response, Problem> {
    let ReplicateRequest { cids, paths, to, target_backends, force, wait } = body;
    let options = ReplicateOptions { to, target_backends, force, wait, ..Default::default() };
    let request = options.into_request(Pins { cids, paths }.required_selectors()?)?;
    change.submit_with_success(&provider, request).await
}

/// Create the missing copies of one pin now, or add copies on given backends (operator).
#[utoipa::path(post, path = "/api/replication/pins/{cid}/replicate", tag = "pins", params(("cid" = String, Path, description = "Root CID of the pin")), request_body = ReplicateOptions, responses((status = 200, body = ReplicationResult), (status = 202, body = Job)))]
pub(super) async fn replicate_one(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
    JsonBody(options): JsonBody<ReplicateOptions>,
) -> Result<Response, Problem> {
    let request = options.into_request(vec![What::Cid(cid)])?;
    change.submit_with_success(&provider, request).await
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

/// Runs `request`. The operation's error names the command's `--files` flag, so the hint gives the
/// API's equivalent.
async fn submit_unpin(
    provider: &Arc<Provider>,
    change: ChangeRequest,
    request: Unpin,
) -> Result<Response, Problem> {
    let has_cid_without_files =
        !request.files && request.of.iter().any(|selector| matches!(selector, What::Cid(_)));
    match change.submit(provider, request).await {
        Err(problem) if has_cid_without_files && problem.code == ProblemCode::Usage => {
            Err(problem.hint("to unpin every file that has a CID, send {\"files\": true}"))
        }
        outcome => outcome,
    }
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
    submit_unpin(&provider, change, request).await
}

/// Options for unpinning one CID.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct UnpinOptions {
    /// Unpin every file with this content. Otherwise a CID that files use is rejected.
    files: Option<bool>,
    /// Report the effect without changing anything.
    dry_run: Option<bool>,
}

/// The same options in the query string.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct UnpinParams {
    /// Same as `files` in the body.
    files: Option<bool>,
    /// Same as `dry_run` in the body.
    dry_run: Option<bool>,
}

/// Returns a flag that the query string, the body or both may set.
fn merge_flag(name: &str, query: Option<bool>, body: Option<bool>) -> Result<bool, Problem> {
    if query.is_some() && body.is_some() && query != body {
        return Err(usage(format!("`{name}` has different values in the query and the body")));
    }
    Ok(query.or(body).unwrap_or(false))
}

/// Unpin one CID; without `files`, fails if any file uses it (admin).
#[utoipa::path(post, path = "/api/replication/pins/{cid}/unpin", tag = "pins", params(("cid" = String, Path, description = "Root CID of the pin"), UnpinParams), request_body = UnpinOptions, responses((status = 200, body = PinsUnpinned), (status = 202, body = Job)))]
pub(super) async fn unpin_one(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
    QueryParams(query): QueryParams<UnpinParams>,
    JsonBody(body): JsonBody<UnpinOptions>,
) -> Result<Response, Problem> {
    let request = Unpin {
        of: vec![What::Cid(cid)],
        files: merge_flag("files", query.files, body.files)?,
        dry_run: merge_flag("dry_run", query.dry_run, body.dry_run)?,
    };
    submit_unpin(&provider, change, request).await
}

/// The content to register.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Registered)]
pub(super) struct RegisterRequest {
    /// Root CIDs of the content: 1 to 1,000.
    cids: Vec<String>,
}

/// Register several CIDs, all or none. Each CID becomes a request in `/psa/pins` (admin).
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
    change.submit(&provider, request).await
}

/// The options that IPFS Kit clients send when they register a pin.
#[derive(Debug, Deserialize, ToSchema)]
pub(super) struct RegisterOptions {
    /// Must equal the target that the content's policy already has.
    target_replicas: Option<u64>,
    /// Must be 1: the queue is ordered by risk.
    priority: Option<u64>,
    /// `register`.
    action: Option<String>,
}

/// A registered pin.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct RegisteredPin {
    /// Always true.
    success: bool,
    #[serde(flatten)]
    request: PinRequest,
}

/// Returns the target number of copies that `cid` has, or would have as a new pin.
async fn target_copies(provider: &Provider, cid: &str) -> Result<u64, Problem> {
    let existing_pin =
        match provider.call(GetPinStatus { of: vec![What::Cid(cid.to_owned())] }).await {
            Ok(status) => status.into_stored(),
            Err(problem) if problem.code == ProblemCode::NotFound => None,
            Err(problem) => return Err(problem),
        };
    match existing_pin {
        Some(pin) => Ok(pin.details.target),
        None => Ok(provider.call(GetSettings {}).await?.values.target.into()),
    }
}

/// Register a CID (admin). If a file in the volume has it, it is `pinned` at once. Otherwise a Kubo
/// backend fetches it into `pinned/`, and `GET /psa/pins/{id}` reports the progress.
#[utoipa::path(post, path = "/api/replication/pins/{cid}/register", tag = "pins", params(("cid" = String, Path, description = "Root CID of the pin")), request_body = RegisterOptions, responses((status = 200, body = RegisteredPin), (status = 202, body = Job)))]
pub(super) async fn register(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
    JsonBody(options): JsonBody<RegisterOptions>,
) -> Result<Response, Problem> {
    change.need(Role::Admin)?;
    check_action(options.action.as_deref(), &["register"])?;
    if options.priority.is_some_and(|priority| priority != 1) {
        return Err(usage("priority must be 1: Cairn replicates the pins most at risk first"));
    }

    if let Some(requested) = options.target_replicas {
        let target = target_copies(&provider, &cid).await?;
        if requested != target {
            return Err(usage(format!(
                "target_replicas is {requested}, but the policy's target is {target}; Cairn sets \
                 the number of copies by path, not by CID"
            ))
            .hint("PUT /api/policies with a `path` changes the target of a file or directory"));
        }
    }

    let respond = |mut added: PinRequests| match added.results.pop() {
        Some(request) => Ok(RegisteredPin { success: true, request }),
        None => Err(Problem::new(ProblemCode::Failed, "the pin request was not stored")),
    };
    let request = AddPinRequests { cids: vec![cid] };
    change.submit_with(&provider, request, respond).await
}

/// Retry delayed or cancelled replication now. An empty selection retries everything (operator).
#[utoipa::path(post, path = "/api/replication/queue/retry", tag = "queue", request_body = Pins, responses((status = 200, body = PinsRetried), (status = 202, body = Job)))]
pub(super) async fn retry(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(pins): JsonBody<Pins>,
) -> Result<Response, Problem> {
    let request = RetryQueued { of: pins.selectors()? };
    change.submit(&provider, request).await
}

/// Retry the replication of one pin now (operator).
#[utoipa::path(post, path = "/api/replication/queue/{cid}/retry", tag = "queue", params(("cid" = String, Path, description = "Root CID of the pin")), responses((status = 200, body = PinsRetried), (status = 202, body = Job)))]
pub(super) async fn retry_one(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
) -> Result<Response, Problem> {
    let request = RetryQueued { of: vec![What::Cid(cid)] };
    change.submit(&provider, request).await
}

/// Suspend the replication of one pin for a day (operator).
#[utoipa::path(post, path = "/api/replication/queue/{cid}/cancel", tag = "queue", params(("cid" = String, Path, description = "Root CID of the pin")), responses((status = 200, body = PinsCancelled), (status = 202, body = Job)))]
pub(super) async fn cancel_one(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
) -> Result<Response, Problem> {
    let request = CancelQueued { of: vec![What::Cid(cid)] };
    change.submit(&provider, request).await
}

/// Suspend the replication of the selected pins for a day (operator).
#[utoipa::path(post, path = "/api/replication/queue/cancel", tag = "queue", request_body = Pins, responses((status = 200, body = PinsCancelled), (status = 202, body = Job)))]
pub(super) async fn cancel(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(pins): JsonBody<Pins>,
) -> Result<Response, Problem> {
    let request = CancelQueued { of: pins.required_selectors()? };
    change.submit(&provider, request).await
}
