//! `cairn queue`: inspects and controls the replication queue.
//!
//! The queue has an entry for each pin that lacks copies. A pin is the content of a file, which
//! identical files share. Listing, pausing and resuming apply to a whole volume or backend, whereas
//! retrying and cancelling take a selection of files.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use cairnfs_base::types::error::Result;
use cairnfs_base::types::input::duration::format_duration;
use cairnfs_base::types::input::time::local_time;
use cairnfs_base::types::{ByteSize, grouped, printable};
use cairnfs_volume::protocol::operations::pins::QueueRow;
use cairnfs_volume::protocol::operations::queue::{
    CancelQueued, ListQueue, PauseQueue, PinsCancelled, PinsRetried, QueueItem, QueueListing,
    ResumeQueue, RetryQueued,
};
use cairnfs_volume::protocol::outcome::pins::describe_pauses;
use clap::Subcommand;

use super::args::target::MountOrVolume;
use super::client::Target;
use super::output::Output;
use super::pins::select::{
    PinSelection, RequiredPinSelection, Scope, Selection, call_in_batches, is_root,
    resolve_exact_selectors, resolve_scope, resolve_selectors,
};
use super::pins::text::{files, path_cell};
use super::table::Table;

/// Maximum number of distinct reasons printed below the queue.
const MAX_LISTED_REASONS: usize = 8;

#[derive(Debug, Subcommand)]
pub(super) enum QueueVerb {
    /// List the files that wait for copies, most at risk first.
    #[command(after_help = "\
            Examples:\n  \
            cairn queue ls ~/data\n  \
            cairn --json queue ls ~/data --limit 1000 --after CURSOR\n\n\
            Files are listed in processing order: fewest verified copies first, then oldest. The \
            ETA uses each backend's recent throughput.")]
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
    #[command(after_help = "\
            Examples:\n  \
            cairn queue pause ~/data\n  \
            cairn queue pause ~/data --backend disk-b\n\n\
            A pause persists across restarts. Uploads in progress finish. Writers waiting for \
            copies follow `on_degraded`, as if the backend were unreachable. Reads and metadata \
            replication continue.")]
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
    #[command(after_help = "\
            Examples:\n  \
            cairn queue retry ~/data     (the whole queue)\n  \
            cairn queue retry ~/data/thesis")]
    Retry {
        #[command(flatten)]
        named: PinSelection,
    },
    /// Suspend replication of the given files for a day, or until `cairn queue retry`.
    #[command(after_help = "\
            Example:\n  \
            cairn queue cancel ~/data/huge.iso\n\n\
            Cancelled files remain below target and are reported as such. Existing copies are \
            kept.")]
    Cancel {
        #[command(flatten)]
        named: RequiredPinSelection,
    },
}

/// Runs a subcommand of `cairn queue`.
pub(super) fn queue(verb: QueueVerb, output: &Output) -> Result<()> {
    match verb {
        QueueVerb::Ls { target, limit, after } => {
            let listing =
                fetch_pages(&resolve_volume(target, output)?, ListQueue { limit, after }, output)?;
            print_listing(&listing, output);
        }
        QueueVerb::Pause { target, backend } => {
            output
                .report(&resolve_volume(target, output)?.call(&PauseQueue { backend }, output)?)?;
        }
        QueueVerb::Resume { target, backend } => {
            output
                .report(&resolve_volume(target, output)?.call(&ResumeQueue { backend }, output)?)?;
        }
        QueueVerb::Retry { named } => retry(named, output)?,
        QueueVerb::Cancel { named } => cancel(named, output)?,
    }

    Ok(())
}

/// Selects the volume, and points out that a path in it does not narrow the command.
fn resolve_volume(location: MountOrVolume, output: &Output) -> Result<Target> {
    let Scope { target, path } = resolve_scope(location.mountpoint, location.volume)?;
    if path.is_some() {
        output.note("this applies to the queue of the whole volume, not only to that path");
    }
    Ok(target)
}

fn retry(named: PinSelection, output: &Output) -> Result<()> {
    let Selection { target, mut selectors } = resolve_selectors(&named.of, named.volume)?;
    // The root selects everything, which the request expresses as an empty selection.
    if selectors.iter().any(is_root) {
        selectors.clear();
    }

    let merge = |total: &mut PinsRetried, batch: PinsRetried| total.contents += batch.contents;
    let total = call_in_batches(&target, selectors, output, |of| RetryQueued { of }, merge)?;
    output.report(&total)
}

fn cancel(named: RequiredPinSelection, output: &Output) -> Result<()> {
    let Selection { target, selectors } = resolve_exact_selectors(named)?;
    let merge = |total: &mut PinsCancelled, batch: PinsCancelled| {
        total.contents += batch.contents;
        total.cancelled += batch.cancelled;
    };
    let total = call_in_batches(&target, selectors, output, |of| CancelQueued { of }, merge)?;
    output.report(&total)
}

/// Fetches pages until the limit is reached or the queue ends. The counters are the last page's.
fn fetch_pages(target: &Target, mut request: ListQueue, output: &Output) -> Result<QueueListing> {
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

/// Formats the estimated time until an entry is complete.
pub(super) fn eta(row: &QueueRow) -> String {
    row.eta_s
        .map_or_else(|| "unknown".into(), |seconds| format_duration(Duration::from_secs(seconds)))
}

fn print_listing(listing: &QueueListing, output: &Output) {
    output.lines(listing, &listing_lines(&listing.items, output));
    if listing.pending == 0 {
        output.note("the replication queue is empty");
    }

    if let Some(pauses) = describe_pauses(&listing.paused) {
        output.note(&pauses);
    }

    if let Some(next) = &listing.next {
        let pending = grouped(listing.pending);
        output.note(&format!("the queue has {pending} entries; for more, use --after {next}"));
    }
}

/// Formats the queue as a table, followed by each reason for waiting with its number of files.
fn listing_lines(items: &[QueueItem], output: &Output) -> Vec<String> {
    if items.is_empty() {
        return Vec::new();
    }

    let headers = ["PATH", "SIZE", "COPIES", "ATTEMPTS", "NEXT ATTEMPT", "ETA", "CID"];
    let mut table = Table::new(&headers).right_align(&[1, 2, 3]);
    let mut reasons: BTreeMap<&str, u64> = BTreeMap::new();
    for QueueItem { details: pin, .. } in items {
        // The row is absent if the pin left the queue while the page was read.
        let Some(row) = &pin.queue else { continue };
        table.row(vec![
            path_cell(None, pin),
            ByteSize(pin.size).to_string(),
            format!("{}/{}", pin.have, pin.target),
            row.attempts.to_string(),
            row.next_try.as_deref().map_or_else(|| "now".into(), local_time),
            eta(row),
            pin.cid.clone(),
        ]);

        // `reason` is the error of the last attempt, and `waits` is what the entry waits for now.
        let reason = if row.reason.is_empty() || row.cancelled { &row.waits } else { &row.reason };
        *reasons.entry(reason).or_default() += 1;
    }

    let mut reasons: Vec<(&str, u64)> = reasons.into_iter().collect();
    reasons.sort_by_key(|(_, count)| Reverse(*count));
    let mut lines = table.lines();
    lines.push(String::new());
    for (reason, count) in reasons.iter().take(MAX_LISTED_REASONS) {
        lines.push(format!("{}: {}", files(*count), output.advice(&printable(reason))));
    }

    if reasons.len() > MAX_LISTED_REASONS {
        lines.push("Other files wait for other reasons; see `cairn pin status PATH`.".into());
    }
    lines
}
