//! Extracts the caller and idempotency key of a mutating request, and builds its response.
//!
//! A change runs as a job. If the job finishes soon, the client gets its result; otherwise it gets
//! the job's URL to poll. The idempotency key lets a client retry without starting a second job.

use std::sync::Arc;

use axum::Json;
use axum::extract::FromRequestParts;
use axum::http::header::LOCATION;
use axum::http::request::Parts;
use axum::http::{HeaderName, StatusCode};
use axum::response::{IntoResponse, Response};
use cairnfs_volume::protocol::outcome::Verdict;
use cairnfs_volume::protocol::request::decode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use utoipa::ToSchema;

use super::action::IntoAction;
use super::auth::{Caller, Role};
use super::error::{Problem, ProblemCode};
use super::jobs::{ChangeOutcome, IdempotencyKey};
use super::provider::Provider;

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// The caller of a mutation and its optional `Idempotency-Key`.
pub(super) struct ChangeRequest {
    caller: Caller,
    key: Option<String>,
    /// Identifies the request for `key`. The default is the operation that the request becomes.
    fingerprint: Option<String>,
}

impl<S: Send + Sync> FromRequestParts<S> for ChangeRequest {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let caller = parts.extensions.get::<Caller>().cloned();
        let unauthenticated =
            || Problem::new(ProblemCode::Unauthenticated, "authentication required");
        let key = parts
            .headers
            .get(IDEMPOTENCY_KEY)
            .map(|key| String::from_utf8_lossy(key.as_bytes()).into_owned());
        Ok(Self { caller: caller.ok_or_else(unauthenticated)?, key, fingerprint: None })
    }
}

/// A result with the `success` field that IPFS Kit clients check.
#[derive(Serialize, ToSchema)]
pub(crate) struct Checked<T> {
    /// False if the result reports damage or an omission, for which a command would fail.
    success: bool,
    #[serde(flatten)]
    result: T,
}

impl ChangeRequest {
    /// Checks the caller's role before a handler does other work.
    pub fn need(&self, role: Role) -> Result<(), Problem> {
        self.caller.need(role)
    }

    /// Makes `body`, instead of the operation, identify a retry. Use this if the operation is
    /// derived from the volume's current state, because it then differs after the first attempt.
    pub fn identified_by(self, body: &impl std::fmt::Debug) -> Self {
        Self { fingerprint: Some(format!("{body:?}")), ..self }
    }

    /// Like [`ChangeRequest::submit`], and adds `success` to a 200 response.
    pub async fn submit_with_success(
        self,
        provider: &Arc<Provider>,
        request: impl IntoAction,
    ) -> Result<Response, Problem> {
        let action = request.into_action()?;
        let describe = action.describe;
        let respond = |result: Value| {
            let success =
                describe(&result).is_none_or(|outcome| outcome.verdict() != Verdict::Failure);
            Ok(Checked { success, result })
        };
        self.submit_with(provider, action, respond).await
    }

    /// Runs `request` if the caller may. Responds with 200 and the result, or with 202 and
    /// the job if it is still running.
    pub async fn submit(
        self,
        provider: &Arc<Provider>,
        request: impl IntoAction,
    ) -> Result<Response, Problem> {
        self.submit_with(provider, request, Ok::<Value, _>).await
    }

    /// Like [`ChangeRequest::submit`], but `respond` converts the result for a 200 response.
    pub async fn submit_with<R: DeserializeOwned, T: Serialize>(
        self,
        provider: &Arc<Provider>,
        request: impl IntoAction,
        respond: impl FnOnce(R) -> Result<T, Problem> + Send,
    ) -> Result<Response, Problem> {
        let fingerprint = self.fingerprint.as_deref();
        let key = self.key.as_deref().map(|key| IdempotencyKey { key, fingerprint });
        match provider.change(&self.caller, request, key).await? {
            ChangeOutcome::Done(value) => Ok(Json(respond(decode(value)?)?).into_response()),
            ChangeOutcome::Running(job) => {
                let location = format!("/api/jobs/{}", job.id);
                Ok((StatusCode::ACCEPTED, [(LOCATION, location)], Json(job)).into_response())
            }
        }
    }
}
