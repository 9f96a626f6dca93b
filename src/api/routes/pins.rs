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
use crate::protocol::pin_requests::{PinRequests, WantedPin};
use crate::protocol::pins::What;
use crate::protocol::released::command::Command;
use crate::protocol::released::pin_requests::RequestCommand;
use crate::protocol::released::pins::{PinCommand, QueueCommand};

/// Named in one request, at most.
const MAX_PINS_PER_REQUEST: usize = 1000;

/// Which pins. A path stands for all files below it.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Pins {
    /// Roots of contents.
    #[serde(default)]
    cids: Vec<String>,
    /// From the volume's root.
    #[serde(default)]
    paths: Vec<String>,
}

impl Pins {
    fn all(self) -> Result<Vec<What>, Problem> {
        if self.cids.len() + self.paths.len() > MAX_PINS_PER_REQUEST {
            let text = format!("name at most {MAX_PINS_PER_REQUEST} at a time, or a directory");
            return Err(Problem::new(ProblemCode::Usage, text));
        }
        let paths = self.paths.into_iter().map(|path| What::Path(path.into_bytes()));
        Ok(self.cids.into_iter().map(What::Cid).chain(paths).collect())
    }

    fn some(self) -> Result<Vec<What>, Problem> {
        let all = self.all()?;
        if all.is_empty() {
            let text = "name some: {\"cids\": [..]} or {\"paths\": [..]}";
            return Err(Problem::new(ProblemCode::Usage, text));
        }
        Ok(all)
    }
}

fn verify_command(of: Vec<What>) -> (&'static str, Command) {
    let pin = PinCommand::Verify { of, backend: None, audit: false, older_s: None, wait: true };
    ("verify pins", Command::Pin { pin })
}

fn replicate_command(of: Vec<What>, to: Option<String>) -> (&'static str, Command) {
    ("replicate pins", Command::Pin { pin: PinCommand::Replicate { of, to, wait: false } })
}

/// Read copies back and hash them, now (operator).
#[utoipa::path(post, path = "/api/replication/pins/verify", tag = "pins", request_body = Pins, responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn verify(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(pins): JsonBody<Pins>,
) -> Result<Response, Problem> {
    change.submit(&provider, Role::Operator, verify_command(pins.some()?)).await
}

/// The same of one pin (operator).
#[utoipa::path(post, path = "/api/replication/pins/{cid}/verify", tag = "pins", params(("cid" = String, Path, description = "The content's root")), responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn verify_one(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
) -> Result<Response, Problem> {
    change.submit(&provider, Role::Operator, verify_command(vec![What::Cid(cid)])).await
}

/// Which pins, and where to.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Replicated)]
pub(super) struct ReplicateRequest {
    /// Roots of contents.
    #[serde(default)]
    cids: Vec<String>,
    /// From the volume's root.
    #[serde(default)]
    paths: Vec<String>,
    /// A backend that is to have a copy, whether one is missing or not.
    to: Option<String>,
}

/// Make the copies that are missing, without waiting for the end of pauses, or one more at a
/// place (operator).
#[utoipa::path(post, path = "/api/replication/pins/replicate", tag = "pins", request_body = ReplicateRequest, responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn replicate(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(ReplicateRequest { cids, paths, to }): JsonBody<ReplicateRequest>,
) -> Result<Response, Problem> {
    let of = Pins { cids, paths }.some()?;
    change.submit(&provider, Role::Operator, replicate_command(of, to)).await
}

/// The same of one pin (operator).
#[utoipa::path(post, path = "/api/replication/pins/{cid}/replicate", tag = "pins", params(("cid" = String, Path, description = "The content's root")), responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn replicate_one(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
) -> Result<Response, Problem> {
    change.submit(&provider, Role::Operator, replicate_command(vec![What::Cid(cid)], None)).await
}

/// Which pins are to go, and how.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Unpinned)]
pub(super) struct UnpinRequest {
    /// Roots of contents.
    #[serde(default)]
    cids: Vec<String>,
    /// From the volume's root.
    #[serde(default)]
    paths: Vec<String>,
    /// A CID stands for every file that has it; without this, one that files have is refused.
    #[serde(default)]
    files: bool,
    /// Only say what would become of them.
    #[serde(default)]
    dry_run: bool,
}

/// End the wish for copies elsewhere: one proven copy stays (admin).
#[utoipa::path(post, path = "/api/replication/pins/unpin", tag = "pins", request_body = UnpinRequest, responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn unpin(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(params): JsonBody<UnpinRequest>,
) -> Result<Response, Problem> {
    let UnpinRequest { cids, paths, files, dry_run } = params;
    let pin = PinCommand::Unpin { of: Pins { cids, paths }.some()?, files, dry_run };
    change.submit(&provider, Role::Admin, ("unpin", Command::Pin { pin })).await
}

/// The same of one pin; refused while files have it (admin).
#[utoipa::path(post, path = "/api/replication/pins/{cid}/unpin", tag = "pins", params(("cid" = String, Path, description = "The content's root")), responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn unpin_one(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
) -> Result<Response, Problem> {
    let pin = PinCommand::Unpin { of: vec![What::Cid(cid)], files: false, dry_run: false };
    change.submit(&provider, Role::Admin, ("unpin", Command::Pin { pin })).await
}

/// Contents of others.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Registered)]
pub(super) struct RegisterRequest {
    /// Their roots: 1 to 1,000.
    cids: Vec<String>,
}

/// Keep contents of others, all or none; each is a request of `/psa/pins` (admin).
#[utoipa::path(post, path = "/api/replication/pins/register", tag = "pins", request_body = RegisterRequest, responses((status = 200, body = PinRequests), (status = 202, body = Job)))]
pub(super) async fn register_all(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(RegisterRequest { cids }): JsonBody<RegisterRequest>,
) -> Result<Response, Problem> {
    if cids.is_empty() || cids.len() > MAX_PINS_PER_REQUEST {
        let text = format!("name 1 to {MAX_PINS_PER_REQUEST}: {{\"cids\": [..]}}");
        return Err(Problem::new(ProblemCode::Usage, text));
    }
    let request = RequestCommand::AddAll { cids };
    change.submit(&provider, Role::Admin, ("register pins", Command::Requests { request })).await
}

/// Keep content of others: a Kubo of the volume gets it, and it is a file or directory in
/// `pinned/` (admin). `GET /psa/pins/{id}` says how far it is.
#[utoipa::path(post, path = "/api/replication/pins/{cid}/register", tag = "pins", params(("cid" = String, Path, description = "The content's root")), responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn register(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
) -> Result<Response, Problem> {
    let pin = WantedPin { cid, name: None, origins: None, meta: None };
    let request = RequestCommand::Add { pin, replaces: None };
    change.submit(&provider, Role::Admin, ("register a pin", Command::Requests { request })).await
}

/// Try again now what waits for the end of a pause, or was cancelled; without names, all
/// (operator).
#[utoipa::path(post, path = "/api/replication/queue/retry", tag = "queue", request_body = Pins, responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn retry(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(pins): JsonBody<Pins>,
) -> Result<Response, Problem> {
    let queue = QueueCommand::Retry { of: pins.all()? };
    change.submit(&provider, Role::Operator, ("retry", Command::Queue { queue })).await
}

/// The same of one (operator).
#[utoipa::path(post, path = "/api/replication/queue/{cid}/retry", tag = "queue", params(("cid" = String, Path, description = "The content's root")), responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn retry_one(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
) -> Result<Response, Problem> {
    let queue = QueueCommand::Retry { of: vec![What::Cid(cid)] };
    change.submit(&provider, Role::Operator, ("retry", Command::Queue { queue })).await
}

/// Leave what one lacks alone for a day (operator).
#[utoipa::path(post, path = "/api/replication/queue/{cid}/cancel", tag = "queue", params(("cid" = String, Path, description = "The content's root")), responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn cancel_one(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
) -> Result<Response, Problem> {
    let queue = QueueCommand::Cancel { of: vec![What::Cid(cid)] };
    change.submit(&provider, Role::Operator, ("cancel", Command::Queue { queue })).await
}

/// Leave what these lack alone for a day (operator).
#[utoipa::path(post, path = "/api/replication/queue/cancel", tag = "queue", request_body = Pins, responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn cancel(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(pins): JsonBody<Pins>,
) -> Result<Response, Problem> {
    let queue = QueueCommand::Cancel { of: pins.some()? };
    change.submit(&provider, Role::Operator, ("cancel", Command::Queue { queue })).await
}
