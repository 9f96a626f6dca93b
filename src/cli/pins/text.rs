//! Formats the responses of `cairn pin` as tables and sentences.
//!
//! A pin is the content of a file, which identical files share. Users think in files, so a pin is
//! shown by one of its paths, with its CID beside it and the number of identical files. The
//! functions return text and print nothing themselves.

use cairnfs_base::types::input::time::local_time;
use cairnfs_base::types::{ByteSize, counted, grouped, printable};
use cairnfs_metadata::{PinState, VerifyMethod};
use cairnfs_replication::CopyStatus;
use cairnfs_volume::protocol::operations::pins::{
    Copy, DirectoryTotals, ListedPin, PinDetails, PinMap, PinTotals, SelectedPin,
};
use cairnfs_volume::protocol::outcome::pins::join_nonzero;

use crate::cli::backend::table::totals_lines as backend_totals_lines;
use crate::cli::queue::eta;
use crate::cli::table::Table;

/// Formats a number of files: `1 file`, `1,200 files`.
pub(crate) fn files(count: u64) -> String {
    counted(count, "file", "files")
}

/// Formats a number of copies: `1 copy`, `1,200 copies`.
pub(crate) fn copies(count: u64) -> String {
    counted(count, "copy", "copies")
}

/// Returns the first path of a pin and the number of other files that have it.
pub(crate) fn path_cell(path: Option<&String>, pin: &PinDetails) -> String {
    let path = path.or(pin.paths.first()).map_or("(no path found)", String::as_str);
    match pin.files {
        0 | 1 => path.to_owned(),
        count => format!("{path} (+{} identical)", grouped(count - 1)),
    }
}

/// Lists the locations of replicas, with the state of each that is not verified.
fn locations(replicas: &[Copy]) -> String {
    let mut labels = Vec::new();
    for copy in replicas {
        let Some(id) = &copy.backend else { continue };
        let is_verified = copy.state == CopyStatus::Verified;
        labels.push(if is_verified { id.clone() } else { format!("{id}:{}", copy.state) });
    }

    let unplaced = replicas.len() - labels.len();
    if unplaced > 0 {
        labels.push(format!("({unplaced} blocked)"));
    }
    labels.join(" ")
}

pub(super) fn list_lines(pins: &[ListedPin]) -> Vec<String> {
    if pins.is_empty() {
        return Vec::new();
    }

    let headers = ["PATH", "SIZE", "COPIES", "STATE", "LOCATIONS", "CID"];
    let mut table = Table::new(&headers).right_align(&[1, 2]);
    for ListedPin { path, details: pin } in pins {
        table.row(vec![
            path_cell(path.as_ref(), pin),
            ByteSize(pin.size).to_string(),
            format!("{}/{}", pin.have, pin.target),
            pin.pin.as_str().to_owned(),
            locations(&pin.copies),
            pin.cid.clone(),
        ]);
    }

    table.lines()
}

/// Formats what `cairn pin status` shows for one selected file, directory or CID.
pub(super) fn status_lines(selected: &SelectedPin) -> Vec<String> {
    let ListedPin { path, details: pin } = match selected {
        SelectedPin::Stored(pin) => &**pin,
        SelectedPin::Directory { path, directory, .. } => return directory_lines(path, directory),
        SelectedPin::Empty { path, ignored, .. } => {
            let path = path.as_deref().unwrap_or("The file");
            let reason = if *ignored { "is ignored" } else { "has no data" };
            return vec![format!("{path} {reason}, so there is nothing to replicate.")];
        }
    };

    let name = path.as_ref().unwrap_or(&pin.cid);
    let verdict = match pin.pin {
        PinState::BelowMin => "below its minimum",
        PinState::BelowTarget => "below its target",
        PinState::AtTarget => "at its target",
        PinState::OverMax => "above its maximum",
    };

    let mut lines = vec![
        format!("{name} has {} of {} and is {verdict}.", pin.have, copies(pin.target)),
        format!("CID:       {}", pin.cid),
        format!("Size:      {}", ByteSize(pin.size)),
    ];
    if pin.files > 1 {
        lines.push(identical_files_line(name, pin));
    }

    if !pin.missing.is_empty() && pin.have < pin.target {
        lines.push(format!("Problem:   {}", printable(&pin.missing)));
    }

    if let Some(row) = &pin.queue {
        lines.push(format!(
            "Queued:    since {}; {}, next attempt {}",
            local_time(&row.since),
            counted(row.attempts.into(), "failed attempt", "failed attempts"),
            row.next_try.as_deref().map_or_else(|| "now".into(), local_time)
        ));
        lines.push(format!("ETA:       {} ({})", eta(row), printable(&row.waits)));
    }

    lines.push(String::new());
    lines.extend(replica_lines(&pin.copies, &pin.missing));
    lines
}

/// Describes the files other than `name` that share a pin. There must be at least one.
fn identical_files_line(name: &str, pin: &PinDetails) -> String {
    let others: Vec<&str> =
        pin.paths.iter().map(String::as_str).filter(|other| *other != name).collect();
    let list = if others.is_empty() {
        "; `cairn pin status CID` lists them".to_owned()
    } else {
        let is_partial = (others.len() as u64) < pin.files - 1;
        format!("{} {}", if is_partial { ", including" } else { ":" }, others.join(", "))
    };

    let count = counted(pin.files - 1, "other file", "other files");
    format!("Identical: {count}{list}")
}

fn directory_lines(path: &str, totals: &DirectoryTotals) -> Vec<String> {
    if totals.files == 0 {
        return vec![format!("{path} has no files with data, so there is nothing to replicate.")];
    }

    let by_state = join_nonzero(&[
        (totals.below_min, "below minimum"),
        (totals.below_target, "below target"),
        (totals.at_target, "at target"),
        (totals.over_max, "above maximum"),
    ]);

    let count = files(totals.files);
    let size = ByteSize(totals.bytes);
    let mut lines = vec![format!("{path} has {count} ({size}): {by_state}.")];
    if totals.damaged > 0 {
        let count = counted(totals.damaged, "file has", "files have");
        lines.push(format!("{count} a corrupt or lost copy; `cairn pin verify` repairs it."));
    }

    if !totals.affected_paths.is_empty() {
        lines.push(format!("Affected files include {}", totals.affected_paths.join(", ")));
    }

    lines.push(String::new());
    lines.extend(backend_totals_lines("LOCATION", &totals.backends));
    lines
}

/// Formats the table of a pin's copies. `problem` says why the pin lacks copies.
fn replica_lines(replicas: &[Copy], problem: &str) -> Vec<String> {
    let mut table = Table::new(&["LOCATION", "STATE", "CHECKED", "METHOD", "NOTE"]);
    for copy in replicas {
        // A reason that is the pin's problem is stated once, above the table.
        let is_stated = copy.backend.is_none() && problem.contains(&copy.reason);
        let note = if is_stated { "no backend is available" } else { &copy.reason };
        table.row(vec![
            copy.backend.as_deref().unwrap_or("-").to_owned(),
            copy.state.to_string(),
            copy.at.as_deref().map_or_else(|| "-".into(), local_time),
            copy.method.map_or("-", VerifyMethod::as_str).replace('_', " "),
            printable(note),
        ]);
    }

    table.lines()
}

pub(super) fn totals_lines(PinTotals { pins, copies, backends, queue }: &PinTotals) -> Vec<String> {
    if pins.total == 0 {
        return vec!["There are no pins yet: every file with data gets one.".into()];
    }

    let by_state = join_nonzero(&[
        (pins.at_target, "at target"),
        (pins.below_target, "below target"),
        (pins.below_min, "below minimum"),
        (pins.over_max, "above maximum"),
    ]);

    let replicas = join_nonzero(&[
        (copies.verified, "verified"),
        (copies.claimed, "awaiting verification"),
        (copies.stale, "stale"),
        (copies.draining, "draining"),
    ]);

    let damage =
        join_nonzero(&[(pins.corrupt, "with a corrupt copy"), (pins.lost, "with a lost copy")]);
    let queue_state = match queue.pending {
        0 => "empty".to_owned(),
        pending => {
            join_nonzero(&[(pending, "pending"), (queue.failed, "failed on the last attempt")])
        }
    };

    let mut lines = vec![
        format!("Pins:    {} ({by_state})", grouped(pins.total)),
        format!("Copies:  {replicas}"),
        format!("Damaged: {damage}"),
        format!("Queue:   {queue_state}{}", if queue.paused { ", PAUSED" } else { "" }),
        String::new(),
    ];
    lines.extend(backend_totals_lines("LOCATION", backends));
    lines
}

pub(super) fn map_lines(map: &PinMap) -> Vec<String> {
    if map.rows.is_empty() {
        return Vec::new();
    }

    let columns = map.columns.iter().map(|column| column.replace('_', " ").to_uppercase());
    let headers: Vec<String> = ["NAME".into(), "FILES".into()].into_iter().chain(columns).collect();
    let headers: Vec<&str> = headers.iter().map(String::as_str).collect();
    let mut table = Table::new(&headers).right_align(&(1..headers.len()).collect::<Vec<_>>());
    for row in &map.rows {
        let name = format!("{}{}", row.name, if row.directory { "/" } else { "" });
        let counts = std::iter::once(row.files).chain(row.counts.iter().copied()).map(grouped);
        table.row(std::iter::once(name).chain(counts).collect());
    }
    table.lines()
}
