//! The backend table of `cairn backend list` and `cairn status`.

use serde_json::Value;

use crate::cli::output::{Output, line, plain, size};
use crate::types::printable;

/// Prints a backend list as a table, or as JSON with `--json`.
pub(crate) fn print_backends(output: &Output, value: &Value) {
    if output.printed_json(value) {
        return;
    }
    line(&format!(
        "{:16} {:7} {:10} {:>8} {:>11} {:>11}  {}",
        "backend", "kind", "state", "copies", "used", "capacity", "url"
    ));
    for backend in value.as_array().into_iter().flatten() {
        line(&format!(
            "{:16} {:7} {:10} {:>8} {:>11} {:>11}  {}",
            plain(&backend["id"]),
            plain(&backend["kind"]),
            match (&backend["draining"], &backend["read_only"], &backend["paused"]) {
                (Value::Bool(true), ..) => "draining".to_owned(),
                (_, Value::Bool(true), _) if backend["state"] != "down" => "read_only".to_owned(),
                (.., Value::Bool(true)) => "paused".to_owned(),
                _ if backend["role"] == "cache" => "cache".to_owned(),
                _ => plain(&backend["state"]),
            },
            backend["copies"],
            size(&backend["used_bytes"]),
            size(&backend["capacity_bytes"]),
            plain(&backend["url"]),
        ));
        if let Some(error) = backend["last_error"].as_str().filter(|error| !error.is_empty()) {
            line(&format!("{:16} {}", "", printable(error)));
        }
        if backend["stopped"] == true {
            let text = "at its stop= threshold: it takes no new copies";
            line(&format!("{:16} {text}", ""));
        }
        let cache = &backend["cache"];
        if cache.is_object() {
            line(&format!(
                "{:16} up to {}: {} may go, {} wait for copies, {} for a proof",
                "",
                size(&cache["budget_bytes"]),
                size(&cache["evictable_bytes"]),
                size(&cache["waits_for_copies_bytes"]),
                size(&cache["waits_for_proof_bytes"]),
            ));
        }
        if let Some(text) = cache["above_budget"].as_str() {
            line(&format!("{:16} {text}; writes go on", ""));
        }
        if backend["copies_count"] == false {
            let text = "copies there do not count";
            line(&format!("{:16} {text}", ""));
        }
    }
}
