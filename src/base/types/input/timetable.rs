//! Bandwidth limits that depend on the time of day, written as for rclone's `--bwlimit`:
//! `10MiB`, `1MiB:20MiB` or `08:00,512KiB:10MiB Sat-00:00,off 23:00,off`.
//!
//! A limit is `UPLOAD:DOWNLOAD`, or a single rate for uploads. A timetable is a list of
//! `[DAY-]HH:MM,LIMIT` entries, each of which applies until the next one starts.

use std::collections::HashSet;
use std::str::FromStr;

use super::size::parse_rate;
use crate::types::error::{Result, usage};

const DAYS: [&str; 7] =
    ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
const MINUTES_PER_DAY: u32 = 24 * 60;
const EXAMPLE: &str = "such as \"08:00,512KiB:10MiB 23:00,off\"";

/// Bytes per second in each direction. `None` is unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bandwidth {
    pub upload: Option<u64>,
    pub download: Option<u64>,
}

/// A point in the week at which the limits change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Change {
    /// Minutes after Monday's midnight.
    start: u32,
    limits: Bandwidth,
}

/// The bandwidth limits over the course of a week. The default is unlimited.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Timetable {
    /// Sorted by their start. The week wraps around, so the last also applies before the first.
    changes: Vec<Change>,
}

impl Timetable {
    /// Returns the limits now, in the machine's time zone.
    pub fn now(&self) -> Bandwidth {
        if self.changes.len() <= 1 {
            return self.at(0);
        }
        let now = jiff::Zoned::now();
        let day = u32::from(now.weekday().to_monday_zero_offset().unsigned_abs());
        let hour = u32::from(now.hour().unsigned_abs());
        self.at(day * MINUTES_PER_DAY + hour * 60 + u32::from(now.minute().unsigned_abs()))
    }

    /// Returns the limits at `minute` minutes after Monday's midnight.
    fn at(&self, minute: u32) -> Bandwidth {
        debug_assert!(
            self.changes.is_sorted_by_key(|change| change.start),
            "the timetable is out of order"
        );
        let started = self.changes.iter().rfind(|change| change.start <= minute);
        started.or(self.changes.last()).map(|change| change.limits).unwrap_or_default()
    }

    pub fn ever_limits_uploads(&self) -> bool {
        self.changes.iter().any(|change| change.limits.upload.is_some())
    }

    pub fn ever_limits_downloads(&self) -> bool {
        self.changes.iter().any(|change| change.limits.download.is_some())
    }
}

/// Whether a rate may be a bare number, which then counts bytes per second.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RateUnit {
    Required,
    Optional,
}

/// Parses the limit of one direction, in bytes per second. Returns `None` for `off`.
fn parse_limit(text: &str, unit: RateUnit) -> Result<Option<u64>> {
    let text = text.trim();
    if text.eq_ignore_ascii_case("off") {
        return Ok(None);
    }
    if text.is_empty() {
        return Err(usage("a rate is missing; write `off` for no limit, as in 1MiB:off"));
    }

    // rclone reads a bare number as KiB per second, and Cairn as bytes, so one is refused wherever
    // the text has rclone's syntax.
    if unit == RateUnit::Required && !text.contains(char::is_alphabetic) {
        return Err(usage(format!(
            "`{text}` needs a unit; write a rate, UP:DOWN or a timetable {EXAMPLE}"
        )));
    }

    match parse_rate(text)? {
        0 => Err(usage("a rate of 0 would block all requests; `off` removes the limit")),
        rate => Ok(Some(rate)),
    }
}

/// Parses `UP:DOWN`, or a single rate that limits only uploads.
fn parse_bandwidth(text: &str) -> Result<Bandwidth> {
    let (upload, download) = text.split_once(':').unwrap_or((text, "off"));
    Ok(Bandwidth {
        upload: parse_limit(upload, RateUnit::Required)?,
        download: parse_limit(download, RateUnit::Required)?,
    })
}

/// The time of a timetable's entry.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Start {
    /// Days after Monday, or `None` for every day.
    day: Option<u32>,
    /// Minutes after midnight.
    minute: u32,
}

/// A change as it was written, before the changes are sorted.
struct ParsedChange {
    change: Change,
    /// Whether the entry was written for this day, and not for every day.
    names_day: bool,
}

/// Parses `HH:MM` or `DAY-HH:MM`.
fn parse_start(text: &str) -> Option<Start> {
    let (day, time) = match text.split_once('-') {
        Some((name, time)) => {
            let name = name.to_ascii_lowercase();
            let day = DAYS.iter().position(|day| name.len() >= 3 && day.starts_with(&name))?;
            (Some(day as u32), time)
        }
        None => (None, text),
    };

    let (hour, minute) = time.split_once(':')?;
    let hour = hour.parse::<u32>().ok().filter(|hour| *hour < 24)?;
    let minute = minute.parse::<u32>().ok().filter(|minute| *minute < 60)?;
    Some(Start { day, minute: hour * 60 + minute })
}

impl FromStr for Timetable {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let constant = |limits| Self { changes: vec![Change { start: 0, limits }] };
        let Some((before_colon, _)) = text.split_once(':') else {
            return Ok(constant(Bandwidth {
                upload: parse_limit(text, RateUnit::Optional)?,
                download: None,
            }));
        };
        // A timetable starts with `[DAY-]HH:` and has commas. Anything else with a colon is
        // `UP:DOWN`.
        let hour = before_colon.rsplit('-').next().unwrap_or_default().trim();
        if !text.contains(',') || !hour.bytes().all(|byte| byte.is_ascii_digit()) {
            return Ok(parse_bandwidth(text).map(constant)?);
        }

        Self::parse_entries(text)
    }
}

impl Timetable {
    /// Parses a list of `[DAY-]HH:MM,RATE` entries. An entry without a day applies to every day.
    fn parse_entries(text: &str) -> Result<Self, String> {
        let mut changes = Vec::new();
        let mut starts = HashSet::new();
        for entry in text.split_whitespace() {
            let invalid = || format!("`{entry}` is not TIME,RATE; write a timetable {EXAMPLE}");
            let (time, limits) = entry.split_once(',').ok_or_else(invalid)?;
            let start = parse_start(time).ok_or_else(invalid)?;
            if !starts.insert(start) {
                return Err(format!("the timetable has two entries for {time}"));
            }
            let limits = parse_bandwidth(limits)?;
            for day in start.day.map_or(0..=6, |day| day..=day) {
                let change = Change { start: day * MINUTES_PER_DAY + start.minute, limits };
                changes.push(ParsedChange { change, names_day: start.day.is_some() });
            }
        }

        // If two entries start together, the one that names the day sorts last, and so wins.
        changes.sort_by_key(|parsed| (parsed.change.start, parsed.names_day));
        Ok(Self { changes: changes.into_iter().map(|parsed| parsed.change).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: Option<u64> = Some(1 << 20);

    fn limits(text: &str, day: u32, hour: u32) -> (Option<u64>, Option<u64>) {
        let limits = text.parse::<Timetable>().unwrap().at(day * MINUTES_PER_DAY + hour * 60);
        (limits.upload, limits.download)
    }

    #[test]
    fn single_rate_limits_only_uploads() {
        assert_eq!(limits("1 MiB/s", 3, 4), (MIB, None));
        assert_eq!(limits("512", 3, 4), (Some(512), None));
        assert_eq!(limits("off:1MiB", 0, 0), (None, MIB));
        assert_eq!(limits("1MiB : 1MiB", 0, 0), (MIB, MIB));
    }

    #[test]
    fn entry_holds_until_the_next_one_and_across_the_week() {
        let daily = "23:00,off 08:00,1MiB:1MiB sat-08:00,off";
        assert_eq!(limits(daily, 0, 7), (None, None));
        assert_eq!(limits(daily, 0, 8), (MIB, MIB));
        assert_eq!(limits(daily, 4, 22), (MIB, MIB));
        assert_eq!(limits(daily, 5, 12), (None, None));
        assert_eq!(limits("Mon-09:00,off Friday-18:00,1MiB", 0, 8), (MIB, None));
    }

    #[test]
    fn doubtful_input_is_refused_with_its_cause() {
        for (text, cause) in [
            ("08:30", "needs a unit"),
            ("08:00,512", "needs a unit"),
            ("24:00,off", "TIME,RATE"),
            ("08:00,1 MiB", "needs a unit"),
            ("Xyz-08:00,off", "TIME,RATE"),
            ("08:00,off 09:00", "TIME,RATE"),
            ("1MiB:0MiB", "block all"),
            ("0", "block all"),
            ("1MiB:", "rate is missing"),
            ("08:00,off 8:00,1MiB", "two entries for 8:00"),
        ] {
            let error = text.parse::<Timetable>().unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
