//! `cairn queue`: lists, pauses, resumes, retries and cancels replication work.
//!
//! The queue holds the pins that still need work on some backend. Every change made here is
//! persisted before the response, so it survives a restart.

use cairnfs_base::types::Cid;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_metadata::{EventKind, PinOrder};
use cairnfs_replication::ShownItem;
use cairnfs_volume::lookup::known_backend;
use cairnfs_volume::protocol::handler::ProgressReport;
use cairnfs_volume::protocol::operations::pins::{Paused, What, Work};
use cairnfs_volume::protocol::operations::queue::{
    CancelQueued, ListQueue, PauseQueue, PinsCancelled, PinsRetried, QueueItem, QueueListing,
    QueuePauses, ResumeQueue, RetryQueued,
};
use cairnfs_volume::{Volume, record_event};

use super::cursor::{cursor_of_key, key_of_cursor};
use super::format::{find_paths, pin_details};
use super::select::each_pin;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[
    register::<ListQueue>(),
    register::<PauseQueue>(),
    register::<ResumeQueue>(),
    register::<RetryQueued>(),
    register::<CancelQueued>(),
];

/// Number of pins that one call to the replicator retries.
const PINS_PER_BATCH: usize = 512;

impl Operation for ListQueue {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<QueueListing> {
        list(volume, self.limit, self.after.as_deref())
    }
}

impl Operation for PauseQueue {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<QueuePauses> {
        set_queue_state(volume, self.backend.as_deref(), QueueState::Paused)
    }
}

impl Operation for ResumeQueue {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<QueuePauses> {
        set_queue_state(volume, self.backend.as_deref(), QueueState::Running)
    }
}

impl Operation for RetryQueued {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<PinsRetried> {
        retry(volume, &self.of, progress)
    }
}

impl Operation for CancelQueued {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<PinsCancelled> {
        cancel(volume, &self.of, progress)
    }
}

/// Returns the pause state of the queue and of each backend.
fn pause_state(volume: &Volume) -> Paused {
    let ids: Vec<String> = {
        let backend_table = volume.registry.backend_table().read();
        let paused_members = backend_table.members().filter(|(_, member)| member.record.paused);
        paused_members.map(|(id, _)| id.to_string()).collect()
    };
    Paused { all: volume.registry.backend_table().read().is_paused(), backends: ids }
}

fn list(volume: &Volume, limit: u16, after: Option<&str>) -> Result<QueueListing> {
    let after = after.map(key_of_cursor).transpose()?;
    if after.as_ref().is_some_and(|key| !PinOrder::Waiting.has(key)) {
        let text =
            "--after is not a valid cursor for the queue; omit it to start from the beginning";
        return Err(usage(text));
    }

    let page = volume.replicator.list_queue(limit.into(), after.as_deref())?;
    let pending = volume.namespace.stats().queued;
    let mut items: Vec<QueueItem> = page.items.iter().map(queue_item).collect();
    find_paths(volume, items.iter_mut().map(|item| &mut item.details))?;
    Ok(QueueListing {
        pending,
        paused: pause_state(volume),
        items,
        next: page.next.map(|key| cursor_of_key(&key)),
    })
}

fn queue_item(item: &ShownItem) -> QueueItem {
    let work = item.work.iter().map(|work| Work {
        backend: work.backend.to_string(),
        job: work.job.to_owned(),
        in_hand: work.in_hand,
        eta_s: work.eta_s,
    });
    QueueItem { details: pin_details(&item.pin), work: work.collect(), eta_s: item.eta_s }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum QueueState {
    Paused,
    Running,
}

/// Pauses or resumes the work of one backend, or of the whole queue. The state survives a restart.
fn set_queue_state(
    volume: &Volume,
    backend: Option<&str>,
    state: QueueState,
) -> Result<QueuePauses> {
    let pause = state == QueueState::Paused;
    let id = backend.map(|id| known_backend(volume, id)).transpose()?;
    let record = {
        let mut backend_table = volume.registry.backend_table().write();
        backend_table.set_paused(id.as_ref(), pause);
        id.as_ref().and_then(|id| backend_table.get(id)).map(|member| member.record.clone())
    };
    match &id {
        Some(id) => volume.namespace.set_backend_record(id, record.as_ref())?,
        None => volume.namespace.set_queue_paused(pause)?,
    }

    volume.namespace.engine().persist()?;
    volume.replicator.pauses_changed();
    let subject = id.as_ref().map_or("volume", |id| id.as_str());
    let kind = if pause { EventKind::QueuePaused } else { EventKind::QueueResumed };
    record_event(volume, kind, subject, "");
    Ok(QueuePauses { backend: id.as_ref().map(ToString::to_string), paused: pause_state(volume) })
}

/// Retries the selected pins, or the whole queue if there are no selectors.
fn retry(
    volume: &Volume,
    selectors: &[What],
    progress: &mut dyn FnMut(ProgressReport),
) -> Result<PinsRetried> {
    let contents = if selectors.is_empty() {
        retry_whole_queue(volume, progress)?
    } else {
        retry_selected(volume, selectors)?
    };

    volume.namespace.engine().persist()?;
    Ok(PinsRetried { contents })
}

/// Retries every queued pin, and returns their number.
fn retry_whole_queue(volume: &Volume, progress: &mut dyn FnMut(ProgressReport)) -> Result<u64> {
    let total = Some(volume.namespace.stats().queued);
    let machine = volume.replicator.machine();
    let mut retried_count = 0u64;
    let mut after = None;
    loop {
        let (count, next_cursor) = machine.retry_page(after.as_ref(), PINS_PER_BATCH)?;
        retried_count += count;
        progress(ProgressReport { what: "files requeued".into(), done: retried_count, total });
        if next_cursor.is_none() {
            break;
        }
        after = next_cursor;
    }

    volume.replicator.hurry();
    Ok(retried_count)
}

/// Retries the selected pins, and returns their number.
fn retry_selected(volume: &Volume, selectors: &[What]) -> Result<u64> {
    let mut retried_count = 0u64;
    let mut batch: Vec<Cid> = Vec::new();
    each_pin(volume, selectors, &mut |_, root, _| {
        retried_count += 1;
        batch.push(root);
        if batch.len() >= PINS_PER_BATCH {
            volume.replicator.retry(&std::mem::take(&mut batch))?;
        }
        Ok(())
    })?;

    volume.replicator.retry(&batch)?;
    Ok(retried_count)
}

/// Cancels the queued work of the selected pins.
fn cancel(
    volume: &Volume,
    selectors: &[What],
    progress: &mut dyn FnMut(ProgressReport),
) -> Result<PinsCancelled> {
    let mut contents = 0u64;
    let mut cancelled = 0u64;
    each_pin(volume, selectors, &mut |_, root, _| {
        contents += 1;
        if volume.replicator.machine().cancel(&root)? {
            cancelled += 1;
            volume.events.emit(EventKind::QueueCancelled, &root.to_string(), "");
        }
        progress(ProgressReport { what: "files checked".into(), done: contents, total: None });
        Ok(())
    })?;

    volume.events.flush();
    volume.namespace.engine().persist()?;
    volume.replicator.wake();
    Ok(PinsCancelled { contents, cancelled })
}
