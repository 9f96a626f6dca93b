//! Parses and formats points in time.

use std::time::SystemTime;

use jiff::SignedDuration;
use jiff::civil::DateTime;

use super::duration::{DurationError, parse_with_units};
use super::number::NumberError;
use crate::types::error::{Result, usage};
use crate::types::units::Timestamp;

const DAY_SECONDS: i64 = 86_400;
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// Parses a date, a time, or an age before `now`. A date or time without an offset is in UTC.
pub fn parse_time(text: &str, now: Timestamp) -> Result<Timestamp> {
    let text = text.trim();
    let lower = text.to_ascii_lowercase();
    let midnight = now.seconds - now.seconds.rem_euclid(DAY_SECONDS);
    match lower.as_str() {
        "now" => return Ok(now),
        "today" => return Ok(Timestamp { seconds: midnight, nanoseconds: 0 }),
        "yesterday" => return Ok(Timestamp { seconds: midnight - DAY_SECONDS, nanoseconds: 0 }),
        _ => {}
    }

    // An age keeps its original case, because `M` is months and `m` is minutes.
    let without_ago = lower.strip_suffix(" ago").map_or(text, |age| &text[..age.len()]);
    let age = parse_with_units(without_ago.trim());
    if let Ok(age) = age {
        let time = now.to_system().checked_sub(age).unwrap_or(SystemTime::UNIX_EPOCH);
        return Ok(Timestamp::from_system(time));
    }

    if let Some(since_epoch) = parse_absolute(text) {
        // Before the epoch the fraction is negative, but a timestamp's fraction counts forward from
        // the previous whole second.
        let nanos = since_epoch.subsec_nanos();
        return Ok(Timestamp {
            seconds: since_epoch.as_secs() - i64::from(nanos < 0),
            nanoseconds: nanos.rem_euclid(1_000_000_000).unsigned_abs(),
        });
    }

    // The text is invalid. Choose the most helpful explanation.
    let date: Vec<&str> = text.split(' ').next().unwrap_or(text).split(['/', '.', '-']).collect();
    let cause = match (date.as_slice(), age) {
        ([first, _, _], _) if first.len() <= 2 => {
            "the order of day and month is ambiguous; write the date as YYYY-MM-DD".to_owned()
        }
        (_, Err(DurationError::Number(cause @ NumberError::AmbiguousComma))) => cause.to_string(),
        _ => "use an age (30m, 2h, 7d), a date (2026-11-22) or a time (2026-11-22T08:00:00Z, \
             2026-11-22 09:00 +01:00)"
            .to_owned(),
    };
    Err(usage(format!("`{text}` is not a valid time: {cause}")))
}

/// Parses a date with an optional time and offset, and returns its distance from the Unix epoch.
fn parse_absolute(text: &str) -> Option<SignedDuration> {
    // These formats are used in the IDs of backups and the default names of snapshots.
    for format in ["%Y%m%d-%H%M%S", "%Y-%m-%dT%H-%M-%SZ"] {
        if let Ok(time) = DateTime::strptime(format, text) {
            return Some(time.duration_since(EPOCH));
        }
    }

    // Brackets hold the name of a time zone, as in `[Europe/Paris]`.
    if text.contains('[') {
        return text.parse::<jiff::Zoned>().ok().map(|time| time.timestamp().as_duration());
    }

    let text = text.to_ascii_uppercase().replace('/', "-");
    let mut words: Vec<&str> = text.split_whitespace().collect();
    // UTC is the default, so its name can be dropped.
    if matches!(words.last(), Some(&("UTC" | "GMT"))) {
        words.pop();
    }

    // Join the words into the ISO 8601 form.
    let text = match words.as_slice() {
        [whole] => (*whole).to_owned(),
        [time, offset] if offset.starts_with(['+', '-', 'Z']) => format!("{time}{offset}"),
        [date, time] => format!("{date}T{time}"),
        [date, time, offset] if offset.starts_with(['+', '-', 'Z']) => {
            format!("{date}T{time}{offset}")
        }
        _ => return None,
    };
    if let Ok(time) = text.parse::<jiff::Timestamp>() {
        return Some(time.as_duration());
    }

    // Parsing as a `DateTime` would ignore an offset, so text that has one is rejected here.
    let clock = text.split_once('T').map_or("", |(_, clock)| clock);
    if clock.contains(['+', '-']) {
        return None;
    }
    let civil = text.strip_suffix('Z').unwrap_or(&text).parse::<DateTime>().ok()?;
    Some(civil.duration_since(EPOCH))
}

/// Parses a date with an optional time of day. Returns `None` if `text` is not one, or if it names
/// a time zone.
pub fn civil_time(text: &str) -> Option<DateTime> {
    let as_utc = parse_absolute(text.trim())?;
    let text = text.trim().to_ascii_uppercase();
    let clock = text.split_once(['T', ' ']).map_or("", |(_, clock)| clock);
    // A zone shows as an offset, `Z`, `UTC`, `GMT`, or a name in brackets.
    let has_zone = clock.contains(['+', '-', 'Z', 'U', 'G', '[']) || text.ends_with('Z');
    if has_zone { None } else { EPOCH.checked_add(as_utc).ok() }
}

/// Formats a time in UTC, rounded up to whole seconds. Use it for the time of a saved state: when a
/// user passes the text back, it then selects that state and not the one before.
pub fn rfc3339_rounded_up(time: Timestamp) -> String {
    rfc3339(Timestamp { seconds: time.seconds + i64::from(time.nanoseconds > 0), nanoseconds: 0 })
}

/// Formats a time in UTC and with its fraction of a second.
pub fn rfc3339_exact(time: Timestamp) -> String {
    let time = jiff::Timestamp::new(time.seconds, time.nanoseconds.cast_signed());
    time.unwrap_or_default().to_string()
}

/// Formats a time in UTC and whole seconds.
pub fn rfc3339(time: Timestamp) -> String {
    jiff::Timestamp::from_second(time.seconds).unwrap_or_default().to_string()
}

/// Formats an RFC 3339 time in the local time zone: `2026-11-22 09:00:00 +01:00`.
/// Other text is returned unchanged.
pub fn local_time(rfc3339: &str) -> String {
    format_locally(rfc3339, "%F %T %:z")
}

/// Like [`local_time`], but keeps a fraction of a second.
pub fn exact_local_time(rfc3339: &str) -> String {
    format_locally(rfc3339, "%F %T%.f %:z")
}

fn format_locally(rfc3339: &str, format: &str) -> String {
    match rfc3339.parse::<jiff::Timestamp>() {
        Ok(time) => time.to_zoned(jiff::tz::TimeZone::system()).strftime(format).to_string(),
        Err(_) => rfc3339.to_owned(),
    }
}
