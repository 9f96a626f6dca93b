//! Selects what to keep of a series of backups, by count and by age.
//!
//! Each rule of a [`Retention`] selects some backups, and a backup that no rule selects expires.
//! The result names the rules that keep each backup, so that a prune can explain its decisions.
//! Backups whose dates suggest a wrong clock are kept as well.

use std::time::Duration;

use cairnfs_base::types::Timestamp;
use cairnfs_base::types::error::Result;
use cairnfs_base::types::input::duration::parse_duration;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

/// The clocks of two machines that share a target may differ by this much.
const CLOCK_SKEW_S: i64 = 300;
/// A gap is unusual if it is this many times the previous one.
const JUMP_FACTOR: u64 = 4;

/// Returns whether the gap from `last` to `next` may be a jump of the clock. Such a jump would
/// expire all earlier backups at once, so they are kept until the backups after the gap span
/// `within` themselves.
fn is_jump(
    previous: Option<&Timestamp>,
    last: &Timestamp,
    next: &Timestamp,
    within: Duration,
) -> bool {
    let gap_s = next.seconds.abs_diff(last.seconds);
    let previous_gap_s = previous.map_or(0, |previous| last.seconds.abs_diff(previous.seconds));
    gap_s > within.as_secs() && gap_s / JUMP_FACTOR > previous_gap_s
}

/// Adds a reason to each of `times` (oldest first) that is at most `within` older than the newest.
/// If the gap before those looks like a jump of the clock, the same span is kept before the gap.
fn keep_within(times: &[Timestamp], within: Duration, reasons: &mut [Vec<&'static str>]) {
    let Some(newest) = times.last() else { return };
    let is_within =
        |a: &Timestamp, b: &Timestamp| a.seconds.abs_diff(b.seconds) <= within.as_secs();
    let first_recent = times.partition_point(|time| !is_within(time, newest));
    for backup_reasons in &mut reasons[first_recent..] {
        backup_reasons.push("within");
    }

    let [earlier @ .., last_before_gap] = &times[..first_recent] else { return };
    if !is_jump(earlier.last(), last_before_gap, &times[first_recent], within) {
        return;
    }

    let span_start =
        times.partition_point(|time| !is_within(time, last_before_gap) && time < last_before_gap);
    for backup_reasons in &mut reasons[span_start..first_recent] {
        backup_reasons.push("within, before a gap");
    }
}

/// A rule that keeps the newest backup of each hour, day or other calendar period.
struct CalendarRule {
    name: &'static str,
    /// The number of periods for which a backup is kept.
    periods: u32,
    /// A `strftime` format that gives the same text for all times in one period.
    format: &'static str,
}

impl CalendarRule {
    /// Adds this rule to the `reasons` of each of `times` that it keeps.
    fn apply(&self, times: &[Timestamp], zone: &TimeZone, reasons: &mut [Vec<&'static str>]) {
        let mut remaining_periods = self.periods;
        let mut newer_period = None;
        for (position, time) in times.iter().enumerate().rev() {
            let time = jiff::Timestamp::from_second(time.seconds).unwrap_or_default();
            let period = Some(time.to_zoned(zone.clone()).strftime(self.format).to_string());
            let is_newest_of_period = period != newer_period;
            // A rule that has not used up its periods also keeps the oldest backup.
            let is_oldest = position == 0;
            if remaining_periods > 0 && (is_newest_of_period || is_oldest) {
                reasons[position].push(self.name);
                remaining_periods -= 1;
            }
            newer_period = period;
        }
    }
}

/// Parses the duration of `--keep-within`. The unit `m` means minutes elsewhere in Cairn, but
/// months in restic and borg. It is read as months, which keeps more, and a note for the user is
/// then returned too.
pub fn parse_within(text: &str) -> Result<(Duration, Option<String>)> {
    let as_minutes = parse_duration(text)?;
    let as_months = expand_m_to_months(text);
    if as_months == text {
        return Ok((as_minutes, None));
    }

    let note = format!(
        "`m` in {} can be minutes or months, so the backups of {} are kept; write `min` for minutes",
        text.trim(),
        as_months.trim().replace("months", " months")
    );
    let within = parse_duration(&as_months).unwrap_or(Duration::MAX).max(as_minutes);
    Ok((within, Some(note)))
}

/// Replaces each `m` that is not next to another letter by `months`.
fn expand_m_to_months(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    let is_letter = |index: usize| chars.get(index).is_some_and(|c| c.is_alphabetic());

    let mut expanded = String::new();
    for (index, &c) in chars.iter().enumerate() {
        let follows_letter = index > 0 && is_letter(index - 1);
        if c == 'm' && !follows_letter && !is_letter(index + 1) {
            expanded.push_str("months");
        } else {
            expanded.push(c);
        }
    }
    expanded
}

/// Retention rules. A backup is kept if any rule selects it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// Keep this many of the newest.
    pub last: u32,
    /// Keep the newest of each of this many hours that have a backup; likewise for the rest.
    pub hourly: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
    pub yearly: u32,
    /// Keep those that are at most this much older than the newest one. Measuring from the newest
    /// rather than from now means that backups do not expire while no new ones are made.
    pub within: Option<Duration>,
}

impl Retention {
    /// Returns, for each of `times` (in the order of creation), the rules that keep it. A calendar
    /// rule that has fewer periods than its count also keeps the oldest backup. Without rules, all
    /// are kept.
    ///
    /// A backup that is dated after `now` indicates a wrong clock. It is kept, and the rules ignore
    /// it. The one that was created last is kept too, whatever its time.
    pub fn reasons(
        &self,
        times: &[Timestamp],
        now: Timestamp,
        zone: &TimeZone,
    ) -> Vec<Vec<&'static str>> {
        if *self == Self::default() {
            return vec![vec!["no rule given"]; times.len()];
        }

        let mut reasons = vec![Vec::new(); times.len()];
        let mut past = Vec::new();
        for (position, time) in times.iter().enumerate() {
            if time.seconds <= now.seconds.saturating_add(CLOCK_SKEW_S) {
                past.push(position);
            } else {
                reasons[position].push("dated in the future");
            }
        }
        for position in past.iter().rev().take(self.last as usize) {
            reasons[*position].push("last");
        }

        // The other rules go by the recorded times, which a wrong clock can have put in another
        // order.
        past.sort_by_key(|position| times[*position]);
        let sorted_times: Vec<_> = past.iter().map(|position| times[*position]).collect();
        for (position, by_time) in past.iter().zip(self.reasons_by_time(&sorted_times, zone)) {
            reasons[*position].extend(by_time);
        }

        if let Some(newest) = reasons.last_mut().filter(|reasons| reasons.is_empty()) {
            newest.push("newest");
        }
        reasons
    }

    /// Applies the rules of age to `times`, which are sorted.
    fn reasons_by_time(&self, times: &[Timestamp], zone: &TimeZone) -> Vec<Vec<&'static str>> {
        let mut reasons = vec![Vec::new(); times.len()];
        let calendar = [
            CalendarRule { name: "hourly", periods: self.hourly, format: "%F %H %z" },
            CalendarRule { name: "daily", periods: self.daily, format: "%F" },
            CalendarRule { name: "weekly", periods: self.weekly, format: "%G %V" },
            CalendarRule { name: "monthly", periods: self.monthly, format: "%Y %m" },
            CalendarRule { name: "yearly", periods: self.yearly, format: "%Y" },
        ];
        for rule in calendar {
            rule.apply(times, zone, &mut reasons);
        }

        if let Some(within) = self.within {
            keep_within(times, within, &mut reasons);
        }

        reasons
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 10_000;

    /// Returns the positions kept of backups at these hours after Monday, 5 January 1970.
    fn kept(rules: Retention, hours: &[i64], zone: &TimeZone) -> Vec<usize> {
        let at = |hour: &i64| Timestamp { seconds: (4 * 24 + hour) * 3600, nanoseconds: 0 };
        let reasons = rules.reasons(&hours.iter().map(at).collect::<Vec<_>>(), at(&NOW), zone);
        (0..hours.len()).filter(|at| !reasons[*at].is_empty()).collect()
    }

    #[test]
    fn each_rule_keeps_the_newest_of_its_periods() {
        let none = Retention::default();
        let utc = TimeZone::UTC;
        let hours = [1, 2, 25, 26, 167, 168, 169];
        assert_eq!(kept(none, &hours, &utc), [0, 1, 2, 3, 4, 5, 6]);
        assert_eq!(kept(Retention { last: 2, ..none }, &hours, &utc), [5, 6]);
        assert_eq!(kept(Retention { daily: 3, ..none }, &hours, &utc), [3, 4, 6]);
        assert_eq!(kept(Retention { weekly: 2, ..none }, &hours, &utc), [4, 6]);
        let within = Some(Duration::from_hours(2));
        assert_eq!(kept(Retention { within, ..none }, &[100, 165, 167, 168, 169], &utc), [2, 3, 4]);
    }

    #[test]
    fn wrong_clock_expires_nothing() {
        let within = Retention { within: Some(Duration::from_hours(48)), ..Retention::default() };
        let kept = |rules, hours: &[i64]| kept(rules, hours, &TimeZone::UTC);
        // While the clock is ahead, and after it was corrected.
        assert_eq!(kept(within, &[0, 24, 48, 72, 9000, 9024]), [1, 2, 3, 4, 5]);
        assert_eq!(kept(within, &[9904, 9928, 9952, 9976, 20_000]), [1, 2, 3, 4]);
        assert_eq!(kept(Retention { last: 1, ..Retention::default() }, &[1, 2, 20_000]), [1, 2]);
        // After a real pause the old ones go too, and a regular gap is no jump.
        assert_eq!(kept(within, &[48, 72, 9000, 9024, 9048, 9072]), [3, 4, 5]);
        assert_eq!(kept(within, &[0, 720, 1440]), [2]);
    }

    #[test]
    fn newest_goes_by_the_order_of_creation() {
        let none = Retention::default();
        let hours = [100, 124, 148, 2];
        assert_eq!(kept(Retention { last: 2, ..none }, &hours, &TimeZone::UTC), [2, 3]);
        assert_eq!(kept(Retention { daily: 1, ..none }, &hours, &TimeZone::UTC), [2, 3]);
    }

    #[test]
    fn m_keeps_the_longer_of_minutes_and_months() {
        let days =
            |text| parse_within(text).map(|(age, note)| (age.as_secs() / 86_400, note.is_some()));
        assert_eq!(days("6m"), Ok((182, true)));
        assert_eq!(days("1y 1m2d"), Ok((397, true)));
        for text in ["6min", "6 minutes", "5ms", "12h"] {
            assert_eq!(days(text), Ok((0, false)), "{text}");
        }
    }

    #[test]
    fn unfilled_rule_keeps_the_oldest() {
        let yearly = Retention { yearly: 3, ..Retention::default() };
        assert_eq!(kept(yearly, &[1, 2, 3], &TimeZone::UTC), [0, 2]);
    }

    #[test]
    fn days_follow_the_time_zone() {
        let daily = Retention { daily: 2, ..Retention::default() };
        assert_eq!(kept(daily, &[20, 23, 25], &TimeZone::UTC), [1, 2]);
        assert_eq!(kept(daily, &[20, 23, 25], &TimeZone::fixed(jiff::tz::offset(2))), [0, 2]);
    }
}
