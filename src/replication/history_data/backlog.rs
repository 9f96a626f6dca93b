//! Notices a backend whose replication backlog does not shrink.
//!
//! Each backend works towards its goal (see the `whole` module). Its *backlog* is the number of
//! file contents that it lacks. While the backlog is too long, the backend is given no goal. That
//! is normal after a burst of writes, but needs an alarm if it lasts.

/// The length of one period of observation, in seconds. It is long enough to work off a burst of
/// new files.
const PERIOD_S: u64 = 24 * 3600;

/// The length of the backlog at the start of a period, by the clock of the restore points.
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
    /// Notes that the backend lacks this many `contents`. At the end of each period, returns
    /// whether the backlog has shrunk, and otherwise `None`.
    pub fn observe(&mut self, now_s: u64, contents: u64) -> Option<bool> {
        let sample = Sample { at_s: now_s, contents };
        let start = *self.start.get_or_insert(sample);
        if now_s.saturating_sub(start.at_s) < PERIOD_S {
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
