//! The delay before a commit that no caller waits for. See `src/docs/design/writes.md`.
//!
//! All files of a batch share one disk flush, so it pays to wait briefly for more of them. Each new
//! file extends the delay, up to a fixed limit.

use std::time::{Duration, Instant};

/// The time for which a batch waits for another file, so that many files share one flush.
const QUIET_PERIOD: Duration = Duration::from_millis(50);
/// Maximum delay while small files keep arriving. A crash loses files that were closed but not
/// synced within this window.
const MAX_DELAY: Duration = Duration::from_secs(1);

/// The deadlines of the current batch, if there is one.
#[derive(Default)]
pub(crate) struct BatchDelay(Option<Deadlines>);

struct Deadlines {
    /// When the batch is committed if no further file arrives.
    due: Instant,
    /// The hard deadline, which further files cannot extend.
    latest: Instant,
}

impl BatchDelay {
    /// Records a newly queued file. A large file shortens the delay, because it holds a file
    /// descriptor and those are scarce.
    pub fn note_file(&mut self, now: Instant, is_small: bool) {
        let max_delay = if is_small { MAX_DELAY } else { QUIET_PERIOD };
        let mut latest = now + max_delay;
        if let Some(deadlines) = &self.0 {
            latest = latest.min(deadlines.latest);
        }
        self.0 = Some(Deadlines { due: latest.min(now + QUIET_PERIOD), latest });
    }

    /// Returns the remaining delay, or `None` if the batch is due.
    pub fn remaining(&self, now: Instant) -> Option<Duration> {
        self.0.as_ref()?.due.checked_duration_since(now).filter(|remaining| !remaining.is_zero())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the millisecond at which the batch is due if small files arrive every 10 ms until
    /// `end`.
    fn due(end: u64, large_at: Option<u64>) -> Option<u64> {
        let mut delay = BatchDelay::default();
        let start = Instant::now();
        (0..5000).step_by(10).find(|ms| {
            let now = start + Duration::from_millis(*ms);
            if *ms <= end {
                delay.note_file(now, large_at != Some(*ms));
            }
            delay.remaining(now).is_none()
        })
    }

    #[test]
    fn batch_commits_on_pause_large_file_or_deadline() {
        assert_eq!(due(0, None), Some(50));
        assert_eq!(due(300, None), Some(350));
        assert_eq!(due(5000, Some(200)), Some(250));
        assert_eq!(due(5000, None), Some(1000));
    }
}
