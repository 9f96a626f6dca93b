//! The form for the `[replication]` and `[capacity]` settings.

use std::collections::BTreeMap;
use std::time::Duration;

use maud::{Markup, html};
use serde_json::Value;

use super::components::button;
use super::fields::Fields;
use crate::api::error::{Problem, ProblemCode};
use crate::protocol::released::command::Command;
use crate::types::ByteSize;

/// How a setting is formatted and parsed.
#[derive(Clone, Copy)]
enum Kind {
    /// Stored in seconds and shown like `15m`.
    Time,
    /// Stored in bytes and shown like `64MiB`.
    Size,
    /// Passed through unchanged.
    Text,
}

/// Key (`section.key`), label and kind of each setting.
const VALUES: &[(&str, &str, Kind)] = &[
    ("replication.grace_s", "Make copies elsewhere when a backend is away for", Kind::Time),
    ("replication.check_interval_s", "Compare all contents with their policy every", Kind::Time),
    ("replication.probe_interval_s", "Ask backends whether they are well every", Kind::Time),
    ("replication.retry_interval_s", "Ask those that are away every", Kind::Time),
    ("replication.scrub_days", "Days in which every copy is read back", Kind::Text),
    ("replication.scrub_bytes_per_second", "Read back at most, a second", Kind::Size),
    ("replication.sample_contents", "Contents of each place proven daily besides", Kind::Text),
    ("replication.proof_age_s", "A proof lets another copy go for", Kind::Time),
    ("replication.dedup_proof_s", "A proof stands for a content written again for", Kind::Time),
    ("replication.collect_interval_s", "Collect what nothing needs every", Kind::Time),
    ("replication.collect_grace_s", "And keep it on backends at least for", Kind::Time),
    ("capacity.alarm_bytes", "Alarm at so many bytes of files", Kind::Size),
    ("capacity.local_alarm_bytes", "Alarm at so many in the local store", Kind::Size),
    ("capacity.cost_ceiling", "Alarm when a month costs more than (empty: never)", Kind::Text),
];

fn written(kind: Kind, value: &Value) -> String {
    match (kind, value.as_u64()) {
        (Kind::Time, Some(seconds)) => {
            humantime::format_duration(Duration::from_secs(seconds)).to_string()
        }
        (Kind::Size, Some(bytes)) => exact(bytes),
        _ => value.as_str().map_or_else(|| value.to_string(), str::to_owned),
    }
}

/// Formats a size in the largest unit that divides it exactly.
fn exact(bytes: u64) -> String {
    let units =
        [("TiB", 1 << 40), ("TB", 1_000_000_000_000), ("GiB", 1 << 30), ("GB", 1_000_000_000)];
    let units = units.into_iter().chain([("MiB", 1 << 20), ("MB", 1_000_000), ("KiB", 1 << 10)]);
    let whole = units.into_iter().find(|(_, unit)| bytes > 0 && bytes.is_multiple_of(*unit));
    whole.map_or_else(|| bytes.to_string(), |(name, unit)| format!("{}{name}", bytes / unit))
}

/// Renders the form from the response of `GET /api/replication/settings`.
pub(super) fn form(settings: &Value) -> Markup {
    let value = |key: &str| {
        let (section, key) = key.split_once('.').unwrap_or_default();
        &settings[section][key]
    };
    html! {
        form.grid method="post" action="/policies" {
            div {
                label for="automatic" { "What is lost or damaged is looked for and mended" }
                select #automatic name="replication.automatic" {
                    option value="true" selected[*value("replication.automatic") != false] { "by itself" }
                    option value="false" selected[*value("replication.automatic") == false] { "when I ask for it" }
                }
            }
            @for (key, label, kind) in VALUES {
                div {
                    label for=(key) { (label) }
                    input id=(key) name=(key) value=(written(*kind, value(key))) autocomplete="off";
                }
            }
            p.actions { (button("keep", "Apply")) }
        }
        p.quiet { "Times as 90s, 15m, 12h or 30days; sizes as 500GB or 64MiB." }
    }
}

/// Converts the submitted form to the command that applies it.
pub(super) fn parse_form(fields: &Fields) -> Result<Command, Problem> {
    let mut values = BTreeMap::new();
    values
        .insert("replication.automatic".to_owned(), fields.one("replication.automatic").to_owned());
    for (key, label, kind) in VALUES {
        let text = fields.one(key);
        let wrong = |error: &dyn std::fmt::Display| {
            Problem::new(ProblemCode::Usage, format!("{label} `{text}`: {error}"))
        };
        let value = match kind {
            Kind::Time => {
                humantime::parse_duration(text).map_err(|e| wrong(&e))?.as_secs().to_string()
            }
            Kind::Size => text.parse::<ByteSize>().map_err(|e| wrong(&e))?.0.to_string(),
            Kind::Text => text.to_owned(),
        };
        values.insert((*key).to_owned(), value);
    }
    Ok(Command::Set { values, policy: String::new() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_the_form_shows_is_what_it_says_when_it_is_posted() {
        let settings = json!({
            "replication": {
                "automatic": true, "grace_s": 900, "check_interval_s": 901, "probe_interval_s": 300,
                "retry_interval_s": 5, "scrub_days": 30, "scrub_bytes_per_second": 64 << 20,
                "sample_contents": 64, "proof_age_s": 86_400, "dedup_proof_s": 604_800,
                "collect_interval_s": 86_400, "collect_grace_s": 0,
            },
            "capacity": {
                "alarm_bytes": 50_000_000_000_u64, "local_alarm_bytes": 1001, "cost_ceiling": "2.5",
            },
        });
        let shown = VALUES.iter().map(|(key, _, kind)| {
            let (section, name) = key.split_once('.').unwrap();
            ((*key).to_owned(), written(*kind, &settings[section][name]))
        });
        let automatic = ("replication.automatic".to_owned(), "true".to_owned());
        let fields: Vec<_> = shown.chain([automatic]).collect();
        assert!(fields.contains(&("replication.grace_s".into(), "15m".into())), "{fields:?}");
        assert!(fields.contains(&("capacity.alarm_bytes".into(), "50GB".into())), "{fields:?}");
        let Ok(Command::Set { values, .. }) = parse_form(&Fields::of(fields)) else {
            panic!("none")
        };
        for (key, value) in &values {
            let (section, name) = key.split_once('.').unwrap();
            let known = &settings[section][name];
            let known = known.as_str().map_or_else(|| known.to_string(), str::to_owned);
            assert_eq!(*value, known, "{key}");
        }
    }
}
