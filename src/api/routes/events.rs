//! Routes that list events and stream them as Server-Sent Events.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::sse::{Event as Sent, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use tokio::sync::mpsc;
use utoipa::IntoParams;

use super::types::{JsonResult, ProviderState};
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::{QueryParams, time_of};
use crate::api::provider::MAX_FOLLOWERS;
use crate::metadata::{EventQuery, Severity};
use crate::protocol::events::{Event, EventsPage};
use crate::protocol::released::command::Command;
use crate::types::Timestamp;

/// Events of a page, unless it is said how many.
const DEFAULT_PAGE_SIZE: usize = 100;

/// Which events.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct EventsParams {
    /// The first ones after this number; without it, the last ones there are.
    #[param(format = "uint64")]
    after: Option<u64>,
    /// Not before: `2h` (ago), or `2026-11-22T08:00:00Z`.
    since: Option<String>,
    /// Not after.
    until: Option<String>,
    /// Only of these kinds, with commas between them.
    kind: Option<String>,
    /// At least: `info`, `notice`, `warning`, `alarm`.
    severity: Option<String>,
    /// Only about this backend.
    backend: Option<String>,
    /// Only about what begins so: a CID, a path, a backend.
    subject: Option<String>,
    /// At most so many: 1 to 10000, 100 unless it is said.
    #[param(minimum = 1, maximum = 10000)]
    limit: Option<usize>,
}

fn usage(text: String) -> Problem {
    Problem::new(ProblemCode::Usage, text)
}

pub(super) fn time(name: &str, text: Option<&str>) -> Result<Option<Timestamp>, Problem> {
    let Some(text) = text else { return Ok(None) };
    let wrong =
        || usage(format!("{name}=`{text}` is no time: write 2h (ago) or 2026-11-22T08:00:00Z"));
    time_of(text).map(Some).ok_or_else(wrong)
}

impl EventsParams {
    fn query(self) -> Result<EventQuery, Problem> {
        let limit = self.limit.unwrap_or(DEFAULT_PAGE_SIZE);
        if !(1..=EventQuery::LIMIT_MAX).contains(&limit) {
            return Err(usage(format!("limit is 1 to {}", EventQuery::LIMIT_MAX)));
        }
        let severity = self.severity.map(|name| {
            let known = || Severity::ALL.map(Severity::as_str).join(", ");
            Severity::from_name(&name)
                .ok_or_else(|| usage(format!("severity=`{name}` is none: there are {}", known())))
        });
        Ok(EventQuery {
            after: self.after,
            since: time("since", self.since.as_deref())?,
            until: time("until", self.until.as_deref())?,
            kinds: self.kind.iter().flat_map(|kinds| kinds.split(',')).map(str::to_owned).collect(),
            severity: severity.transpose()?,
            backend: self.backend,
            subject: self.subject,
            limit,
        })
    }
}

/// What happened: policies, copies, backends, alarms, who changed what.
#[utoipa::path(get, path = "/api/events", tag = "events", params(EventsParams), responses((status = 200, body = EventsPage)))]
pub(super) async fn events(
    State(provider): ProviderState,
    QueryParams(params): QueryParams<EventsParams>,
) -> JsonResult {
    let command = Command::Events { query: params.query()?, follow: false };
    provider.value(command).await.map(Json)
}

/// Events between two looks whether the client still takes them.
const BUFFERED_EVENTS: usize = 64;
/// It is looked for new ones at least this often.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A proxy between does not take the connection for dead.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Goes on after this event, whatever `after` says: browsers send it when they connect again.
fn last_event_id(headers: &HeaderMap) -> Option<u64> {
    headers.get("last-event-id")?.to_str().ok()?.trim().parse().ok()
}

/// Events as they come (Server-Sent Events), from now on, or after `after` or Last-Event-ID.
#[utoipa::path(get, path = "/api/events/stream", tag = "events", params(EventsParams), responses((status = 200, body = Event, content_type = "text/event-stream")))]
pub(super) async fn follow(
    State(provider): ProviderState,
    headers: HeaderMap,
    QueryParams(params): QueryParams<EventsParams>,
) -> Result<Response, Problem> {
    let mut query = params.query()?;
    let permit = Arc::clone(&provider.followers).try_acquire_owned().map_err(|_| {
        Problem::new(ProblemCode::TooMany, format!("{MAX_FOLLOWERS} clients follow already"))
    })?;
    query.after = last_event_id(&headers).or(query.after);
    if query.after.is_none() {
        let last = EventQuery { limit: 1, ..EventQuery::default() };
        let page = provider.value(Command::Events { query: last, follow: false }).await?;
        query.after = page["next"].as_u64();
    } else {
        // What is wrong with the question is said before the stream begins.
        provider.value(Command::Events { query: query.clone(), follow: false }).await?;
    }
    let (sender, mut receiver) = mpsc::channel::<Result<Sent, Infallible>>(BUFFERED_EVENTS);
    tokio::spawn(async move {
        let _permit = permit;
        let mut event_watch = provider.follow();
        loop {
            event_watch.mark_unchanged();
            let command = Command::Events { query: query.clone(), follow: false };
            // The volume is being unmounted: the client asks again, and finds the next daemon.
            let Ok(page) = provider.value(command).await else { return };
            for event in page["events"].as_array().into_iter().flatten() {
                let sent = Sent::default().id(event["number"].to_string()).data(event.to_string());
                if sender.send(Ok(sent)).await.is_err() {
                    return;
                }
            }
            query.after = page["next"].as_u64().or(query.after);
            if page["more"] == true {
                continue;
            }
            tokio::select! {
                _ = tokio::time::timeout(POLL_INTERVAL, event_watch.changed()) => {}
                () = sender.closed() => return,
            }
        }
    });
    let events = futures_util::stream::poll_fn(move |context| receiver.poll_recv(context));
    let alive = KeepAlive::new().interval(KEEP_ALIVE_INTERVAL);
    Ok(Sse::new(events).keep_alive(alive).into_response())
}
