//! Streams events to the clients that follow them.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::state::DaemonState;
use crate::admin::status::events::{FOLLOW_POLL_INTERVAL, PAGE, read_page, resolve_filter};
use crate::protocol::operations::status::events::{Event, EventsResponse, ListEvents};
use crate::protocol::request::Sink;
use crate::types::error::{Result, busy, usage};

/// Maximum number of concurrent followers. Each occupies a thread.
const MAX_FOLLOWERS: usize = 8;

/// Decrements a count of occupied slots on drop.
pub(crate) struct SlotGuard<'c>(pub &'c AtomicUsize);

impl Drop for SlotGuard<'_> {
    fn drop(&mut self) {
        let occupied = self.0.fetch_sub(1, Ordering::AcqRel);
        debug_assert!(occupied > 0, "a slot was released that nobody had taken");
    }
}

impl DaemonState {
    /// Sends the first page of the query and then each new event, until the client disconnects or
    /// the volume is unmounted. Holds the volume only while reading a page.
    pub(crate) fn follow(
        &self,
        request: ListEvents,
        sink: Sink<'_, Event>,
    ) -> Result<EventsResponse> {
        if self.volume.lock().as_ref().is_some_and(|volume| !volume.is_served()) {
            let text = "cannot follow events: the volume is not mounted; run `cairn mount` \
                 first, or omit --follow";
            return Err(usage(text));
        }

        let before = self.followers.fetch_add(1, Ordering::AcqRel);
        let _slot = SlotGuard(&self.followers);
        if before >= MAX_FOLLOWERS {
            return Err(busy(format!(
                "{MAX_FOLLOWERS} clients are already following events; stop one of them"
            )));
        }

        let mut query = request.query;
        let ended =
            || Ok(EventsResponse::Ended { ended: "the volume is being unmounted".to_owned() });
        let mut contents = HashSet::new();
        let mut resolved_at = None;
        loop {
            let Some(volume) = self.volume.lock().clone() else { return ended() };
            let events = volume.events.clone();
            let log = Arc::clone(&volume.log);
            let paths = Arc::clone(&volume.paths);
            events.flush();

            // A file that is written while it is followed gets a new CID.
            let commits = Some(volume.namespace.commits());
            if resolved_at != commits {
                contents = resolve_filter(&volume, &query)?;
                resolved_at = commits;
            }
            drop(volume);

            let page = read_page(&log, &paths, &query, &contents)?;
            drop((log, paths));
            let is_caught_up = !page.more || page.events.is_empty();
            for event in page.events {
                if !sink(Some(event)) {
                    return Ok(EventsResponse::Disconnected);
                }
            }

            query.after = Some(page.next);
            query.limit = PAGE;
            if is_caught_up {
                events.wait_beyond(page.next, FOLLOW_POLL_INTERVAL);
            }
            drop(events);
            if !sink(None) {
                return Ok(EventsResponse::Disconnected);
            }
        }
    }
}
