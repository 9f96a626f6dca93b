//! The IPFS Pinning Service API 1.0.0 (ipfs.github.io/pinning-services-api-spec), through which
//! clients pin their content in this volume. Configure a client with `ipfs pin remote service add
//! NAME http://HOST:PORT/psa TOKEN`.
//!
//! The specification has its own error format, which [`Problem::for_pins`] adds. A handler
//! therefore takes its query or body as a `Result`, so that it can convert a rejection too.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use cairnfs_base::types::Timestamp;
use cairnfs_volume::protocol::operations::pin_requests::{
    AddPinRequest, GetPinRequest, ListPinRequests, NameMatch, PinRequest, PinRequests,
    RemovePinRequest, RequestFilter, RequestState, WantedPin,
};
use cairnfs_volume::protocol::request::Request;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde::de::value::{Error as DecodeError, StrDeserializer};
use utoipa::IntoParams;

use super::types::ProviderState;
use crate::api::auth::{Caller, Role};
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::{JsonBody, PathParam, QueryParams, time_of};
use crate::api::provider::Provider;

/// Default and maximum number of pin requests per page.
const DEFAULT_PAGE_SIZE: usize = 10;
const MAX_PAGE_SIZE: usize = 1000;
/// Maximum number of CIDs in one filter.
const MAX_CIDS: usize = 10;

/// Filters for listing pin requests.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Filter {
    /// Up to ten comma-separated CIDs.
    cid: Option<String>,
    /// Pin name to match.
    name: Option<String>,
    /// Strategy for matching `name`.
    #[serde(rename = "match")]
    #[param(inline)]
    matching: Option<NameMatch>,
    /// Comma-separated states: `queued`, `pinning`, `pinned`, `failed` (default: `pinned`).
    status: Option<String>,
    /// Only requests created before this time (RFC 3339).
    before: Option<String>,
    /// Only requests created after this time (RFC 3339).
    after: Option<String>,
    /// Maximum number of requests: 1 to 1000 (default: 10).
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
    /// JSON object; only requests whose metadata contains all of its entries match.
    meta: Option<String>,
}

fn usage(text: impl Into<String>) -> Problem {
    Problem::new(ProblemCode::Usage, text)
}

/// Parses a comma-separated list. `noun` names an element in error messages.
fn parse_list<T: DeserializeOwned>(text: Option<&str>, noun: &str) -> Result<Vec<T>, Problem> {
    let parse_word = |word: &str| {
        T::deserialize(StrDeserializer::<DecodeError>::new(word.trim()))
            .map_err(|_| usage(format!("invalid {noun} `{}`", word.escape_debug())))
    };
    text.into_iter().flat_map(|text| text.split(',')).map(parse_word).collect()
}

/// Parses the parameter `before` or `after`, if it was given.
fn parse_time_bound(text: Option<&str>) -> Result<Option<Timestamp>, Problem> {
    let Some(text) = text else { return Ok(None) };
    time_of(text).map(Some).ok_or_else(|| usage("before and after must be RFC 3339 times"))
}

fn parse_meta(text: &str) -> Result<BTreeMap<String, String>, Problem> {
    serde_json::from_str(text)
        .map_err(|error| usage(format!("meta must be a JSON object of strings: {error}")))
}

impl Filter {
    /// Validates the parameters, and applies the defaults of the specification.
    fn parse(self) -> Result<RequestFilter, Problem> {
        let cids: Vec<String> = parse_list(self.cid.as_deref(), "CID")?;
        let limit = self.limit.unwrap_or(DEFAULT_PAGE_SIZE);
        if cids.len() > MAX_CIDS || !(1..=MAX_PAGE_SIZE).contains(&limit) {
            return Err(usage(format!(
                "cid accepts up to {MAX_CIDS} CIDs, and limit must be 1 to {MAX_PAGE_SIZE}"
            )));
        }

        let mut states: Vec<RequestState> = parse_list(self.status.as_deref(), "status")?;
        if states.is_empty() {
            states.push(RequestState::Pinned);
        }

        let meta = self.meta.as_deref().map(parse_meta).transpose()?;

        Ok(RequestFilter {
            cids,
            name: self.name,
            matching: self.matching.unwrap_or_default(),
            states,
            before: parse_time_bound(self.before.as_deref())?.map(Timestamp::as_nanos),
            after: parse_time_bound(self.after.as_deref())?.map(Timestamp::as_nanos),
            meta: meta.unwrap_or_default(),
            limit,
        })
    }
}

/// Runs a request. A failure has the error format that the specification requires.
async fn call<R: Request>(provider: &Provider, request: R) -> Result<Json<R::Response>, Problem> {
    provider.call(request).await.map(Json).map_err(Problem::for_pins)
}

/// List pin requests, newest first (IPFS Pinning Service API).
#[utoipa::path(get, path = "/psa/pins", tag = "pinning service", params(Filter), responses((status = 200, body = PinRequests)))]
pub(super) async fn list(
    State(provider): ProviderState,
    filter: Result<QueryParams<Filter>, Problem>,
) -> Result<Json<PinRequests>, Problem> {
    let QueryParams(filter) = filter.map_err(Problem::for_pins)?;
    let filter = filter.parse().map_err(Problem::for_pins)?;
    call(&provider, ListPinRequests { filter }).await
}

/// Stores a pin request, in place of the one with the ID `replaces` if that is given.
async fn add_or_replace(
    provider: &Provider,
    caller: &Caller,
    pin: Result<JsonBody<WantedPin>, Problem>,
    replaces: Option<String>,
) -> Result<(StatusCode, Json<PinRequest>), Problem> {
    caller.need(Role::Admin).map_err(Problem::for_pins)?;
    let JsonBody(pin) = pin.map_err(Problem::for_pins)?;
    let added = call(provider, AddPinRequest { pin, replaces }).await?;
    Ok((StatusCode::ACCEPTED, added))
}

/// Pin content: one of the volume's Kubo backends fetches it, and it appears under `pinned/`
/// (admin).
#[utoipa::path(post, path = "/psa/pins", tag = "pinning service", request_body = WantedPin, responses((status = 202, body = PinRequest)))]
pub(super) async fn add(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    pin: Result<JsonBody<WantedPin>, Problem>,
) -> Result<(StatusCode, Json<PinRequest>), Problem> {
    add_or_replace(&provider, &caller, pin, None).await
}

/// Get the status of a pin request.
#[utoipa::path(get, path = "/psa/pins/{id}", tag = "pinning service", params(("id" = String, Path, description = "Pin request ID")), responses((status = 200, body = PinRequest)))]
pub(super) async fn show(
    State(provider): ProviderState,
    PathParam(id): PathParam,
) -> Result<Json<PinRequest>, Problem> {
    call(&provider, GetPinRequest { id }).await
}

/// Replace a pin request and its content with a new one (admin).
#[utoipa::path(post, path = "/psa/pins/{id}", tag = "pinning service", params(("id" = String, Path, description = "Pin request ID")), request_body = WantedPin, responses((status = 202, body = PinRequest)))]
pub(super) async fn replace(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    PathParam(id): PathParam,
    pin: Result<JsonBody<WantedPin>, Problem>,
) -> Result<(StatusCode, Json<PinRequest>), Problem> {
    add_or_replace(&provider, &caller, pin, Some(id)).await
}

/// Remove a pin request and its content, unless the content was modified since (admin).
#[utoipa::path(delete, path = "/psa/pins/{id}", tag = "pinning service", params(("id" = String, Path, description = "Pin request ID")), responses((status = 202, description = "The pin request was deleted")))]
pub(super) async fn remove(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    PathParam(id): PathParam,
) -> Result<StatusCode, Problem> {
    caller.need(Role::Admin).map_err(Problem::for_pins)?;
    call(&provider, RemovePinRequest { id }).await.map(|_| StatusCode::ACCEPTED)
}
