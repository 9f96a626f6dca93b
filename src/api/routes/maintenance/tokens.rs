//! Routes that list, create and revoke API tokens.
//!
//! These changes do not run as jobs, because every viewer can read the result of a job.

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use cairnfs_volume::protocol::auth::{
    CreateToken, CreatedToken, DelegateToken, ListTokens, RevokeToken, RevokedToken, Tokens,
};
use serde::Deserialize;
use utoipa::ToSchema;

use crate::api::auth::{Caller, Role};
use crate::api::error::{Problem, ProblemCode, usage};
use crate::api::extract::{JsonBody, PathParam};
use crate::api::quantity::Quantity;
use crate::api::routes::types::{JsonResult, ProviderState};

/// List the tokens, without their secrets (admin).
#[utoipa::path(get, path = "/api/tokens", tag = "tokens", responses((status = 200, body = Tokens)))]
pub(crate) async fn list(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
) -> JsonResult<Tokens> {
    caller.need_all_files()?;
    provider.call(ListTokens {}).await.map(Json)
}

/// The token to create.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct CreateTokenRequest {
    /// A unique name: up to 64 letters, digits, `-`, `_`, `.` and `@`.
    name: String,
    /// The role that the token grants (default: `viewer`).
    role: Option<Role>,
    /// Lifetime, in seconds or with a unit (default: as long as the caller's own token).
    lasts: Option<Quantity>,
    /// Local user whose file permissions apply to the token.
    user: Option<String>,
}

/// Create a token, which cannot outlive the caller's own (admin). Only this response has its secret.
#[utoipa::path(post, path = "/api/tokens", tag = "tokens", request_body = CreateTokenRequest, responses((status = 201, description = "The token was created", body = CreatedToken)))]
pub(crate) async fn create(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    JsonBody(CreateTokenRequest { name, role, lasts, user }): JsonBody<CreateTokenRequest>,
) -> Result<(StatusCode, Json<CreatedToken>), Problem> {
    // An admin that is bound to no user has every right that a token can grant.
    caller.need_all_files()?;
    let lasts_s = lasts.map(|lasts| lasts.seconds("lasts")).transpose()?;
    if lasts_s == Some(0) {
        return Err(usage("lasts: the lifetime must be at least one second"));
    }
    let token = CreateToken { name, role: role.unwrap_or(Role::Viewer), lasts_s, user };
    let request = DelegateToken { token, creator: caller.token_name().map(str::to_owned) };
    Ok((StatusCode::CREATED, Json(provider.call(request).await?)))
}

/// Revoke a token other than the caller's own, and end its browser sessions (admin).
#[utoipa::path(delete, path = "/api/tokens/{name}", tag = "tokens", params(("name" = String, Path, description = "Token name")), responses((status = 200, body = RevokedToken)))]
pub(crate) async fn revoke(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    PathParam(name): PathParam,
) -> JsonResult<RevokedToken> {
    caller.need_all_files()?;
    if caller.token_name() == Some(name.as_str()) {
        let text = format!("token `{name}` cannot revoke itself, which could lock out every admin");
        return Err(Problem::new(ProblemCode::Forbidden, text)
            .hint(format!("use another admin token, or run `cairn token revoke {name}`")));
    }
    provider.call(RevokeToken { name }).await.map(Json)
}
