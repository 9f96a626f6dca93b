//! Selects what to keep of a series of backups, by count and by age.

use std::time::Duration;

use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use crate::types::Timestamp;

/// Retention rules. A backup is kept if any rule selects it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Retention {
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
    /// Returns, for each of `times` (oldest first), the rules that keep it. A calendar rule that has
    /// fewer periods than its count also keeps the oldest backup. Without rules, all are kept.
    pub fn reasons(&self, times: &[Timestamp], zone: &TimeZone) -> Vec<Vec<&'static str>> {
        if *self == Self::default() {
            return vec![vec!["no rule given"]; times.len()];
        }
        let mut reasons = vec![Vec::new(); times.len()];
        reasons.iter_mut().rev().take(self.last as usize).for_each(|kept| kept.push("last"));
        let calendar = [
            ("hourly", self.hourly, "%F %H %z"),
            ("daily", self.daily, "%F"),
            ("weekly", self.weekly, "%G %V"),
            ("monthly", self.monthly, "%Y %m"),
            ("yearly", self.yearly, "%Y"),
        ];
        for (rule, mut left, format) in calendar {
            let mut previous = None;
            for (position, time) in times.iter().enumerate().rev() {
                let time = jiff::Timestamp::from_second(time.seconds).unwrap_or_default();
                let period = Some(time.to_zoned(zone.clone()).strftime(format).to_string());
                if left > 0 && (period != previous || position == 0) {
                    reasons[position].push(rule);
                    left -= 1;
                }
                previous = period;
            }
        }
        if let (Some(within), Some(newest)) = (self.within, times.last()) {
            for (kept, time) in reasons.iter_mut().zip(times) {
                if newest.seconds.abs_diff(time.seconds) <= within.as_secs() {
                    kept.push("within");
                }
            }
        }
        reasons
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the positions kept of backups at these hours after Monday, 5 January 1970.
    fn kept(rules: Retention, hours: &[i64], zone: &TimeZone) -> Vec<usize> {
        let at = |hour: &i64| Timestamp { seconds: (4 * 24 + hour) * 3600, nanoseconds: 0 };
        let reasons = rules.reasons(&hours.iter().map(at).collect::<Vec<_>>(), zone);
        (0..hours.len()).filter(|at| !reasons[*at].is_empty()).collect()
    }

    #[test]
    fn each_rule_keeps_the_newest_of_its_periods() {
        let (none, utc) = (Retention::default(), TimeZone::UTC);
        let hours = [1, 2, 25, 26, 167, 168, 169];
        assert_eq!(kept(none, &hours, &utc), [0, 1, 2, 3, 4, 5, 6]);
        assert_eq!(kept(Retention { last: 2, ..none }, &hours, &utc), [5, 6]);
        assert_eq!(kept(Retention { daily: 3, ..none }, &hours, &utc), [3, 4, 6]);
        assert_eq!(kept(Retention { weekly: 2, ..none }, &hours, &utc), [4, 6]);
        let within = Some(Duration::from_hours(2));
        assert_eq!(kept(Retention { within, ..none }, &hours, &utc), [4, 5, 6]);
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
