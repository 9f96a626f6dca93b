//! The text output of `cairn backend`: a table of all locations, and the details of one.
//!
//! A location is a backend or the local store. Only a backend has modes such as draining or
//! paused, so the predicates for them are false for the local store.

use cairnfs_backends::Removable;
use cairnfs_backends::encryption::state::EncryptionState;
use cairnfs_base::types::{ByteSize, grouped, printable, readable_url};
use cairnfs_replication::BackendState;
use cairnfs_volume::protocol::operations::pins::BackendTotals;
use cairnfs_volume::protocol::operations::status::volume::Location;

use crate::cli::output::{line, or_dash};
use crate::cli::table::Table;

/// Width of the label column of `cairn backend show`.
const LABEL_WIDTH: usize = 16;

pub(crate) fn is_draining(location: &Location) -> bool {
    location.backend().is_some_and(|details| details.draining)
}

/// Returns whether the read-only mode is set, regardless of the location's health.
pub(crate) fn is_set_read_only(location: &Location) -> bool {
    location.backend().is_some_and(|details| details.read_only)
}

pub(crate) fn is_paused(location: &Location) -> bool {
    location.backend().is_some_and(|details| details.paused)
}

/// Returns whether the location has reached its `stop=` threshold.
pub(crate) fn is_at_stop_limit(location: &Location) -> bool {
    location.backend().is_some_and(|details| details.stopped)
}

/// Returns the text of the `state` column, in which a mode takes precedence over the health.
fn state_label(location: &Location) -> &'static str {
    if is_draining(location) {
        return "draining";
    }
    if is_set_read_only(location) && location.state != BackendState::Down {
        return "read_only";
    }
    if is_paused(location) {
        return "paused";
    }
    if location.is_cache() {
        return "cache";
    }

    match location.state {
        BackendState::Up => "up",
        BackendState::Degraded => "degraded",
        BackendState::Down if Removable::of(&location.url).is_some() => "offline",
        BackendState::Down => "down",
        BackendState::ReadOnly => "read_only",
        BackendState::Full => "full",
    }
}

/// Formats a backend's URL for people.
pub(super) fn shown_url(url: &str) -> String {
    printable(&readable_url(url))
}

/// Describes a location's problems and cache usage.
fn remarks(location: &Location) -> Vec<String> {
    let mut remarks = Vec::new();
    if !location.last_error.is_empty() {
        remarks.push(printable(&location.last_error));
    }

    if is_at_stop_limit(location) {
        remarks.push("reached its stop= threshold and accepts no new copies".into());
    }

    if let Some(cache) = location.cache() {
        remarks.push(format!(
            "limit {}: {} evictable, {} awaiting copies, {} awaiting verification",
            ByteSize(cache.budget_bytes),
            ByteSize(cache.evictable_bytes),
            ByteSize(cache.waits_for_copies_bytes),
            ByteSize(cache.waits_for_proof_bytes),
        ));
        if let Some(reason) = &cache.above_budget {
            remarks.push(format!("{reason}; writes continue"));
        }
    }

    if !location.is_counted() {
        remarks.push("copies on this backend do not count toward the policy".into());
    }
    remarks
}

/// Returns the state of a location's encryption, or `None` if it stores plaintext.
pub(crate) fn encryption_state(location: &Location) -> Option<EncryptionState> {
    let (state, _is_public) = location.privacy();
    state
}

/// Returns the text of the `ENCRYPTION` column, which is shown only if some backend is encrypted.
pub(crate) fn encryption_label(location: &Location) -> String {
    encryption_state(location).map_or("plaintext", EncryptionState::as_str).to_owned()
}

fn encryption_remark(location: &Location) -> Option<String> {
    let text = match encryption_state(location)? {
        EncryptionState::Converting => "being encrypted; it still holds plaintext",
        EncryptionState::Rotating => "being re-encrypted; an older key still opens some data",
        EncryptionState::Encrypted | EncryptionState::Locked => return None,
    };
    Some(text.to_owned())
}

/// Prints one row per location, followed by their problems and the cache usage.
pub(crate) fn print_table(locations: &[Location]) {
    let is_any_encrypted = locations.iter().any(|location| encryption_state(location).is_some());
    let mut headers = vec!["BACKEND", "KIND", "STATE", "COPIES", "USED", "CAPACITY", "URL"];
    if is_any_encrypted {
        headers.push("ENCRYPTION");
    }

    let mut table = Table::new(&headers).right_align(&[3, 4, 5]);
    let mut notes = Vec::new();
    for location in locations {
        let id = printable(&location.id);
        for remark in remarks(location).into_iter().chain(encryption_remark(location)) {
            notes.push(format!("{id}: {remark}"));
        }

        let mut row = vec![
            id,
            printable(&location.kind),
            state_label(location).into(),
            grouped(location.copies),
            ByteSize(location.used_bytes).to_string(),
            or_dash(location.capacity_bytes.map(ByteSize)),
            shown_url(&location.url),
        ];
        if is_any_encrypted {
            row.push(encryption_label(location));
        }
        table.row(row);
    }

    for row in table.lines() {
        line(&row);
    }
    if !notes.is_empty() {
        line("");
    }
    for note in notes {
        line(&note);
    }
}

/// Formats the text output of `cairn backend show`.
pub(super) fn detail_lines(location: &Location) -> Vec<String> {
    let details = location.backend();
    let used = ByteSize(location.used_bytes);
    let usage = match location.capacity_bytes {
        Some(capacity) => format!("{used} of {}", ByteSize(capacity)),
        None => used.to_string(),
    };
    let storage_cost = details.map(|details| &details.cost_per_month).filter(|cost| *cost != "0");
    let request_cost = details.map(|details| &details.spent_this_month).filter(|cost| *cost != "0");
    let latency = details.map(|details| details.latency_ms).filter(|ms| *ms > 0);

    let rows = [
        ("Backend", Some(format!("{} ({})", location.id, location.kind))),
        ("URL", Some(shown_url(&location.url))),
        ("State", Some(state_label(location).to_owned())),
        ("Encryption", encryption_state(location).map(|state| state.as_str().to_owned())),
        ("Failure domain", location.domain.as_deref().map(printable)),
        ("Tier", details.and_then(|details| details.tier.as_deref()).map(printable)),
        ("Copies", Some(grouped(location.copies))),
        ("Used", Some(usage)),
        ("Latency", latency.map(|ms| format!("{ms} ms"))),
        ("Storage cost", storage_cost.map(|cost| format!("{cost} a month"))),
        ("Request cost", request_cost.map(|cost| format!("{cost} this month"))),
    ];

    let format_row =
        |label: &str, value: &str| format!("{:LABEL_WIDTH$}{value}", format!("{label}:"));
    let mut lines = Vec::new();
    for (label, value) in rows {
        if let Some(value) = value {
            lines.push(format_row(label, &value));
        }
    }
    for remark in remarks(location) {
        lines.push(format_row("Note", &remark));
    }
    lines
}

/// Formats a table of the number and size of replicas by backend, whose column is named `heading`.
pub(crate) fn totals_lines(heading: &str, backends: &[BackendTotals]) -> Vec<String> {
    let mut table = Table::new(&[heading, "COPIES", "SIZE"]).right_align(&[1, 2]);
    for BackendTotals { id, copies, bytes } in backends {
        table.row(vec![id.clone(), grouped(*copies), ByteSize(*bytes).to_string()]);
    }
    table.lines()
}
