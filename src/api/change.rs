//! Extracts the caller and idempotency key of a mutating request, and builds its response.

use std::sync::Arc;

use axum::Json;
use axum::extract::FromRequestParts;
use axum::http::header::LOCATION;
use axum::http::request::Parts;
use axum::http::{HeaderName, StatusCode};
use axum::response::{IntoResponse, Response};

use super::auth::{Caller, Role};
use super::error::{Problem, ProblemCode};
use super::jobs::Changed;
use super::provider::Provider;
use crate::protocol::request::IntoMessage;

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// The caller of a mutation and its optional `Idempotency-Key`.
pub(super) struct ChangeRequest {
    caller: Caller,
    key: Option<String>,
}

impl<S: Send + Sync> FromRequestParts<S> for ChangeRequest {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let caller = parts.extensions.get::<Caller>().cloned();
        let anonymous = || Problem::new(ProblemCode::Unauthenticated, "authentication required");
        let key = parts
            .headers
            .get(IDEMPOTENCY_KEY)
            .map(|key| String::from_utf8_lossy(key.as_bytes()).into_owned());
        Ok(Self { caller: caller.ok_or_else(anonymous)?, key })
    }
}

impl ChangeRequest {
    /// Runs `request` if the caller has `role`. Responds with 200 and the result, or with 202 and
    /// the job if it is still running.
    pub async fn submit(
        self,
        provider: &Arc<Provider>,
        role: Role,
        (what, request): (&str, impl IntoMessage),
    ) -> Result<Response, Problem> {
        self.caller.need(role)?;
        match provider.change(&self.caller, (what, request), self.key.as_deref()).await? {
            Changed::Done(value) => Ok(Json(value).into_response()),
            Changed::Runs(job) => {
                let at = format!("/api/jobs/{}", job.id);
                Ok((StatusCode::ACCEPTED, [(LOCATION, at)], Json(job)).into_response())
            }
        }
    }
}
