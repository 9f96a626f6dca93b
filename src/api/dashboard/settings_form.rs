//! The form for the `[replication]` and `[capacity]` settings.

use std::collections::BTreeMap;
use std::time::Duration;

use maud::{Markup, html};

use super::components::button;
use super::fields::Fields;
use crate::api::error::{Problem, ProblemCode};
use crate::protocol::operations::settings::{SetSettings, VolumeSettings};
use crate::types::ByteSize;

/// How a setting is read, formatted and parsed.
#[derive(Clone, Copy)]
enum Kind {
    /// Stored in seconds and shown like `15m`.
    Time(fn(&VolumeSettings) -> u64),
    /// Stored in bytes and shown like `64MiB`.
    Size(fn(&VolumeSettings) -> u64),
    /// Passed through unchanged.
    Text(fn(&VolumeSettings) -> String),
}

/// Key (`section.key`), label and kind of each setting.
const VALUES: &[(&str, &str, Kind)] = &[
    (
        "replication.grace_s",
        "Re-replicate after a backend is offline for",
        Kind::Time(|s| s.replication.grace_s),
    ),
    (
        "replication.check_interval_s",
        "Policy check interval",
        Kind::Time(|s| s.replication.check_interval_s),
    ),
    (
        "replication.probe_interval_s",
        "Health probe interval",
        Kind::Time(|s| s.replication.probe_interval_s),
    ),
    (
        "replication.retry_interval_s",
        "Retry interval for offline backends",
        Kind::Time(|s| s.replication.retry_interval_s),
    ),
    (
        "replication.scrub_days",
        "Scrub period (days)",
        Kind::Text(|s| s.replication.scrub_days.to_string()),
    ),
    (
        "replication.scrub_bytes_per_second",
        "Scrub rate limit (per second)",
        Kind::Size(|s| s.replication.scrub_bytes_per_second),
    ),
    (
        "replication.sample_contents",
        "Extra pins verified daily per backend",
        Kind::Text(|s| s.replication.sample_contents.to_string()),
    ),
    (
        "replication.proof_age_s",
        "Maximum verification age to release another copy",
        Kind::Time(|s| s.replication.proof_age_s),
    ),
    (
        "replication.dedup_proof_s",
        "Maximum verification age for deduplication",
        Kind::Time(|s| s.replication.dedup_proof_s),
    ),
    (
        "replication.collect_interval_s",
        "Garbage collection interval",
        Kind::Time(|s| s.replication.collect_interval_s),
    ),
    (
        "replication.collect_grace_s",
        "Garbage collection grace period on backends",
        Kind::Time(|s| s.replication.collect_grace_s),
    ),
    (
        "capacity.alarm_bytes",
        "Alarm threshold for total file size",
        Kind::Size(|s| s.capacity.alarm_bytes),
    ),
    (
        "capacity.local_alarm_bytes",
        "Alarm threshold for the local store",
        Kind::Size(|s| s.capacity.local_alarm_bytes),
    ),
    (
        "capacity.cost_ceiling",
        "Alarm threshold for monthly cost (empty: none)",
        Kind::Text(|s| s.capacity.cost_ceiling.clone()),
    ),
];

fn field_text(kind: Kind, settings: &VolumeSettings) -> String {
    match kind {
        Kind::Time(get) => {
            humantime::format_duration(Duration::from_secs(get(settings))).to_string()
        }
        Kind::Size(get) => exact(get(settings)),
        Kind::Text(get) => get(settings),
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

/// Renders the form with the current settings.
pub(super) fn form(settings: &VolumeSettings) -> Markup {
    let automatic = settings.replication.automatic;
    html! {
        form.grid method="post" action="/policies" {
            div {
                label for="automatic" { "Detect and repair lost or damaged copies" }
                select #automatic name="replication.automatic" {
                    option value="true" selected[automatic] { "automatically" }
                    option value="false" selected[!automatic] { "on request" }
                }
            }
            @for (key, label, kind) in VALUES {
                div {
                    label for=(key) { (label) }
                    input id=(key) name=(key) value=(field_text(*kind, settings)) autocomplete="off";
                }
            }
            p.actions { (button("keep", "Apply")) }
        }
        p.quiet { "Enter durations as 90s, 15m, 12h or 30days, and sizes as 500GB or 64MiB." }
    }
}

/// Converts the submitted form to the request that applies it.
pub(super) fn parse_form(fields: &Fields) -> Result<SetSettings, Problem> {
    let mut values = BTreeMap::new();
    values
        .insert("replication.automatic".to_owned(), fields.one("replication.automatic").to_owned());
    for (key, label, kind) in VALUES {
        let text = fields.one(key);
        let invalid = |error: &dyn std::fmt::Display| {
            Problem::new(ProblemCode::Usage, format!("{label} `{text}`: {error}"))
        };
        let value = match kind {
            Kind::Time(_) => {
                humantime::parse_duration(text).map_err(|e| invalid(&e))?.as_secs().to_string()
            }
            Kind::Size(_) => text.parse::<ByteSize>().map_err(|e| invalid(&e))?.0.to_string(),
            Kind::Text(_) => text.to_owned(),
        };
        values.insert((*key).to_owned(), value);
    }
    Ok(SetSettings { values, policy: String::new() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn form_values_round_trip() {
        let settings = json!({
            "policy": "", "values": {},
            "replication": {
                "call_deadline_s": 60, "level_deadline_s": 60,
                "automatic": true, "grace_s": 900, "check_interval_s": 901, "probe_interval_s": 300,
                "retry_interval_s": 5, "scrub_days": 30, "scrub_bytes_per_second": 64 << 20,
                "sample_contents": 64, "proof_age_s": 86_400, "dedup_proof_s": 604_800,
                "collect_interval_s": 86_400, "collect_grace_s": 0,
            },
            "capacity": {
                "alarm_bytes": 50_000_000_000_u64, "local_alarm_bytes": 1001, "cost_ceiling": "2.5",
            },
        });
        let typed: VolumeSettings = serde_json::from_value(settings.clone()).unwrap();
        let shown =
            VALUES.iter().map(|(key, _, kind)| ((*key).to_owned(), field_text(*kind, &typed)));
        let automatic = ("replication.automatic".to_owned(), "true".to_owned());
        let fields: Vec<_> = shown.chain([automatic]).collect();
        assert!(fields.contains(&("replication.grace_s".into(), "15m".into())), "{fields:?}");
        assert!(fields.contains(&("capacity.alarm_bytes".into(), "50GB".into())), "{fields:?}");
        let Ok(SetSettings { values, .. }) = parse_form(&Fields::of(fields)) else {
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
