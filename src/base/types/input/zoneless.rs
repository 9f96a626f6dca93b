//! [`ZonelessTime`]: a time that was typed without a time zone.
//!
//! Such a time has several *readings*: as UTC, and on the user's own clock. It may select a saved
//! state only if all readings select the same one. The user's zone is known on the command line.
//! An HTTP client could be anywhere, so its time has a reading in every zone.

use std::ops::RangeInclusive;

use jiff::Zoned;
use jiff::civil::DateTime;
use jiff::tz::{TimeZone, offset};
use serde::{Deserialize, Serialize};

use super::time::{civil_time, rfc3339_exact};
use crate::types::error::{Error, Result, usage};
use crate::types::units::Timestamp;

/// The UTC offsets of the world's time zones.
const OFFSET_HOURS: RangeInclusive<i8> = -12..=14;

/// The readings of a time without a zone.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ZonelessTime {
    /// The time as it was typed.
    pub text: String,
    earliest: Timestamp,
    latest: Timestamp,
    /// How to write each reading so that it leaves no doubt.
    advice: String,
}

/// Returns the date and time that `text` stands for on a clock in `zone`.
fn wall_clock(text: &str, zone: &TimeZone, now: Timestamp) -> Option<DateTime> {
    let today = jiff::Timestamp::from_second(now.seconds).ok()?.to_zoned(zone.clone()).date();
    match text.to_ascii_lowercase().as_str() {
        "today" => Some(today.into()),
        "yesterday" => today.yesterday().ok().map(DateTime::from),
        _ => civil_time(text),
    }
}

/// Returns the earlier and the later reading of `text` in `zone`. They differ only in the hour in
/// which the clocks change.
fn readings_in(text: &str, zone: &TimeZone, now: Timestamp) -> Option<[Zoned; 2]> {
    let reading = zone.to_ambiguous_zoned(wall_clock(text, zone, now)?);
    Some([reading.clone().earlier().ok()?, reading.later().ok()?])
}

fn timestamp_of(reading: &Zoned) -> Timestamp {
    Timestamp::from_system(reading.timestamp().into())
}

impl ZonelessTime {
    /// Reads `text` as UTC and in the user's `zone`, or in every zone if that is unknown. Returns
    /// `None` for an age, a time with a zone, and text that is no time.
    pub fn parse(text: &str, zone: Option<&TimeZone>, now: Timestamp) -> Option<Self> {
        let text = text.trim();
        let [utc, _] = readings_in(text, &TimeZone::UTC, now)?;
        let zones: Vec<TimeZone> = match zone {
            Some(zone) => vec![zone.clone()],
            None => OFFSET_HOURS.map(|hours| TimeZone::fixed(offset(hours))).collect(),
        };
        let local: Vec<Zoned> =
            zones.iter().filter_map(|zone| readings_in(text, zone, now)).flatten().collect();

        let local_advice = match (zone, local.first()) {
            (Some(_), Some(local)) => {
                format!("'{}' for local time", local.strftime("%F %T%.f %:z"))
            }
            _ => format!("add your offset, as in '{}+01:00'", utc.datetime()),
        };
        let utc = timestamp_of(&utc);
        Some(Self {
            text: text.to_owned(),
            earliest: local.iter().map(timestamp_of).fold(utc, Ord::min),
            latest: local.iter().map(timestamp_of).fold(utc, Ord::max),
            advice: format!("write '{}' for UTC, or {local_advice}", rfc3339_exact(utc)),
        })
    }

    /// Returns the earliest reading, if all readings select the same state. `state_at` identifies
    /// the newest state at or before a time, and `states` is the plural of what it selects.
    pub fn resolve<S: PartialEq>(
        &self,
        states: &str,
        state_at: impl Fn(Timestamp) -> S,
    ) -> Result<Timestamp> {
        if state_at(self.earliest) == state_at(self.latest) {
            return Ok(self.earliest);
        }
        Err(self.refusal(&format!("selects different {states} as UTC and as local time")))
    }

    /// Returns the error for this time. `consequence` says why it needs a zone.
    pub fn refusal(&self, consequence: &str) -> Error {
        usage(format!("`{}` has no time zone, and {consequence}", self.text))
            .with_hint(&self.advice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3600;
    /// 1970-01-10 23:30 UTC.
    const NOW: Timestamp = Timestamp { seconds: 240 * HOUR - 1800, nanoseconds: 0 };

    /// Returns the earliest and the latest reading in hours since the epoch.
    fn hours(text: &str, zone: Option<&TimeZone>) -> Option<[i64; 2]> {
        let time = ZonelessTime::parse(text, zone, NOW)?;
        Some([time.earliest.seconds / HOUR, time.latest.seconds / HOUR])
    }

    #[test]
    fn readings_span_utc_and_the_users_zone() {
        let east = TimeZone::fixed(offset(1));
        assert_eq!(hours("1970-01-02 10:00", Some(&east)), Some([33, 34]));
        assert_eq!(hours("1970-01-02", Some(&TimeZone::UTC)), Some([24, 24]));
        assert_eq!(hours("Today", Some(&east)), Some([216, 239]));
        assert_eq!(hours("yesterday", Some(&east)), Some([192, 215]));
        assert_eq!(hours("1970-01-02 10:00", None), Some([20, 46]));
        for text in ["2h", "now", "auto-3", "1970-01-02T10:30Z", "1970-01-02 10:30 +01:00"] {
            assert_eq!(hours(text, None), None, "{text}");
        }
    }

    #[test]
    fn repeated_hour_has_both_readings() {
        let zone = TimeZone::posix("EST5EDT,M3.2.0,M11.1.0").unwrap();
        let [earliest, latest] = hours("2026-11-01 01:00", Some(&zone)).unwrap();
        assert_eq!(latest - earliest, 5);
    }

    #[test]
    fn refusal_spells_both_readings() {
        let east = TimeZone::fixed(offset(1));
        let time = ZonelessTime::parse("1970-01-02 10:00", Some(&east), NOW).unwrap();
        assert_eq!(time.resolve("backups", |_| 1).unwrap().seconds, 33 * HOUR);

        let error = time.resolve("backups", |time| time).unwrap_err();
        assert_eq!(
            error.hint(),
            Some(
                "write '1970-01-02T10:00:00Z' for UTC, or '1970-01-02 10:00:00 +01:00' for local time"
            )
        );
    }
}
