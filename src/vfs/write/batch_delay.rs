//! When files that nobody waits for are committed (decision 0033).

use std::time::{Duration, Instant};

/// A file waits so long for the next: one flush for many.
const QUIET_PERIOD: Duration = Duration::from_millis(50);
/// And so long at most, while small ones keep coming. A crash loses what was only closed since.
const MAX_DELAY: Duration = Duration::from_secs(1);

/// Of the files that wait together.
#[derive(Default)]
pub(crate) struct BatchDelay(Option<Deadlines>);

struct Deadlines {
    due: Instant,
    /// No file that comes puts them off further.
    latest: Instant,
}

impl BatchDelay {
    /// One more has come. One that is not small has a descriptor, and there are few of those.
    pub fn note(&mut self, now: Instant, is_small: bool) {
        let latest = now + if is_small { MAX_DELAY } else { QUIET_PERIOD };
        let latest = self.0.as_ref().map_or(latest, |deadlines| deadlines.latest.min(latest));
        self.0 = Some(Deadlines { due: latest.min(now + QUIET_PERIOD), latest });
    }

    /// `None` when it is time.
    pub fn left(&self, now: Instant) -> Option<Duration> {
        self.0.as_ref()?.due.checked_duration_since(now).filter(|left| !left.is_zero())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The millisecond at which it is time, when small files come every 10 ms until `end`.
    fn due(end: u64, large_at: Option<u64>) -> Option<u64> {
        let (mut delay, start) = (BatchDelay::default(), Instant::now());
        (0..5000).step_by(10).find(|ms| {
            let now = start + Duration::from_millis(*ms);
            if *ms <= end {
                delay.note(now, large_at != Some(*ms));
            }
            delay.left(now).is_none()
        })
    }

    #[test]
    fn files_are_committed_at_the_first_pause_soon_after_a_large_one_and_after_a_second_at_last() {
        assert_eq!(due(0, None), Some(50));
        assert_eq!(due(300, None), Some(350));
        assert_eq!(due(5000, Some(200)), Some(250));
        assert_eq!(due(5000, None), Some(1000));
    }
}
