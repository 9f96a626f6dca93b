//! `cairn events` queries the event log. `cairn hooks test` sends a test alarm.
//!
//! Events about replication identify a file by the root CID of its content. So a path in a filter
//! is translated to CIDs, and the CIDs in the results are translated back to paths.

use std::collections::HashSet;
use std::time::Duration;

use cairnfs_base::types::error::{Result, failed, not_found, usage};
use cairnfs_base::types::{Cid, printable};
use cairnfs_metadata::{EventKind, EventLog, EventQuery, NumberedEvent, PathFinder};
use cairnfs_volume::Volume;
use cairnfs_volume::file_names::name_in_events;
use cairnfs_volume::protocol::operations::status::events::{
    Event, EventsPage, EventsResponse, HookTests, ListEvents, TestHooks,
};
use cairnfs_volume::workers::hooks;

use super::file_events;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<ListEvents>(), register::<TestHooks>()];

/// The interval between checks of whether a client that follows the log is still connected.
pub const FOLLOW_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of events sent to such a client per batch.
pub const PAGE: usize = 256;

impl Operation for ListEvents {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<EventsResponse> {
        volume.events.flush();
        let contents = resolve_filter(volume, &self.query)?;
        read_page(&volume.log, &volume.paths, &self.query, &contents).map(EventsResponse::Page)
    }
}

impl Operation for TestHooks {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<HookTests> {
        hooks::test(volume).map_err(usage)
    }
}

/// Checks the filter against the volume. If its subject is a path, returns the CIDs of the files
/// there.
pub fn resolve_filter(volume: &Volume, query: &EventQuery) -> Result<HashSet<Cid>> {
    if let Some(since) = query.since
        && let Some(until) = query.until
        && since > until
    {
        return Err(usage("the time range ends before it begins"));
    }

    if let Some(id) = &query.backend {
        check_backend(volume, id)?;
    }

    match query.subject.as_deref().filter(|subject| subject.starts_with('/')) {
        Some(path) => file_events::contents_at(volume, path).map_err(failed),
        None => Ok(HashSet::new()),
    }
}

/// Fails unless `id` is a backend of the volume, or the log remembers it as one.
fn check_backend(volume: &Volume, id: &str) -> Result<()> {
    let backend_ids = volume.registry.specs().into_iter().map(|spec| spec.id.to_string());
    let ids: Vec<String> = std::iter::once("local".to_owned()).chain(backend_ids).collect();
    if ids.iter().any(|known| known == id) {
        return Ok(());
    }

    // A backend that has been removed is still a valid filter, as long as events mention it.
    let kinds = vec![EventKind::BackendRemoved.as_str().to_owned()];
    let removals_query =
        EventQuery { kinds, limit: EventQuery::LIMIT_MAX, ..EventQuery::default() };
    let removals = volume.log.query(&removals_query)?.events;
    if removals.iter().any(|removal| removal.event.subject == id) {
        return Ok(());
    }

    let mentions_query =
        EventQuery { backend: Some(id.to_owned()), limit: 1, ..EventQuery::default() };
    let mentions = volume.log.query(&mentions_query)?.events;
    if !mentions.is_empty() {
        return Ok(());
    }

    Err(not_found(format!(
        "there is no backend `{}`; this volume has: {}",
        printable(id),
        ids.join(", ")
    )))
}

/// Returns the page of events that matches `query`, with the paths of the files that they concern.
/// `contents` is the result of [`resolve_filter`].
pub fn read_page(
    log: &EventLog,
    paths: &PathFinder,
    query: &EventQuery,
    contents: &HashSet<Cid>,
) -> Result<EventsPage> {
    let page = if contents.is_empty() {
        log.query(query)
    } else {
        file_events::query(log, query, contents)
    };
    let mut page = page?;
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
