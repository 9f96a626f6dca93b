//! Parses and formats points in time.

use std::time::SystemTime;

use super::duration::parse_duration;
use crate::types::units::Timestamp;

/// Parses a date, a time, or an age before `now`. A time without an offset is in UTC.
pub(crate) fn parse_time(text: &str, now: Timestamp) -> Result<Timestamp, String> {
    if let Ok(age) = parse_duration(text) {
        let time = now.to_system().checked_sub(age).unwrap_or(SystemTime::UNIX_EPOCH);
        return Ok(Timestamp::from_system(time));
    }
    humantime::parse_rfc3339_weak(text.trim()).map(Timestamp::from_system).map_err(|_| {
        format!("`{text}` is not a valid time; use an age (30m, 2h, 7d) or 2026-11-22T08:00:00Z")
    })
}

/// Formats an RFC 3339 time of a response in the local time zone: `2026-11-22 09:00:00 +01:00`.
/// Other text is returned unchanged.
pub(crate) fn local_time(rfc3339: &str) -> String {
    rfc3339.parse::<jiff::Timestamp>().map_or_else(
        |_| rfc3339.to_owned(),
        |time| time.to_zoned(jiff::tz::TimeZone::system()).strftime("%F %T %:z").to_string(),
    )
}
