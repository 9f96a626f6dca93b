//! The tables and details of backends.

use crate::backends::Removable;
use crate::backends::encryption::state::EncryptionState;
use crate::cli::output::{line, or_dash};
use crate::cli::table::Table;
use crate::protocol::operations::pins::BackendTotals;
use crate::protocol::operations::status::volume::Location;
use crate::replication::BackendState;
use crate::types::{ByteSize, grouped, printable, readable_url};

/// Returns the text of the `state` column, in which a mode takes precedence over the health.
fn state_label(backend: &Location) -> &'static str {
    match backend.state {
        _ if backend.is(|details| details.draining) => "draining",
        state if backend.is(|details| details.read_only) && state != BackendState::Down => {
            "read_only"
        }
        _ if backend.is(|details| details.paused) => "paused",
        _ if backend.is_cache() => "cache",
        BackendState::Up => "up",
        BackendState::Degraded => "degraded",
        BackendState::Down if Removable::of(&backend.url).is_some() => "offline",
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
fn remarks(backend: &Location) -> Vec<String> {
    let mut remarks = Vec::new();
    if !backend.last_error.is_empty() {
        remarks.push(printable(&backend.last_error));
    }

    if backend.is(|details| details.stopped) {
        remarks.push("reached its stop= threshold and accepts no new copies".into());
    }

    if let Some(cache) = backend.cache() {
        remarks.push(format!(
            "limit {}: {} evictable, {} awaiting copies, {} awaiting verification",
            ByteSize(cache.budget_bytes),
            ByteSize(cache.evictable_bytes),
            ByteSize(cache.waits_for_copies_bytes),
            ByteSize(cache.waits_for_proof_bytes),
        ));
        remarks
            .extend(cache.above_budget.iter().map(|reason| format!("{reason}; writes continue")));
    }

    if !backend.is_counted() {
        remarks.push("copies on this backend do not count toward the policy".into());
    }
    remarks
}

/// Returns the state of a location's encryption, or `None` if it stores plaintext.
pub(crate) fn encryption_state(location: &Location) -> Option<EncryptionState> {
    let (state, _is_public) = location.privacy();
    state
}

/// Returns the text of the column that a volume with an encrypted backend has.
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
    headers.extend(is_any_encrypted.then_some("ENCRYPTION"));

    let mut table = Table::new(&headers).right_align(&[3, 4, 5]);
    let mut notes = Vec::new();
    for backend in locations {
        let id = printable(&backend.id);
        let remarks = remarks(backend).into_iter().chain(encryption_remark(backend));
        notes.extend(remarks.map(|remark| format!("{id}: {remark}")));

        let mut row = vec![
            id,
            printable(&backend.kind),
            state_label(backend).into(),
            grouped(backend.copies),
            ByteSize(backend.used_bytes).to_string(),
            or_dash(backend.capacity_bytes.map(ByteSize)),
            shown_url(&backend.url),
        ];
        row.extend(is_any_encrypted.then(|| encryption_label(backend)));
        table.row(row);
    }

    let gap = (!notes.is_empty()).then(String::new);
    for text in table.lines().into_iter().chain(gap).chain(notes) {
        line(&text);
    }
}

/// Formats the text output of `cairn backend show`.
pub(super) fn detail_lines(backend: &Location) -> Vec<String> {
    let details = backend.backend();
    let of_capacity = backend.capacity_bytes.map(|bytes| format!(" of {}", ByteSize(bytes)));
    let storage_cost = details.map(|details| &details.cost_per_month).filter(|cost| *cost != "0");
    let request_cost = details.map(|details| &details.spent_this_month).filter(|cost| *cost != "0");
    let latency = details.map(|details| details.latency_ms).filter(|ms| *ms > 0);
    let rows = [
        ("Backend", Some(format!("{} ({})", backend.id, backend.kind))),
        ("URL", Some(shown_url(&backend.url))),
        ("State", Some(state_label(backend).to_owned())),
        ("Encryption", encryption_state(backend).map(|state| state.as_str().to_owned())),
        ("Failure domain", backend.domain.as_deref().map(printable)),
        ("Tier", details.and_then(|details| details.tier.as_deref()).map(printable)),
        ("Copies", Some(grouped(backend.copies))),
        (
            "Used",
            Some(format!("{}{}", ByteSize(backend.used_bytes), of_capacity.unwrap_or_default())),
        ),
        ("Latency", latency.map(|ms| format!("{ms} ms"))),
        ("Storage cost", storage_cost.map(|cost| format!("{cost} a month"))),
        ("Request cost", request_cost.map(|cost| format!("{cost} this month"))),
    ];

    let rows = rows.into_iter().filter_map(|(label, value)| Some((label, value?)));
    let notes = remarks(backend).into_iter().map(|remark| ("Note", remark));
    rows.chain(notes).map(|(label, value)| format!("{:16}{value}", format!("{label}:"))).collect()
}

/// Formats a table of the number and size of replicas by backend, whose column is named `heading`.
pub(crate) fn totals_lines(heading: &str, backends: &[BackendTotals]) -> Vec<String> {
    let mut table = Table::new(&[heading, "COPIES", "SIZE"]).right_align(&[1, 2]);
    for BackendTotals { id, copies, bytes } in backends {
        table.row(vec![id.clone(), grouped(*copies), ByteSize(*bytes).to_string()]);
    }
    table.lines()
}
