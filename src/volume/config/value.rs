//! The kinds of value that settings have, and their conversion from typed text.
//!
//! A value can come from `cairn.toml`, from an environment variable or from `cairn config set`. All
//! three go through [`Kind::parse`], so each accepts the same forms, such as `15m` or `64MiB`.
//! [`Kind::notation`] is the reverse step, for writing a value to the file.

use std::time::Duration;

use cairnfs_backends::Micros;
use cairnfs_base::telemetry::parse_log_filter;
use cairnfs_base::types::ByteSize;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::address::parse_listen_address;
use cairnfs_base::types::input::duration::parse_duration;
use cairnfs_base::types::input::number::{parse_amount, parse_count};
use cairnfs_base::types::input::path::parse_path;
use cairnfs_base::types::input::size::parse_rate;
use cairnfs_base::types::input::word::{keyword, parse_bool};
use toml::Value;

/// The largest integer that TOML can hold.
pub(super) const UNLIMITED: u64 = i64::MAX.unsigned_abs();

/// The unit of a setting that holds a duration, which is the unit of a bare number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TimeUnit {
    Microseconds,
    Seconds,
    Days,
}

impl TimeUnit {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Microseconds => "microseconds",
            Self::Seconds => "seconds",
            Self::Days => "days",
        }
    }

    fn length(self) -> Duration {
        match self {
            Self::Microseconds => Duration::from_micros(1),
            Self::Seconds => Duration::from_secs(1),
            Self::Days => Duration::from_hours(24),
        }
    }
}

/// The kind of value that a setting holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Boolean,
    /// A whole number, with its maximum.
    Count(u64),
    Percent,
    /// A number of bytes.
    Size,
    /// A number of bytes per second.
    Rate,
    Time(TimeUnit),
    /// An amount of money.
    Amount,
    /// One of these words.
    Choice(&'static [&'static str]),
    Path,
    /// An `ADDRESS:PORT` to listen on.
    Address,
    /// A log level, or a filter in `RUST_LOG` syntax.
    LogFilter,
    /// A replication policy, which is validated when the file is loaded.
    Policy,
    Text,
    /// A list of strings.
    List,
}

impl Kind {
    /// Converts typed text to the value that the setting's field deserializes from.
    pub(super) fn parse(self, text: &str) -> Result<Value> {
        let text = text.trim();
        Ok(match self {
            Self::Amount | Self::Path | Self::Address if text.is_empty() => text.into(),
            Self::Boolean => parse_bool(text)?.into(),
            Self::Count(max) => bounded_integer(parse_count(text)?, max)?,
            Self::Percent => bounded_integer(parse_count(text.trim_end_matches('%'))?, UNLIMITED)?,
            Self::Size => {
                let ByteSize(bytes) = text.parse().map_err(usage)?;
                bounded_integer(bytes, UNLIMITED)?
            }
            Self::Rate => bounded_integer(parse_rate(text)?, UNLIMITED)?,
            Self::Time(unit) => {
                // The only setting in microseconds, `mount.poll_us`, is a `u16`.
                let max = if unit == TimeUnit::Microseconds { u16::MAX.into() } else { UNLIMITED };
                bounded_integer(parse_time(text, unit)?, max)?
            }
            Self::Amount if Micros::parse(text).is_some() => text.into(),
            Self::Amount => Micros(parse_amount(text)?).to_string().into(),
            Self::Choice(words) => {
                let word = keyword(text);
                if !words.contains(&word.as_str()) {
                    return Err(usage(format!(
                        "`{text}` is not valid: use {}",
                        words.join(" or ")
                    )));
                }
                word.into()
            }
            Self::Path => parse_path(text)?.to_string_lossy().into_owned().into(),
            Self::Address => parse_listen_address(text)?.to_string().into(),
            Self::LogFilter => parse_log_filter(text)?.into(),
            Self::Policy | Self::Text => text.into(),
            Self::List => split_list(text).into(),
        })
    }

    /// Like [`Self::parse`], for a value in the file. Quotes around a number or a boolean are
    /// optional. `float_text` is how the file writes `value`, if that is a float.
    pub(super) fn convert(self, value: &Value, float_text: Option<&str>) -> Result<Value> {
        let is_text = matches!(self, Self::Path | Self::Policy | Self::Text | Self::List);
        match value {
            Value::String(text) => self.parse(text),
            Value::Array(items) if self == Self::List && items.iter().all(Value::is_str) => {
                Ok(value.clone())
            }
            Value::Integer(number) if !is_text => self.parse(&number.to_string()),
            Value::Float(number) if !is_text => match float_text {
                Some(text) if self != Self::Amount => self.parse(text),
                _ => self.parse(&number.to_string()),
            },
            Value::Boolean(boolean) if !is_text => self.parse(&boolean.to_string()),
            other => Err(usage(format!(
                "expected {}, but found a TOML {}",
                self.expected_form(),
                other.type_str()
            ))),
        }
    }

    fn expected_form(self) -> &'static str {
        match self {
            Self::Boolean => "true or false",
            Self::Count(_) | Self::Percent | Self::Amount => "a number",
            Self::Size | Self::Rate => "a size such as \"64MiB\"",
            Self::Time(_) => "a number, or a duration such as \"15m\"",
            Self::List => "a list of quoted strings, such as [\"a\", \"b\"]",
            _ => "text in quotes",
        }
    }

    /// Returns how `value`, which came from [`Self::parse`], is written to the file. Every version
    /// of Cairn reads this notation.
    pub(super) fn notation(self, value: &Value) -> toml_edit::Value {
        match value {
            Value::Integer(bytes) if matches!(self, Self::Size | Self::Rate) => {
                exact_size(*bytes).map_or_else(|| (*bytes).into(), Into::into)
            }
            Value::Integer(number) => (*number).into(),
            Value::Boolean(boolean) => (*boolean).into(),
            Value::Array(items) => {
                toml_edit::Value::Array(items.iter().filter_map(Value::as_str).collect())
            }
            other => other.as_str().unwrap_or_default().into(),
        }
    }
}

fn bounded_integer(number: u64, max: u64) -> Result<Value> {
    match i64::try_from(number) {
        Ok(integer) if number <= max => Ok(Value::Integer(integer)),
        _ => Err(usage(format!("{number} is too large; the maximum is {max}"))),
    }
}

/// Parses a bare number of `unit`, or a duration that is a whole number of them.
fn parse_time(text: &str, unit: TimeUnit) -> Result<u64> {
    if !text.contains(char::is_alphabetic) {
        return parse_count(text).map_err(|error| {
            usage(format!("{error}; use a number of {}, or a duration with a unit", unit.name()))
        });
    }

    // Hardly any setting is meant in months, and `5M` is an easy way to mistype five minutes.
    if text.strip_suffix('M').is_some_and(|number| !number.contains(char::is_alphabetic)) {
        return Err(usage(format!("`{text}` is ambiguous: write min or months as the unit")));
    }

    let nanos = parse_duration(text)?.as_nanos();
    let unit_nanos = unit.length().as_nanos();
    if !nanos.is_multiple_of(unit_nanos) {
        return Err(usage(format!("`{text}` is not a whole number of {}", unit.name())));
    }
    Ok(u64::try_from(nanos / unit_nanos).unwrap_or(u64::MAX))
}

/// Splits `a, b`, `a b` or `["a", "b"]` into items.
fn split_list(text: &str) -> Vec<&str> {
    let inside = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let items = inside.split(|c: char| matches!(c, ',' | ';') || c.is_whitespace());
    items.map(|item| item.trim_matches(['"', '\''])).filter(|item| !item.is_empty()).collect()
}

/// Formats `bytes` with the unit that divides it into the smallest whole number, if any does.
fn exact_size(bytes: i64) -> Option<String> {
    if bytes <= 0 {
        return None;
    }

    // From the largest unit to the smallest.
    for (power, prefix) in [(4, "T"), (3, "G"), (2, "M"), (1, "K")] {
        for (base, suffix) in [(1024_i64, "iB"), (1000, "B")] {
            let factor = base.pow(power);
            if bytes % factor == 0 {
                return Some(format!("{}{prefix}{suffix}", bytes / factor));
            }
        }
    }
    None
}
