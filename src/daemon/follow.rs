//! Streams a volume's events to clients as they happen, for `cairn events --follow`.
//!
//! A *follower* here is such a client. Its sink receives each event as `Some`, and `None` after
//! each page. The sink returns `false` once the client has disconnected.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cairnfs_admin::status::events::{FOLLOW_POLL_INTERVAL, PAGE, read_page, resolve_filter};
use cairnfs_base::types::error::{Result, busy, usage};
use cairnfs_volume::protocol::operations::status::events::{Event, EventsResponse, ListEvents};
use cairnfs_volume::protocol::request::Sink;

use super::state::DaemonState;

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

        let other_followers = self.followers.fetch_add(1, Ordering::AcqRel);
        let _slot = SlotGuard(&self.followers);
        if other_followers >= MAX_FOLLOWERS {
            return Err(busy(format!(
                "{MAX_FOLLOWERS} clients are already following events; stop one of them"
            )));
        }

        let mut query = request.query;
        let unmounted_response =
            || Ok(EventsResponse::Ended { ended: "the volume is being unmounted".to_owned() });
        let mut filter_cids = HashSet::new();
        let mut commits_at_resolution = None;
        loop {
            let Some(volume) = self.volume.lock().clone() else { return unmounted_response() };
            let events = volume.events.clone();
            let log = Arc::clone(&volume.log);
            let paths = Arc::clone(&volume.paths);
            events.flush();

            // Events identify files by CID, and a file gets a new CID when it is written. So the
            // query's filter is resolved again whenever there has been a commit.
            let commits = Some(volume.namespace.commits());
            if commits_at_resolution != commits {
                filter_cids = resolve_filter(&volume, &query)?;
                commits_at_resolution = commits;
            }
            drop(volume);

            let page = read_page(&log, &paths, &query, &filter_cids)?;
            drop((log, paths));
            let is_caught_up = !page.more || page.events.is_empty();
            for event in page.events {
                if !sink(Some(event)) {
                    return Ok(EventsResponse::Disconnected);
                }
            }

            // The client's limit applies only to the first page.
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
