//! `cairn events`: queries the event log, and formats events and alarms.

use std::time::Duration;

use serde_json::{Value, json};

use crate::metadata::{EventKind, EventLog, EventPage, EventQuery, NumberedEvent, PathFinder};
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::replication::Alarm;
use crate::volume::Volume;
/// How often to check whether a follower is still connected.
pub(crate) const FOLLOW_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of events sent to a follower per batch.
pub(crate) const PAGE: usize = 256;

/// Formats an event for `--json` output.
pub(crate) fn event_json(NumberedEvent { number, event }: &NumberedEvent) -> Value {
    json!({
        "number": number,
        "time": humantime::format_rfc3339_micros(event.at.to_system()).to_string(),
        "kind": event.kind, "severity": event.severity, "subject": event.subject,
        "backend": Some(&event.backend).filter(|backend| !backend.is_empty()),
        "count": event.count, "detail": event.detail,
    })
}

/// Formats an alarm for `cairn status`.
pub(crate) fn alarm_json(alarm: &Alarm) -> Value {
    json!({
        "alarm": alarm.kind, "subject": alarm.subject, "detail": alarm.detail,
        "since": humantime::format_rfc3339_seconds(alarm.since.to_system()).to_string(),
        "advice": crate::volume::safety::advice(alarm),
    })
}

pub(crate) fn validate_query(query: &EventQuery) -> Result<(), Failure> {
    for kind in &query.kinds {
        if EventKind::from_name(kind).is_none() {
            let all: Vec<&str> = EventKind::ALL.iter().map(|kind| kind.as_str()).collect();
            let text = format!("there is no kind of event `{kind}`; there are: {}", all.join(", "));
            return Err(Failure::new(ErrorCode::Usage, text));
        }
    }
    Ok(())
}

/// Returns the page of events that matches `query`.
pub(crate) fn page(volume: &Volume, query: &EventQuery) -> Result<Value, Failure> {
    validate_query(query)?;
    volume.events.flush();
    let page = query_with_paths(&volume.log, &volume.paths, query)?;
    let events: Vec<Value> = page.events.iter().map(event_json).collect();
    Ok(json!({ "events": events, "next": page.next, "more": page.more }))
}

pub(crate) fn query_with_paths(
    log: &EventLog,
    paths: &PathFinder,
    query: &EventQuery,
) -> Result<EventPage, Failure> {
    let mut page = log.query(query).map_err(failed)?;
    let mut events: Vec<_> = page.events.iter_mut().map(|numbered| &mut numbered.event).collect();
    crate::volume::file_names::name_in_events(paths, &mut events);
    Ok(page)
}
