//! `cairn queue`: inspects and controls the replication queue.

use clap::Subcommand;

use super::args::target::MountOrVolume;
use super::client::Target;
use super::output::Output;
use super::pins::{
    PinSelection, RequiredPinSelection, call_in_batches, replica_states, resolve_selectors,
};
use crate::protocol::failure::Failure;
use crate::protocol::operations::pins::{Paused, QueueRow};
use crate::protocol::operations::queue::{
    CancelQueued, ListQueue, PauseQueue, PinsCancelled, PinsRetried, QueueItem, QueueListing,
    ResumeQueue, RetryQueued,
};
use crate::types::printable;

const NOTHING_PAUSED: &str = "nothing is paused";

#[derive(Debug, Subcommand)]
pub(super) enum QueueVerb {
    /// List pending replication, highest risk first, with its reason, age and ETA.
    #[command(
        after_help = "Examples:\n  cairn queue ls ~/data\n  cairn --json queue ls ~/data --limit 1000 --after CURSOR\n\nItems are listed in processing order, riskiest first: fewest verified copies, then oldest request. Items with no missing copies are last. The ETA is the time until the next attempt, plus the time to transfer the item and those ahead of it at the backend's recent throughput; `unknown` names the backends that the item is waiting for."
    )]
    Ls {
        #[command(flatten)]
        target: MountOrVolume,
        /// Maximum number of entries to list.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1000))]
        limit: u16,
        /// Continue from the cursor of the previous page.
        #[arg(long, value_name = "CURSOR")]
        after: Option<String>,
    },
    /// Pause uploads to all backends, or to one, until `cairn queue resume`.
    #[command(
        after_help = "Examples:\n  cairn queue pause ~/data\n  cairn queue pause --backend disk-b --volume ~/volume\n\nA pause persists across restarts. Uploads in progress finish. Writers waiting for copies follow `on_degraded`, as if the backend were unreachable. Reads and metadata replication continue."
    )]
    Pause {
        #[command(flatten)]
        target: MountOrVolume,
        /// Pause only this backend.
        #[arg(long, value_name = "ID")]
        backend: Option<String>,
    },
    /// Resume paused uploads.
    Resume {
        #[command(flatten)]
        target: MountOrVolume,
        /// Resume only this backend (default: lift the pause on the whole queue).
        #[arg(long, value_name = "ID")]
        backend: Option<String>,
    },
    /// Retry delayed or cancelled replication now.
    #[command(
        after_help = "Examples:\n  cairn queue retry --volume ~/volume     (all)\n  cairn queue retry ~/data/thesis"
    )]
    Retry {
        #[command(flatten)]
        named: PinSelection,
    },
    /// Suspend replication of the given files for a day, or until `cairn queue retry`.
    #[command(
        after_help = "Example:\n  cairn queue cancel ~/data/huge.iso\n\nCancelled pins remain below target and are reported as such. Existing copies are kept."
    )]
    Cancel {
        #[command(flatten)]
        named: RequiredPinSelection,
    },
}

pub(super) fn queue(verb: QueueVerb, output: &Output) -> Result<(), Failure> {
    let resolve =
        |target: MountOrVolume| Target::of_volume_or_path(target.mountpoint, target.volume);
    match verb {
        QueueVerb::Ls { target, limit, after } => {
            let listing = fetch_pages(&resolve(target)?, ListQueue { limit, after }, output)?;
            let mut lines: Vec<String> = listing.items.iter().map(item_line).collect();
            let pauses = describe_pauses(&listing.paused);
            if pauses != NOTHING_PAUSED {
                lines.insert(0, pauses);
            }
            output.lines(&listing, &lines);
            if let Some(next) = &listing.next {
                output.note(&format!("more results: use --after {next}"));
            }
        }
        QueueVerb::Pause { target, backend } => {
            let response = resolve(target)?.call(&PauseQueue { backend }, output)?;
            output.lines(&response, &[describe_pauses(&response.paused)]);
        }
        QueueVerb::Resume { target, backend } => {
            let response = resolve(target)?.call(&ResumeQueue { backend }, output)?;
            output.lines(&response, &[describe_pauses(&response.paused)]);
        }
        QueueVerb::Retry { named } => {
            let (target, all) = resolve_selectors(&named.of, named.volume)?;
            let merge =
                |total: &mut PinsRetried, batch: PinsRetried| total.contents += batch.contents;
            let total = call_in_batches(&target, all, output, |of| RetryQueued { of }, merge)?;
            output.fields(&total, &["contents"]);
        }
        QueueVerb::Cancel { named } => {
            let (target, all) = resolve_selectors(&named.of, named.volume)?;
            let merge = |total: &mut PinsCancelled, batch: PinsCancelled| {
                total.contents += batch.contents;
                total.cancelled += batch.cancelled;
            };
            let total = call_in_batches(&target, all, output, |of| CancelQueued { of }, merge)?;
            output.fields(&total, &["contents", "cancelled"]);
        }
    }
    Ok(())
}

/// Fetches pages until the limit is reached or the queue ends. The counters are the last page's.
fn fetch_pages(
    target: &Target,
    mut request: ListQueue,
    output: &Output,
) -> Result<QueueListing, Failure> {
    let mut items = Vec::new();
    loop {
        let mut page = target.call(&request, output)?;
        let count = u16::try_from(page.items.len()).unwrap_or(u16::MAX);
        items.append(&mut page.items);
        request.limit = request.limit.saturating_sub(count);
        if request.limit == 0 || page.next.is_none() {
            return Ok(QueueListing { items, ..page });
        }
        request.after = page.next;
    }
}

/// Describes the paused backends in one line.
fn describe_pauses(paused: &Paused) -> String {
    match (paused.all, paused.backends.as_slice()) {
        (true, _) => "the whole queue is paused".to_owned(),
        (false, []) => NOTHING_PAUSED.to_owned(),
        (false, ids) => format!("paused: {}", ids.join(", ")),
    }
}

/// Formats an entry's ETA and the reason it is waiting.
pub(super) fn eta(row: &QueueRow) -> String {
    let waits = printable(&row.waits);
    row.eta_s.map_or_else(|| format!("unknown: {waits}"), |s| format!("{s} s: {waits}"))
}

fn item_line(item: &QueueItem) -> String {
    let pin = &item.details;
    // The row is absent if the pin left the queue while the page was read.
    let row = pin.queue.as_ref();
    let reason = row.map_or("-", |row| &row.reason);
    format!(
        "{:12} {}/{} {}  {} attempts, next {}, eta {}  {}{}",
        pin.pin.as_str(),
        pin.have,
        pin.target,
        pin.cid,
        row.map_or_else(|| "null".to_owned(), |row| row.attempts.to_string()),
        row.and_then(|row| row.next_try.as_deref()).unwrap_or("now"),
        row.map_or_else(|| "unknown: -".to_owned(), eta),
        replica_states(&pin.copies),
        if reason.is_empty() { String::new() } else { format!("  {}", printable(reason)) },
    )
}
