//! Collapses repeated warnings and errors of a short-lived command into one line and a count.
//!
//! A dead backend fails once per block. Two events are repeats if they come from the same log
//! statement and concern the same backend. Of each such group, the first few events with distinct
//! texts are shown, and the rest are only counted.

use std::collections::HashMap;
use std::fmt::Debug;
use std::sync::OnceLock;

use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use crate::types::counted;

/// Number of different texts that are shown per log statement and backend.
const TEXTS_SHOWN: usize = 3;
/// Shortest word that is taken for a CID, a hash or a UUID.
const IDENTIFIER_LEN: usize = 32;

/// Set once collapsing is enabled. Bounded by the number of log statements and backends.
static GROUPS: OnceLock<Mutex<Groups>> = OnceLock::new();

/// The parts of an event that identify its repeats.
#[derive(Default)]
struct Fields {
    message: String,
    backend: String,
    /// All fields, without the identifiers that differ from block to block.
    text: String,
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let value = format!("{value:?}");
        // Leave out long words, so that events which differ only in an identifier compare equal.
        self.text.extend(value.split(' ').filter(|word| word.len() < IDENTIFIER_LEN));
        match field.name() {
            "message" => self.message = value,
            "backend" => self.backend = value.trim_matches('"').to_owned(),
            _ => {}
        }
    }
}

#[derive(Default)]
struct Group {
    /// The message of the first event.
    message: String,
    /// The distinct texts that have been logged.
    shown: Vec<String>,
    /// Number of events that were dropped since the last summary.
    hidden: u64,
}

/// The events so far, by log statement and backend.
#[derive(Default)]
struct Groups(HashMap<(Identifier, String), Group>);

impl Groups {
    /// Returns whether the event should be shown, and counts it if not.
    fn admit(&mut self, event: &Event<'_>) -> bool {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let Fields { message, backend, text } = fields;
        let group = self.0.entry((event.metadata().callsite(), backend));
        let group = group.or_insert_with(|| Group { message, ..Group::default() });
        let is_new = group.shown.len() < TEXTS_SHOWN && !group.shown.contains(&text);
        if is_new {
            group.shown.push(text);
        } else {
            group.hidden += 1;
        }
        is_new
    }

    /// Returns a line for each group with hidden events, and resets their counts.
    fn take_summaries(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        for ((_, backend), group) in &mut self.0 {
            if group.hidden == 0 {
                continue;
            }

            let count = counted(std::mem::take(&mut group.hidden), "more time", "more times");
            let subject =
                if backend.is_empty() { String::new() } else { format!("backend \"{backend}\": ") };
            let message = &group.message;
            lines.push(format!("{subject}{message} ({count}; --log-level warn shows each)"));
        }

        lines.sort();
        lines
    }
}

/// The layer that drops repeats. It passes everything until [`collapse_repeats`] is called.
pub(super) struct RepeatFilter;

impl<S: Subscriber> Layer<S> for RepeatFilter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let is_problem = *event.metadata().level() <= Level::WARN;
        !is_problem || GROUPS.get().is_none_or(|groups| groups.lock().admit(event))
    }
}

/// Starts to collapse repeats. The caller must print [`take_repeat_summaries`] before it exits.
pub fn collapse_repeats() {
    GROUPS.get_or_init(Mutex::default);
}

/// Returns one line for each kind of event that was dropped since the last call.
pub fn take_repeat_summaries() -> Vec<String> {
    GROUPS.get().map(|groups| groups.lock().take_summaries()).unwrap_or_default()
}
