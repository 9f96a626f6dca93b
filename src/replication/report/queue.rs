//! Lists the replication queue and forwards the user's queue commands to the scheduler.
//!
//! The queue has one row for each pin that needs work. A listing combines each row with the tasks
//! that are queued or running for it in memory.

use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{ContentRecord, PinOrder};
use serde::Serialize;

use super::pins::{ShownPin, whole_seconds};
use crate::error::ReplicationError;
use crate::machine::Work;
use crate::replicator::Replicator;

/// Maximum rows examined per page.
const MAX_EXAMINED_ROWS: usize = 4096;
/// Maximum items per page.
const MAX_PAGE_LEN: usize = 1000;

/// A queued or running task of a queue item.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ShownWork {
    /// Location at which the task runs.
    pub backend: BackendId,
    /// Job name: `send`, `repair`, `verify`, `audit` or `release`.
    pub job: &'static str,
    /// Whether the task is running, as opposed to queued.
    pub in_hand: bool,
    /// Estimated seconds to completion; `None` until the backend's throughput has been measured.
    pub eta_s: Option<u64>,
}

/// A content in the replication queue.
#[derive(Debug, Clone, Serialize)]
pub struct ShownItem {
    /// The content's pin.
    #[serde(flatten)]
    pub pin: ShownPin,
    /// Queued and running tasks.
    pub work: Vec<ShownWork>,
    /// Estimated seconds until all work is done, from the queue entry; `None` if unknown.
    pub eta_s: Option<u64>,
}

/// One page of the queue listing.
#[derive(Debug, Clone, Default)]
pub struct ShownQueue {
    /// The items on this page, riskiest first.
    pub items: Vec<ShownItem>,
    /// Cursor for the next page; `None` on the last page.
    pub next: Option<Vec<u8>>,
}

fn show_work(work: &Work) -> ShownWork {
    let eta_s = work.eta.and_then(whole_seconds);
    ShownWork { backend: work.place.clone(), job: work.job.as_str(), in_hand: work.in_hand, eta_s }
}

impl Replicator {
    /// Clears the retry delays of `roots` and plans them immediately.
    ///
    /// # Errors
    /// Fails if the metadata cannot be updated.
    pub fn retry(&self, roots: &[Cid]) -> Result<(), ReplicationError> {
        self.shared.machine.retry(roots)?;
        self.wake();
        Ok(())
    }

    /// Requests a queue scan that ignores all retry delays.
    pub fn hurry(&self) {
        self.shared.request_hurried_scan();
    }

    /// Applies pause flags that have changed in the backend table.
    pub fn pauses_changed(&self) {
        self.shared.machine.pauses_changed();
        self.wake();
    }

    /// Wakes the scheduler, and all writes that are waiting for their replicas.
    pub fn wake(&self) {
        self.shared.scheduler.notify();
        self.shared.waiters.notify_all();
    }

    /// Returns one page of the queue, riskiest first. Examines a bounded number of rows.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read.
    pub fn list_queue(
        &self,
        limit: usize,
        after: Option<&[u8]>,
    ) -> Result<ShownQueue, ReplicationError> {
        let shared = &self.shared;
        let limit = limit.clamp(1, MAX_PAGE_LEN);
        let mut list = ShownQueue::default();
        if shared.namespace.stats().queued == 0 {
            return Ok(list);
        }

        let order = PinOrder::Waiting;
        let bounds = (limit, MAX_EXAMINED_ROWS);
        let page = shared.namespace.pins_page(&order, after, bounds, &mut |_, _| true)?;
        let pins: Vec<(Cid, ContentRecord)> =
            page.pins.into_iter().map(|pin| (pin.root, pin.record)).collect();
        let roots: Vec<Cid> = pins.iter().map(|(root, _)| *root).collect();
        let work = shared.machine.queues().lock().work(&roots);
        for pin in self.show_pins(&pins)? {
            let mut tasks: Vec<ShownWork> =
                work.get(&pin.cid).into_iter().flatten().map(show_work).collect();
            tasks.sort_by(|a, b| a.backend.cmp(&b.backend));
            let eta_s = pin.queue.as_ref().and_then(|row| row.eta_s);
            list.items.push(ShownItem { pin, work: tasks, eta_s });
        }

        list.next = page.next;
        Ok(list)
    }
}
