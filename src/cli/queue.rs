//! `cairn queue`: inspects and controls the replication queue.

use clap::Subcommand;
use serde_json::Value;

use super::args::target::MountOrVolume;
use super::client::Target;
use super::output::Output;
use super::pins::{PinSelection, RequiredPinSelection, add, copies, requests, resolve_selectors};
use crate::protocol::failure::Failure;
use crate::protocol::released::command::Command;
use crate::protocol::released::pins::QueueCommand;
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
    let send = |target: &Target, queue| target.send(&Command::Queue { queue }, output);
    let of = |target: MountOrVolume| Target::of_volume_or_path(target.mountpoint, target.volume);
    match verb {
        QueueVerb::Ls { target, limit, after } => {
            let (target, mut after) = (of(target)?, after);
            let (mut items, mut left) = (Vec::new(), limit);
            let mut value = loop {
                let command = QueueCommand::List { limit: left, after: after.clone() };
                let mut value = send(&target, command)?;
                let page = value["items"].as_array().cloned().unwrap_or_default();
                left = left.saturating_sub(u16::try_from(page.len()).unwrap_or(u16::MAX));
                items.extend(page);
                after = value["next"].as_str().map(str::to_owned);
                if left == 0 || after.is_none() {
                    break value.take();
                }
            };
            let mut lines: Vec<String> = items.iter().map(line).collect();
            value["items"] = items.into();
            let pauses = describe_pauses(&value);
            if pauses != NOTHING_PAUSED {
                lines.insert(0, pauses);
            }
            output.lines(&value, &lines);
            if let Some(next) = value["next"].as_str() {
                output.note(&format!("there are more: --after {next}"));
            }
            Ok(())
        }
        QueueVerb::Pause { target, backend } => {
            let value = send(&of(target)?, QueueCommand::Pause { backend })?;
            output.lines(&value, &[describe_pauses(&value)]);
            Ok(())
        }
        QueueVerb::Resume { target, backend } => {
            let value = send(&of(target)?, QueueCommand::Resume { backend })?;
            output.lines(&value, &[describe_pauses(&value)]);
            Ok(())
        }
        QueueVerb::Retry { named } => {
            let (target, all) = resolve_selectors(&named.of, named.volume)?;
            let mut sum = Value::Null;
            for of in requests(all) {
                add(&mut sum, send(&target, QueueCommand::Retry { of })?);
            }
            output.fields(&sum, &["contents"]);
            Ok(())
        }
        QueueVerb::Cancel { named } => {
            let (target, all) = resolve_selectors(&named.of, named.volume)?;
            let mut sum = Value::Null;
            for of in requests(all) {
                add(&mut sum, send(&target, QueueCommand::Cancel { of })?);
            }
            output.fields(&sum, &["contents", "cancelled"]);
            Ok(())
        }
    }
}

/// Describes the paused backends in one line.
fn describe_pauses(value: &Value) -> String {
    let paused = &value["paused"];
    let ids = paused["backends"].as_array().into_iter().flatten();
    let ids: Vec<&str> = ids.filter_map(Value::as_str).collect();
    match (paused["all"] == true, ids.as_slice()) {
        (true, _) => "the whole queue is paused".to_owned(),
        (false, []) => NOTHING_PAUSED.to_owned(),
        (false, ids) => format!("paused: {}", ids.join(", ")),
    }
}

/// Formats an entry's ETA and the reason it is waiting.
pub(super) fn eta(row: &Value) -> String {
    let waits = printable(row["waits"].as_str().unwrap_or("-"));
    row["eta_s"].as_u64().map_or_else(|| format!("unknown: {waits}"), |s| format!("{s} s: {waits}"))
}

fn line(item: &Value) -> String {
    let row = &item["queue"];
    let text = |value: &Value| value.as_str().unwrap_or("-").to_owned();
    let reason = text(&row["reason"]);
    format!(
        "{:12} {:>2}/{} {}  {} attempts, next {}, eta {}  {}{}",
        text(&item["pin"]),
        item["have"],
        item["target"],
        text(&item["cid"]),
        row["attempts"],
        row["next_try"].as_str().unwrap_or("now"),
        eta(row),
        copies(item),
        if reason.is_empty() { String::new() } else { format!("  {}", printable(&reason)) },
    )
}
