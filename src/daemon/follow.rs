//! Streams events to the clients that follow them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};

use super::state::DaemonState;
use crate::admin::status::events::{
    FOLLOW_POLL_INTERVAL, PAGE, event_json, query_with_paths, validate_query,
};
use crate::metadata::EventQuery;
use crate::protocol::failure::{ErrorCode, Failure};

/// Maximum number of concurrent followers. Each occupies a thread.
const MAX_FOLLOWERS: usize = 8;

/// Decrements a count of occupied slots on drop.
pub(crate) struct SlotGuard<'c>(pub &'c AtomicUsize);

impl Drop for SlotGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl DaemonState {
    /// Sends the first page of `query` and then each new event, until the client disconnects or the
    /// volume is unmounted. Holds the volume only while reading a page.
    pub(crate) fn follow(
        &self,
        query: &EventQuery,
        item: &mut dyn FnMut(Option<Value>) -> bool,
    ) -> Result<Value, Failure> {
        validate_query(query)?;
        if self.volume.lock().as_ref().is_some_and(|volume| !volume.is_served()) {
            let text = "nothing happens on a volume that is not mounted: `cairn mount` it first, or leave --follow out";
            return Err(Failure::new(ErrorCode::Usage, text));
        }
        let before = self.followers.fetch_add(1, Ordering::AcqRel);
        let _one = SlotGuard(&self.followers);
        if before >= MAX_FOLLOWERS {
            let text = format!("{MAX_FOLLOWERS} programs follow already; end one of them");
            return Err(Failure::new(ErrorCode::Busy, text));
        }
        let mut query = query.clone();
        let ended = || Ok(json!({ "ended": "the volume is being unmounted" }));
        loop {
            let Some(volume) = self.volume.lock().clone() else { return ended() };
            let (events, log) = (volume.events.clone(), Arc::clone(&volume.log));
            let paths = Arc::clone(&volume.paths);
            drop(volume);
            events.flush();
            let page = query_with_paths(&log, &paths, &query)?;
            drop((log, paths));
            for event in &page.events {
                if !item(Some(event_json(event))) {
                    return Ok(Value::Null);
                }
            }
            query.after = Some(page.next);
            query.limit = PAGE;
            if !page.more || page.events.is_empty() {
                events.wait_beyond(page.next, FOLLOW_POLL_INTERVAL);
            }
            drop(events);
            if !item(None) {
                return Ok(Value::Null);
            }
        }
    }
}
