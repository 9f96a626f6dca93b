//! The IPFS Pinning Service API 1.0.0 (ipfs.github.io/pinning-services-api-spec): others ask that
//! their content be kept here. `ipfs pin remote service add NAME http://HOST:PORT/psa TOKEN`.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use utoipa::IntoParams;

use super::types::{Answer, Shared};
use crate::api::auth::{Caller, Role};
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::{Asked, Given, Named, time_of};
use crate::protocol::pin_requests::{
    NameMatch, PinRequest, PinRequests, RequestFilter, RequestState, WantedPin,
};
use crate::protocol::released::command::Command;
use crate::protocol::released::pin_requests::RequestCommand;

/// Requests of a page, unless it is said how many, and at most.
const PAGE: usize = 10;
const PAGE_MOST: usize = 1000;
/// CIDs of one question.
const CIDS: usize = 10;

/// Which requests.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Filter {
    /// Up to ten CIDs, with commas between them.
    cid: Option<String>,
    /// What it is called.
    name: Option<String>,
    /// How the name is compared.
    #[serde(rename = "match")]
    #[param(inline)]
    matching: Option<NameMatch>,
    /// `queued`, `pinning`, `pinned`, `failed`, with commas; `pinned` unless it is said.
    status: Option<String>,
    /// Came before then; RFC 3339.
    before: Option<String>,
    /// Came after then.
    after: Option<String>,
    /// At most so many: 1 to 1000, 10 unless it is said.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
    /// A JSON object: requests that have all of it.
    meta: Option<String>,
}

fn usage(text: impl Into<String>) -> Problem {
    Problem::new(ProblemCode::Usage, text)
}

/// Words with commas between them.
fn words<T: DeserializeOwned>(text: Option<&str>, what: &str) -> Result<Vec<T>, Problem> {
    let word = |word: &str| {
        serde_json::from_value(Value::from(word.trim()))
            .map_err(|_| usage(format!("`{}` is no {what}", word.escape_debug())))
    };
    text.into_iter().flat_map(|text| text.split(',')).map(word).collect()
}

impl Filter {
    fn read(self) -> Result<RequestFilter, Problem> {
        let cids: Vec<String> = words(self.cid.as_deref(), "CID")?;
        let limit = self.limit.unwrap_or(PAGE);
        if cids.len() > CIDS || !(1..=PAGE_MOST).contains(&limit) {
            return Err(usage(format!("cid has up to {CIDS} CIDs, and limit is 1 to {PAGE_MOST}")));
        }
        let mut states: Vec<RequestState> = words(self.status.as_deref(), "status")?;
        if states.is_empty() {
            states.push(RequestState::Pinned);
        }
        let time = |text: Option<String>| {
            let Some(text) = text else { return Ok(None) };
            let at = time_of(&text).ok_or_else(|| usage("before and after are times of RFC 3339"));
            at.map(|at| Some(at.as_nanos()))
        };
        let meta: Option<BTreeMap<String, String>> = self
            .meta
            .map(|meta| serde_json::from_str(&meta))
            .transpose()
            .map_err(|error| usage(format!("meta is a JSON object of texts: {error}")))?;
        Ok(RequestFilter {
            cids,
            name: self.name,
            matching: self.matching.unwrap_or_default(),
            states,
            before: time(self.before)?,
            after: time(self.after)?,
            meta: meta.unwrap_or_default(),
            limit,
        })
    }
}

async fn ask(provider: &crate::api::provider::Provider, request: RequestCommand) -> Answer {
    let value = provider.value(Command::Requests { request }).await;
    value.map(Json).map_err(Problem::for_pins)
}

/// Requests to keep content, the newest first (IPFS Pinning Service API).
#[utoipa::path(get, path = "/psa/pins", tag = "pinning service", params(Filter), responses((status = 200, body = PinRequests)))]
pub(super) async fn list(
    State(provider): Shared,
    filter: Result<Asked<Filter>, Problem>,
) -> Answer {
    let filter = filter.and_then(|Asked(filter)| filter.read()).map_err(Problem::for_pins)?;
    ask(&provider, RequestCommand::List { filter }).await
}

async fn add_to(
    provider: &crate::api::provider::Provider,
    caller: &Caller,
    pin: Result<Given<WantedPin>, Problem>,
    replaces: Option<String>,
) -> Result<(StatusCode, Json<Value>), Problem> {
    caller.need(Role::Admin).map_err(Problem::for_pins)?;
    let Given(pin) = pin.map_err(Problem::for_pins)?;
    let added = ask(provider, RequestCommand::Add { pin, replaces }).await?;
    Ok((StatusCode::ACCEPTED, added))
}

/// Keep this: a Kubo of the volume gets it, and it is a file or directory in `pinned/` (admin).
#[utoipa::path(post, path = "/psa/pins", tag = "pinning service", request_body = WantedPin, responses((status = 202, body = PinRequest)))]
pub(super) async fn add(
    State(provider): Shared,
    Extension(caller): Extension<Caller>,
    pin: Result<Given<WantedPin>, Problem>,
) -> Result<(StatusCode, Json<Value>), Problem> {
    add_to(&provider, &caller, pin, None).await
}

/// How far a request is.
#[utoipa::path(get, path = "/psa/pins/{id}", tag = "pinning service", params(("id" = String, Path, description = "Its id")), responses((status = 200, body = PinRequest)))]
pub(super) async fn show(State(provider): Shared, Named(id): Named) -> Answer {
    ask(&provider, RequestCommand::Get { id }).await
}

/// Keep this in place of what another request brought (admin).
#[utoipa::path(post, path = "/psa/pins/{id}", tag = "pinning service", params(("id" = String, Path, description = "Its id")), request_body = WantedPin, responses((status = 202, body = PinRequest)))]
pub(super) async fn replace(
    State(provider): Shared,
    Extension(caller): Extension<Caller>,
    Named(id): Named,
    pin: Result<Given<WantedPin>, Problem>,
) -> Result<(StatusCode, Json<Value>), Problem> {
    add_to(&provider, &caller, pin, Some(id)).await
}

/// End a request; what it brought is removed, unless it was changed since (admin).
#[utoipa::path(delete, path = "/psa/pins/{id}", tag = "pinning service", params(("id" = String, Path, description = "Its id")), responses((status = 202, description = "It is gone")))]
pub(super) async fn remove(
    State(provider): Shared,
    Extension(caller): Extension<Caller>,
    Named(id): Named,
) -> Result<StatusCode, Problem> {
    caller.need(Role::Admin).map_err(Problem::for_pins)?;
    ask(&provider, RequestCommand::Remove { id }).await.map(|_| StatusCode::ACCEPTED)
}
