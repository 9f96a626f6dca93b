//! The form for the `[replication]` and `[capacity]` settings.
//!
//! `cairn.toml` stores seconds and bytes, whereas the form shows values like `15m` and `64MiB`. The
//! [`Kind`] of each setting converts between the two without rounding, so a field that the user has
//! not edited can be recognized and left out of the request.

use std::collections::BTreeMap;
use std::time::Duration;

use cairnfs_base::types::ByteSize;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::duration::{format_duration, parse_seconds};
use cairnfs_base::types::input::number::parse_count;
use cairnfs_base::types::input::size::parse_rate;
use cairnfs_volume::config::Settings;
use cairnfs_volume::protocol::operations::settings::{SetSettings, VolumeSettings};
use maud::{Markup, html};

use super::components::primary_button;
use super::fields::Fields;
use super::input::Input;

/// The unit of a setting, with the function that reads its current value.
#[derive(Clone, Copy)]
enum Kind {
    /// Stored in seconds and shown like `15m`.
    Time(fn(&VolumeSettings) -> u64),
    /// Stored in bytes and shown like `64MiB`.
    Size(fn(&VolumeSettings) -> u64),
    /// Like `Size`, per second.
    Rate(fn(&VolumeSettings) -> u64),
    /// A whole number without a unit.
    Count(fn(&VolumeSettings) -> u64),
    /// Parsed by the daemon, as `cairn config set` does. It may be empty.
    Text(fn(&VolumeSettings) -> String),
    /// A choice between automatic and manual operation.
    Mode(fn(&VolumeSettings) -> bool),
}

/// One setting of the form.
struct Setting {
    /// The control, whose name is the setting's `section.key`.
    input: Input<'static>,
    kind: Kind,
}

const fn setting(
    key: &'static str,
    label: &'static str,
    help: &'static str,
    kind: Kind,
) -> Setting {
    Setting { input: Input::new(key, label, help), kind }
}

/// The settings that are always visible.
const BASIC: &[Setting] = &[
    setting(
        "replication.automatic",
        "Repair",
        "How lost or damaged copies are replaced.",
        Kind::Mode(|volume| volume.replication.automatic),
    ),
    setting(
        "replication.grace_s",
        "Outage grace period",
        "Downtime after which a backend's copies are replaced.",
        Kind::Time(|volume| volume.replication.grace_s),
    ),
    setting(
        "capacity.alarm_bytes",
        "Volume size alarm",
        "Total size of all files that raises an alarm.",
        Kind::Size(|volume| volume.capacity.alarm_bytes),
    ),
    setting(
        "capacity.local_alarm_bytes",
        "Local store alarm",
        "Size of the local store that raises an alarm.",
        Kind::Size(|volume| volume.capacity.local_alarm_bytes),
    ),
];

/// The settings in the collapsed section, which opens if one of them is invalid.
const ADVANCED: &[Setting] = &[
    setting(
        "replication.check_interval_s",
        "Policy check interval",
        "How often all files are checked against their policies.",
        Kind::Time(|volume| volume.replication.check_interval_s),
    ),
    setting(
        "replication.probe_interval_s",
        "Health check interval",
        "How often a reachable backend is probed.",
        Kind::Time(|volume| volume.replication.probe_interval_s),
    ),
    setting(
        "replication.retry_interval_s",
        "Reconnect interval",
        "How often an unreachable backend is probed.",
        Kind::Time(|volume| volume.replication.retry_interval_s),
    ),
    setting(
        "replication.scrub_days",
        "Scrub period in days",
        "Every copy is verified once in this period.",
        Kind::Text(|volume| volume.replication.scrub_days.to_string()),
    ),
    setting(
        "replication.scrub_bytes_per_second",
        "Scrub rate limit",
        "Maximum read rate for verification.",
        Kind::Rate(|volume| volume.replication.scrub_bytes_per_second),
    ),
    setting(
        "replication.sample_contents",
        "Daily spot checks",
        "Extra copies verified on each backend per day.",
        Kind::Count(|volume| volume.replication.sample_contents),
    ),
    setting(
        "replication.proof_age_s",
        "Verification stays valid for",
        "A copy is released only if the others were verified this recently.",
        Kind::Time(|volume| volume.replication.proof_age_s),
    ),
    setting(
        "replication.dedup_proof_s",
        "Deduplication trust period",
        "Data that is written again relies on a verification this recent.",
        Kind::Time(|volume| volume.replication.dedup_proof_s),
    ),
    setting(
        "replication.collect_interval_s",
        "Garbage collection interval",
        "How often unused data is deleted from a backend.",
        Kind::Time(|volume| volume.replication.collect_interval_s),
    ),
    setting(
        "replication.collect_grace_s",
        "Garbage retention",
        "How long unused data stays on a backend.",
        Kind::Time(|volume| volume.replication.collect_grace_s),
    ),
    setting(
        "capacity.cost_ceiling",
        "Monthly cost ceiling",
        "Limit for the cost of all copies. Leave empty for none.",
        Kind::Text(|volume| volume.capacity.cost_ceiling.clone()),
    ),
];

fn all_settings() -> impl Iterator<Item = &'static Setting> {
    BASIC.iter().chain(ADVANCED)
}

impl Kind {
    /// Formats the current value without rounding, so that it parses to the same value.
    fn format(self, settings: &VolumeSettings) -> String {
        match self {
            Self::Time(get) => {
                let duration = Duration::from_secs(get(settings));
                let rounded = format_duration(duration);
                if parse_seconds(&rounded) == Ok(duration) {
                    rounded
                } else {
                    format!("{}s", duration.as_secs())
                }
            }
            Self::Size(get) => exact_size(get(settings)),
            Self::Rate(get) => format!("{}/s", exact_size(get(settings))),
            Self::Count(get) => get(settings).to_string(),
            Self::Text(get) => get(settings),
            Self::Mode(get) => get(settings).to_string(),
        }
    }

    /// Converts typed text to the value for `cairn.toml`.
    fn parse(self, text: &str) -> Result<String> {
        match self {
            Self::Text(_) | Self::Mode(_) => Ok(text.to_owned()),
            _ if text.is_empty() => Err(usage("enter a value")),
            Self::Time(_) => match parse_seconds(text)? {
                duration if duration.subsec_nanos() == 0 => Ok(duration.as_secs().to_string()),
                _ => Err(usage(format!("`{text}` is not a whole number of seconds"))),
            },
            Self::Size(_) => {
                let ByteSize(bytes) = text.parse::<ByteSize>().map_err(usage)?;
                Ok(bytes.to_string())
            }
            Self::Rate(_) => parse_rate(text).map(|rate| rate.to_string()),
            Self::Count(_) => parse_count(text).map(|count| count.to_string()),
        }
    }
}

/// Formats a size in the largest unit that divides it exactly.
fn exact_size(bytes: u64) -> String {
    const UNITS: [(&str, u64); 7] = [
        ("TiB", 1 << 40),
        ("TB", 1_000_000_000_000),
        ("GiB", 1 << 30),
        ("GB", 1_000_000_000),
        ("MiB", 1 << 20),
        ("MB", 1_000_000),
        ("KiB", 1 << 10),
    ];

    for (name, unit) in UNITS {
        if bytes > 0 && bytes.is_multiple_of(unit) {
            return format!("{}{name}", bytes / unit);
        }
    }
    bytes.to_string()
}

/// Returns the form's values for the current settings.
pub(super) fn values(current: &VolumeSettings) -> Fields {
    Fields::of(all_settings().map(|Setting { input, kind }| (input.name, kind.format(current))))
}

/// Renders the form with the values and the errors in `fields`.
pub(super) fn form(fields: &Fields) -> Markup {
    let controls = |settings: &[Setting]| {
        html! {
            div.grid {
                @for Setting { input, kind } in settings {
                    @if matches!(kind, Kind::Mode(_)) {
                        (input.select(fields, &[("true", "Automatic"), ("false", "Manual")]))
                    } @else {
                        (input.text(fields))
                    }
                }
            }
        }
    };

    html! {
        p.quiet { "Enter durations like 90s, 15m or 7d, and sizes like 500 GB or 1.5 TiB." }
        form method="post" action="/policies" {
            (fields.loaded_input())
            (controls(BASIC))
            details open[fields.has_error_in(ADVANCED.iter().map(|setting| setting.input.name))] {
                summary { "Advanced settings" }
                (controls(ADVANCED))
            }
            p.actions { (primary_button("settings", "Save settings")) }
        }
    }
}

/// Converts typed text to the value for `cairn.toml`, and checks that `key` accepts it.
fn parse_value(key: &str, kind: Kind, text: &str) -> Result<String> {
    let value = kind.parse(text)?;
    Settings::check_value(key, &value)?;
    Ok(value)
}

/// Returns the request that applies the changed values, and marks the invalid ones.
pub(super) fn parse_form(fields: &mut Fields, current: &VolumeSettings) -> SetSettings {
    fields.rebase(&values(current), all_settings().map(|setting| setting.input.name));

    let mut values = BTreeMap::new();
    for Setting { input, kind } in all_settings() {
        let Some(text) = fields.raw(input.name).map(str::trim) else { continue };
        if text == kind.format(current) {
            continue;
        }
        match parse_value(input.name, *kind, text) {
            Ok(value) => {
                values.insert(input.name.to_owned(), value);
            }
            Err(error) => fields.reject(input.name, error),
        }
    }

    SetSettings { values, policy: String::new() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn form_values_round_trip() {
        let stored = json!({
            "policy": "", "values": {},
            "replication": {
                "call_deadline_s": 60, "level_deadline_s": 60,
                "automatic": true, "grace_s": 900, "check_interval_s": 901, "probe_interval_s": 300,
                "retry_interval_s": 5, "scrub_days": 30, "scrub_bytes_per_second": 64 << 20,
                "sample_contents": 64, "proof_age_s": 90_061, "dedup_proof_s": 604_800,
                "collect_interval_s": 86_400, "collect_grace_s": 0,
            },
            "capacity": {
                "alarm_bytes": 50_000_000_000_u64, "local_alarm_bytes": 1001, "cost_ceiling": "2.5",
            },
        });

        let current: VolumeSettings = serde_json::from_value(stored.clone()).unwrap();
        let mut fields = values(&current);
        assert_eq!(fields.value("replication.grace_s"), "15m");
        assert_eq!(fields.value("capacity.alarm_bytes"), "50GB");

        for Setting { input, kind } in all_settings() {
            let (section, name) = input.name.split_once('.').unwrap();
            let expected = &stored[section][name];
            let expected = expected.as_str().map_or_else(|| expected.to_string(), str::to_owned);
            assert_eq!(kind.parse(fields.value(input.name)), Ok(expected), "{name}");
        }
        assert!(parse_form(&mut fields, &current).values.is_empty() && fields.is_valid());
    }
}
