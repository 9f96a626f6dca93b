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
use cairnfs_volume::protocol::request::{IntoMessage, decode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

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
#[derive(Serialize)]
struct Succeeded {
    success: bool,
    #[serde(flatten)]
    result: Map<String, Value>,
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

    /// Like [`ChangeRequest::submit`], and adds `"success": true` to a 200 response.
    pub async fn submit_with_success(
        self,
        provider: &Arc<Provider>,
        role: Role,
        description: &str,
        request: impl IntoMessage,
    ) -> Result<Response, Problem> {
        self.submit_with(provider, role, description, request, |result| {
            Ok(Succeeded { success: true, result })
        })
        .await
    }

    /// Runs `request` if the caller has `role`. Responds with 200 and the result, or with 202 and
    /// the job if it is still running.
    pub async fn submit(
        self,
        provider: &Arc<Provider>,
        role: Role,
        description: &str,
        request: impl IntoMessage,
    ) -> Result<Response, Problem> {
        self.submit_with(provider, role, description, request, Ok::<Value, _>).await
    }

    /// Like [`ChangeRequest::submit`], but `respond` converts the result for a 200 response.
    pub async fn submit_with<R: DeserializeOwned, T: Serialize>(
        self,
        provider: &Arc<Provider>,
        role: Role,
        description: &str,
        request: impl IntoMessage,
        respond: impl FnOnce(R) -> Result<T, Problem> + Send,
    ) -> Result<Response, Problem> {
        self.caller.need(role)?;
        let fingerprint = self.fingerprint.as_deref();
        let key = self.key.as_deref().map(|key| IdempotencyKey { key, fingerprint });
        match provider.change(&self.caller, description, request, key).await? {
            ChangeOutcome::Done(value) => Ok(Json(respond(decode(value)?)?).into_response()),
            ChangeOutcome::Running(job) => {
                let location = format!("/api/jobs/{}", job.id);
                Ok((StatusCode::ACCEPTED, [(LOCATION, location)], Json(job)).into_response())
            }
        }
    }
}
