//! `cairn events` queries the event log. `cairn hooks test` sends a test alarm.

use std::time::Duration;

use crate::admin::error::{Error, failed};
use crate::admin::operation::{Context, Operation, Registered, register};
use crate::metadata::{EventLog, EventQuery, NumberedEvent, PathFinder};
use crate::protocol::operations::status::events::{
    Event, EventsPage, EventsResponse, HookTests, ListEvents, TestHooks,
};
use crate::volume::file_names::name_in_events;
use crate::volume::workers::hooks;

pub(crate) const OPERATIONS: &[Registered] = &[register::<ListEvents>(), register::<TestHooks>()];

/// How often to check whether a follower is still connected.
pub(crate) const FOLLOW_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of events sent to a follower per batch.
pub(crate) const PAGE: usize = 256;

impl Operation for ListEvents {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<EventsResponse, Error> {
        volume.events.flush();
        read_page(&volume.log, &volume.paths, &self.query).map(EventsResponse::Page)
    }
}

impl Operation for TestHooks {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<HookTests, Error> {
        Ok(hooks::test(volume))
    }
}

/// Returns the page of events that matches `query`, with the paths of the files that they concern.
pub(crate) fn read_page(
    log: &EventLog,
    paths: &PathFinder,
    query: &EventQuery,
) -> Result<EventsPage, Error> {
    let mut page = log.query(query).map_err(failed)?;
    let mut events: Vec<_> = page.events.iter_mut().map(|numbered| &mut numbered.event).collect();
    name_in_events(paths, &mut events);
    let events = page.events.into_iter().map(describe).collect();
    Ok(EventsPage { events, next: page.next, more: page.more })
}

fn describe(NumberedEvent { number, event }: NumberedEvent) -> Event {
    Event {
        number,
        time: humantime::format_rfc3339_micros(event.at.to_system()).to_string(),
        kind: event.kind,
        severity: event.severity,
        subject: event.subject,
        backend: Some(event.backend).filter(|backend| !backend.is_empty()),
        count: event.count,
        detail: event.detail,
    }
}
