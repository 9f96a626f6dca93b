//! Shows the progress of long work: the amount done, the rate and the time left.
//!
//! A terminal gets one line that is redrawn. Anything else, such as a log file, gets an occasional
//! line, at intervals that double up to a limit.

use std::io::IsTerminal;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{Shutdown, Worker};
use cairnfs_base::types::input::duration::format_duration;
use cairnfs_base::types::{ByteSize, grouped};
use cairnfs_volume::protocol::handler::ProgressReport;
use cairnfs_volume::protocol::progress_label::{action_on_bytes, is_waiting, split_pace};
use indicatif::{ProgressBar, ProgressStyle, WeakProgressBar};
use parking_lot::Mutex;

/// Time before the first line when standard error is not a terminal.
const FIRST_INTERVAL: Duration = Duration::from_secs(10);
/// Longest interval between two such lines.
const LONGEST_INTERVAL: Duration = Duration::from_mins(10);
/// Interval at which a terminal is redrawn.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// A rate measured over less than this is too noisy to show.
const SHORTEST_SAMPLE: Duration = Duration::from_secs(1);

/// After this long without progress, the rate and the time left are no longer shown.
const STALLED_AFTER: Duration = Duration::from_secs(10);

/// The latest report whose count or label has changed. A stall is measured from its arrival.
struct LastChange {
    report: ProgressReport,
    received: Instant,
}

impl LastChange {
    /// Returns the report's label, without its pace: the rate and time left that some senders
    /// append.
    fn label(&self) -> &str {
        let (label, _pace) = split_pace(&self.report.what);
        label
    }

    /// Returns the text to show instead of the rate, if the work has stalled.
    fn stall_message(&self, now: Instant) -> Option<String> {
        let idle = now.saturating_duration_since(self.received);
        if idle < STALLED_AFTER {
            return None;
        }

        let what = self.label().to_owned();
        let amount = describe(&ProgressReport { what, ..self.report }, 0, Duration::ZERO);
        Some(format!("{amount}, no progress for {}", format_duration(idle)))
    }
}

/// Checks for a stall and shows it on the terminal, until the display is dropped. This needs its
/// own thread, because work that hangs sends no report that would trigger a redraw.
fn watch_for_stall(bar: &WeakProgressBar, last_change: &Weak<Mutex<Option<LastChange>>>) {
    while !Shutdown::default().wait(SHORTEST_SAMPLE)
        && let Some(bar) = bar.upgrade()
        && let Some(last_change) = last_change.upgrade()
    {
        let stall = last_change
            .lock()
            .as_ref()
            .and_then(|last_change| last_change.stall_message(Instant::now()));
        if let Some(text) = stall
            && !bar.is_finished()
        {
            bar.set_message(text);
        }
    }
}

/// A run of reports with the same label. The rate is measured from its first report.
struct Phase {
    label: String,
    started: Instant,
    initial_count: u64,
}

/// The progress display of one operation. It is removed from the terminal when dropped.
pub(crate) struct Progress {
    /// The line that is redrawn, or `None` if progress is hidden or does not go to a terminal.
    bar: Option<ProgressBar>,
    /// Time of the next update, or `None` if progress is not shown.
    next_update: Option<Instant>,
    /// Time between two updates. It doubles after each, up to a limit.
    interval: Duration,
    phase: Option<Phase>,
    /// Shared with the thread that watches for a stall.
    last_change: Arc<Mutex<Option<LastChange>>>,
    /// The last `waiting:` message that was printed.
    waiting_message: String,
    print: fn(&str),
}

impl Progress {
    /// Creates a display that writes its lines with `print`. If it is not `visible`, only
    /// `waiting:` messages are printed.
    pub(super) fn new(visible: bool, print: fn(&str)) -> Self {
        let bar = (visible && std::io::stderr().is_terminal()).then(|| {
            let style = ProgressStyle::with_template("{spinner} [{elapsed}] {wide_msg}");
            ProgressBar::no_length().with_style(style.unwrap_or(ProgressStyle::default_spinner()))
        });
        let delay = if bar.is_some() { Duration::ZERO } else { FIRST_INTERVAL };
        let next_update = visible.then(|| Instant::now() + delay);

        let last_change = Arc::default();
        if let Some(bar) = bar.as_ref().map(ProgressBar::downgrade) {
            let last_change = Arc::downgrade(&last_change);
            let watch = move || watch_for_stall(&bar, &last_change);
            if let Err(error) = Worker::new("cairn-progress").run(watch) {
                tracing::debug!(%error, "a stall will not be shown");
            }
        }

        let waiting_message = String::new();
        Self { bar, next_update, interval: delay, phase: None, last_change, waiting_message, print }
    }

    /// Shows a step whose amount of work is unknown, on a terminal only.
    pub fn step(&self, text: &str) {
        if let Some(bar) = &self.bar {
            bar.set_message(text.to_owned());
            bar.enable_steady_tick(REDRAW_INTERVAL);
        }
    }

    /// Hides the display while `work` uses the terminal.
    pub fn suspend<T>(&self, work: impl FnOnce() -> T) -> T {
        match &self.bar {
            Some(bar) => bar.suspend(work),
            None => work(),
        }
    }

    /// Updates the display, and prints a `waiting:` message once.
    pub fn show(&mut self, report: &ProgressReport) {
        if is_waiting(&report.what) {
            if report.what != self.waiting_message {
                self.waiting_message.clone_from(&report.what);
                self.suspend(|| (self.print)(&report.what));
                self.step("waiting");
            }
            *self.last_change.lock() = None;
        } else if report.done == 0 && report.total.is_none() {
            // "0 files listed" would read like a result.
            self.step("starting");
        } else if let Some(text) = self.update(report, Instant::now()) {
            if self.bar.is_some() { self.step(&text) } else { (self.print)(&text) }
        }
    }

    /// Records a report, and returns the text to show if an update is due.
    fn update(&mut self, report: &ProgressReport, now: Instant) -> Option<String> {
        let (label, _) = split_pace(&report.what);
        // A new label or a falling count starts a new phase, whose rate is measured afresh.
        self.phase.take_if(|phase| phase.label != label || report.done < phase.initial_count);
        let start = || Phase { label: label.to_owned(), started: now, initial_count: report.done };
        let phase = self.phase.get_or_insert_with(start);

        // A report that repeats the last one keeps that one's time, from which a stall is measured.
        let mut last_change = self.last_change.lock();
        let is_same = |last: &LastChange| last.report.done == report.done && last.label() == label;
        last_change.take_if(|last| !is_same(last));
        let last_change =
            last_change.get_or_insert_with(|| LastChange { report: report.clone(), received: now });

        if now < self.next_update? {
            return None;
        }

        let longest = if self.bar.is_some() { REDRAW_INTERVAL } else { LONGEST_INTERVAL };
        self.interval = (self.interval * 2).clamp(REDRAW_INTERVAL, longest);
        self.next_update = Some(now + self.interval);

        debug_assert!(report.done >= phase.initial_count, "a falling count must start a new phase");
        let stall = last_change.stall_message(now);
        stall.or_else(|| {
            Some(describe(report, report.done - phase.initial_count, now - phase.started))
        })
    }

    /// Removes the display from the terminal.
    pub fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Formats a report, given that `advanced` items were completed in the last `elapsed`. A label that
/// starts with `bytes` counts bytes.
fn describe(report: &ProgressReport, advanced: u64, elapsed: Duration) -> String {
    let (label, pace) = split_pace(&report.what);
    let action = action_on_bytes(label);
    let amount = |n| if action.is_some() { ByteSize(n).to_string() } else { grouped(n) };
    let label = action.unwrap_or(label);
    let done = report.done;
    let total = report.total.filter(|total| *total > 0).map(|total| total.max(done));
    let mut parts = vec![match total {
        Some(total) => {
            let percent = u128::from(done) * 100 / u128::from(total);
            format!("{} of {} {label} ({percent}%)", amount(done), amount(total))
        }
        None => format!("{} {label}", amount(done)),
    }];

    if let Some(pace) = pace {
        parts.push(pace.to_owned());
    } else if advanced > 0 && elapsed >= SHORTEST_SAMPLE {
        let advanced = u128::from(advanced);
        let millis = elapsed.as_millis();
        let rate_per = |period: Duration| {
            u64::try_from(advanced * period.as_millis() / millis).unwrap_or(u64::MAX)
        };
        // A rate below one item per second is shown per hour.
        parts.push(match rate_per(Duration::from_secs(1)) {
            0 => format!(", {}/h", amount(rate_per(Duration::from_hours(1)))),
            rate => format!(", {}/s", amount(rate)),
        });

        if let Some(total) = total {
            let remaining_ms = u64::try_from(u128::from(total - done) * millis / advanced);
            let remaining = Duration::from_millis(remaining_ms.unwrap_or(u64::MAX));
            parts.push(format!(", {} left", format_duration(remaining)));
        }
    }

    parts.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(what: &str, done: u64, total: Option<u64>) -> ProgressReport {
        ProgressReport { what: what.into(), done, total }
    }

    #[test]
    fn progress_has_amount_rate_and_time_left() {
        let after_10s =
            |report: ProgressReport| describe(&report, report.done, Duration::from_secs(10));
        assert_eq!(
            after_10s(report("bytes exported", 100 << 20, Some(1 << 30))),
            "100.0 MiB of 1.0 GiB exported (9%), 10.0 MiB/s, 1m 32s left"
        );
        assert_eq!(after_10s(report("files", 12_000, None)), "12,000 files, 1,200/s");
        assert_eq!(after_10s(report("files", 1, Some(2))), "1 of 2 files (50%), 360/h, 10s left");
        assert_eq!(after_10s(report("files", 0, Some(0))), "0 files");
        assert_eq!(
            after_10s(report("files healed, 2.0 MiB/s, 5s left", 1, Some(4))),
            "1 of 4 files healed (25%), 2.0 MiB/s, 5s left"
        );
    }

    #[test]
    fn stalled_work_shows_no_rate() {
        let start = Instant::now();
        let mut progress = Progress::new(false, |_| {});
        let mut shown_at = |second, done| {
            let now = start + Duration::from_secs(second);
            progress.next_update = Some(now);
            progress.update(&report("files", done, Some(100)), now).unwrap()
        };

        shown_at(0, 0);
        assert_eq!(shown_at(5, 50), "50 of 100 files (50%), 10/s, 5s left");
        assert_eq!(shown_at(45, 50), "50 of 100 files (50%), no progress for 40s");
        assert_eq!(shown_at(60, 60), "60 of 100 files (60%), 1/s, 40s left");
    }

    #[test]
    fn lines_without_a_terminal_become_rare() {
        let mut progress = Progress::new(false, |_| {});
        let start = Instant::now();
        (progress.next_update, progress.interval) = (Some(start + FIRST_INTERVAL), FIRST_INTERVAL);
        let is_printed = |second: &u64| {
            let now = start + Duration::from_secs(*second);
            progress.update(&report("files", *second, None), now).is_some()
        };
        let printed: Vec<u64> = (0..2000).filter(is_printed).collect();
        assert_eq!(printed, [10, 30, 70, 150, 310, 630, 1230, 1830]);
    }
}
