//! Routes that list events and stream them as Server-Sent Events.
//!
//! A stream repeatedly reads the page after the last event that it has sent. Each message carries
//! its event's number as its ID, so a client that reconnects continues where it stopped.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::sse::{Event as SseEvent, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use cairnfs_metadata::{EventQuery, Severity};
use cairnfs_volume::protocol::operations::status::events::{Event, EventsPage, ListEvents};
use cairnfs_volume::protocol::request::encode;
use futures_util::StreamExt as _;
use serde::Deserialize;
use tokio::sync::mpsc;
use utoipa::IntoParams;

use super::types::{JsonResult, ProviderState};
use crate::api::error::{Problem, ProblemCode, usage};
use crate::api::extract::{QueryParams, time_parameter};
use crate::api::provider::{MAX_EVENT_STREAMS, Provider};

/// Default number of events per page.
const DEFAULT_PAGE_SIZE: usize = 100;

/// Filters for the event log.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct EventsParams {
    /// Return the events that follow this event number (default: the newest events).
    #[param(format = "uint64")]
    after: Option<u64>,
    /// Start time: an age such as `2h`, or a time such as `2026-11-22T08:00:00Z`.
    since: Option<String>,
    /// End time, in the same format as `since`.
    until: Option<String>,
    /// Comma-separated event kinds to include.
    kind: Option<String>,
    /// Minimum severity: `info`, `notice`, `warning` or `alarm`.
    severity: Option<String>,
    /// Only events about this backend.
    backend: Option<String>,
    /// Only events whose subject (a CID, path or backend) starts with this prefix.
    subject: Option<String>,
    /// Maximum number of events: 1 to 10000 (default: 100, or no limit for a stream).
    #[param(minimum = 1, maximum = 10000)]
    limit: Option<usize>,
}

impl EventsParams {
    /// Validates the parameters and converts them to a query of the event log.
    fn into_query(self) -> Result<EventQuery, Problem> {
        let limit = self.limit.unwrap_or(DEFAULT_PAGE_SIZE);
        if !(1..=EventQuery::LIMIT_MAX).contains(&limit) {
            return Err(usage(format!("limit must be 1 to {}", EventQuery::LIMIT_MAX)));
        }

        let severity = self.severity.as_deref().map(parse_severity);

        Ok(EventQuery {
            after: self.after,
            since: time_parameter("since", self.since.as_deref())?,
            until: time_parameter("until", self.until.as_deref())?,
            kinds: self.kind.iter().flat_map(|kinds| kinds.split(',')).map(str::to_owned).collect(),
            severity: severity.transpose()?,
            backend: self.backend,
            subject: self.subject,
            limit,
        })
    }
}

/// List events about policies, copies, backends, alarms and audited changes.
#[utoipa::path(get, path = "/api/events", tag = "events", params(EventsParams), responses((status = 200, body = EventsPage)))]
pub(super) async fn events(
    State(provider): ProviderState,
    QueryParams(params): QueryParams<EventsParams>,
) -> JsonResult<EventsPage> {
    read_page(&provider, params.into_query()?).await.map(Json)
}

fn parse_severity(name: &str) -> Result<Severity, Problem> {
    Severity::from_name(name).ok_or_else(|| {
        let valid_names = Severity::ALL.map(Severity::as_str).join(", ");
        usage(format!("invalid severity `{name}`: use one of {valid_names}"))
    })
}

async fn read_page(provider: &Provider, query: EventQuery) -> Result<EventsPage, Problem> {
    Ok(provider.call(ListEvents::page(query)).await?.into_page()?)
}

/// Number of events buffered for a slow client.
const BUFFERED_EVENTS: usize = 64;
/// Maximum interval between checks for new events.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Interval of the keep-alive messages that stop proxies from closing an idle connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Returns the `Last-Event-ID` header, which browsers send on reconnect. It overrides `after`.
fn last_event_id(headers: &HeaderMap) -> Option<u64> {
    headers.get("last-event-id")?.to_str().ok()?.trim().parse().ok()
}

/// Sends the events that match `query` as they occur, until the client or the volume is gone.
async fn forward_events(
    provider: &Provider,
    mut query: EventQuery,
    sender: &mpsc::Sender<Result<SseEvent, Infallible>>,
) {
    let mut event_watch = provider.watch_events();
    loop {
        // An event that arrives from here on ends the wait below, so none is missed.
        event_watch.mark_unchanged();

        // A failure means that the volume is being unmounted. The client then reconnects to the
        // next daemon.
        let Ok(page) = read_page(provider, query.clone()).await else { return };
        for event in &page.events {
            let data = match encode(event) {
                Ok(data) => data.to_string(),
                Err(failure) => return tracing::error!(%failure, "cannot encode an event"),
            };
            let message = SseEvent::default().id(event.number.to_string()).data(data);
            if sender.send(Ok(message)).await.is_err() {
                return;
            }
        }

        query.after = Some(page.next);
        if page.more {
            continue;
        }

        tokio::select! {
            _ = tokio::time::timeout(POLL_INTERVAL, event_watch.changed()) => {}
            () = sender.closed() => return,
        }
    }
}

/// Stream events as Server-Sent Events, starting now, at `since`, or after `after` or
/// Last-Event-ID. The stream ends after `limit` events.
#[utoipa::path(get, path = "/api/events/stream", tag = "events", params(EventsParams), responses((status = 200, body = Event, content_type = "text/event-stream")))]
pub(super) async fn follow(
    State(provider): ProviderState,
    headers: HeaderMap,
    QueryParams(params): QueryParams<EventsParams>,
) -> Result<Response, Problem> {
    let limit = params.limit.unwrap_or(usize::MAX);
    let mut query = params.into_query()?;
    let Ok(permit) = Arc::clone(&provider.event_streams).try_acquire_owned() else {
        let text = format!("{MAX_EVENT_STREAMS} event streams are already open");
        return Err(Problem::new(ProblemCode::TooMany, text));
    };

    query.after = last_event_id(&headers).or(query.after);
    if query.after.is_none() && query.since.is_some() {
        // With only a start time, read from the beginning of the log and let `since` filter it.
        query.after = Some(0);
    }

    if query.after.is_none() {
        // With no start at all, begin after the newest event.
        let newest = EventQuery { limit: 1, ..EventQuery::default() };
        query.after = Some(read_page(&provider, newest).await?.next);
    } else {
        // Validate the query before the stream starts.
        read_page(&provider, query.clone()).await?;
    }

    let (sender, mut receiver) = mpsc::channel(BUFFERED_EVENTS);
    tokio::spawn(async move {
        let _permit = permit;
        forward_events(&provider, query, &sender).await;
    });

    let events =
        futures_util::stream::poll_fn(move |context| receiver.poll_recv(context)).take(limit);
    let keep_alive = KeepAlive::new().interval(KEEP_ALIVE_INTERVAL);
    Ok(Sse::new(events).keep_alive(keep_alive).into_response())
}
