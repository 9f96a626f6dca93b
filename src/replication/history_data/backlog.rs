//! Notices a backend whose backlog is too long for a goal, and does not shrink.

/// A burst of new files lengthens the backlog for some time, which is no cause for an alarm.
const PATIENCE_S: u64 = 24 * 3600;

/// The start of a period of observation. Times are those of the points' clock.
#[derive(Debug, Clone, Copy)]
struct Sample {
    at_s: u64,
    contents: u64,
}

/// Compares the number of contents that a backend lacks with that of a day earlier.
#[derive(Debug, Default)]
pub(super) struct BacklogTrend {
    start: Option<Sample>,
}

impl BacklogTrend {
    /// Returns whether the backlog has shrunk, each time that a period ends.
    pub fn observe(&mut self, now_s: u64, contents: u64) -> Option<bool> {
        let sample = Sample { at_s: now_s, contents };
        let start = *self.start.get_or_insert(sample);
        if now_s.saturating_sub(start.at_s) < PATIENCE_S {
            return None;
        }

        self.start = Some(sample);
        Some(contents < start.contents)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_is_judged_once_a_day() {
        let mut trend = BacklogTrend::default();
        let mut at_hour = |hour: u64, contents| trend.observe(hour * 3600, contents);

        assert_eq!(at_hour(100, 20_000), None);
        assert_eq!(at_hour(123, 90_000), None);
        assert_eq!(at_hour(124, 20_000), Some(false));
        assert_eq!(at_hour(125, 10), None);
        assert_eq!(at_hour(148, 19_999), Some(true));
    }
}
