//! The backend table of `cairn backend list` and `cairn status`.

use crate::cli::output::{line, or_dash};
use crate::protocol::operations::status::report::Backend;
use crate::protocol::operations::status::volume::{Location, as_backends};
use crate::replication::BackendState;
use crate::types::{ByteSize, printable};

/// Returns the text of the `state` column, in which a mode takes precedence over the health.
fn state_label(backend: &Backend) -> &'static str {
    match backend.state {
        _ if backend.draining => "draining",
        state if backend.read_only && state != BackendState::Down => "read_only",
        _ if backend.paused => "paused",
        _ if backend.role.as_deref() == Some("cache") => "cache",
        BackendState::Up => "up",
        BackendState::Degraded => "degraded",
        BackendState::Down => "down",
        BackendState::ReadOnly => "read_only",
        BackendState::Full => "full",
    }
}

/// Prints one row per location, followed by its problems and cache usage.
pub(crate) fn print_table(locations: &[Location]) {
    line(&format!(
        "{:16} {:7} {:10} {:>8} {:>11} {:>11}  {}",
        "backend", "kind", "state", "copies", "used", "capacity", "url"
    ));
    let note = |text: &str| line(&format!("{:16} {text}", ""));
    for backend in as_backends(locations) {
        line(&format!(
            "{:16} {:7} {:10} {} {:>11} {:>11}  {}",
            printable(&backend.id),
            printable(&backend.kind),
            state_label(&backend),
            backend.copies,
            ByteSize(backend.used_bytes).to_string(),
            or_dash(backend.capacity_bytes.map(ByteSize)),
            printable(&backend.url),
        ));
        if !backend.last_error.is_empty() {
            note(&printable(&backend.last_error));
        }
        if backend.stopped {
            note("reached its stop= threshold and accepts no new copies");
        }
        if let Some(cache) = &backend.cache {
            note(&format!(
                "limit {}: {} evictable, {} awaiting copies, {} awaiting verification",
                ByteSize(cache.budget_bytes),
                ByteSize(cache.evictable_bytes),
                ByteSize(cache.waits_for_copies_bytes),
                ByteSize(cache.waits_for_proof_bytes),
            ));
            if let Some(reason) = &cache.above_budget {
                note(&format!("{reason}; writes continue"));
            }
        }
        if !backend.copies_count {
            note("copies on this backend do not count toward the policy");
        }
    }
}
