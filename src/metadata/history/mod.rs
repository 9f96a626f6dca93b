//! How the volume was: a few numbers with their times, for as long as somebody may ask.
//!
//! What is new is there by the minute, what is old by the quarter of an hour and then by the half
//! day ([`RESOLUTIONS`]), each as the mean of what was measured in it: a series has a bound, however old
//! the volume becomes. All is in memory, and every so often in one Parquet file that is replaced as
//! a whole: a crash loses the last minutes. Nothing is decided by it.

mod file;
mod metric;

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

pub use self::metric::{Metric, Unit};
use super::error::MetadataError;
use crate::types::Timestamp;

/// The file in a volume's folder.
const FILE: &str = "history.parquet";
/// Seconds of a step, and how many of these are kept: a day, a fortnight, two years.
const RESOLUTIONS: [(i64, usize); 3] = [(60, 1440), (900, 1344), (43_200, 1460)];
/// Series at most, of 70 kB each after two years: what comes later is not kept.
const MAX_SERIES: usize = 128;

/// A metric, and the backend that it is of; empty: the volume.
type SeriesKey = (Metric, String);

/// All that was measured in one step.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Point {
    /// Its first second.
    start: i64,
    sum: f64,
    count: u32,
}

impl Point {
    fn mean(&self) -> f64 {
        self.sum / f64::from(self.count.max(1))
    }
}

/// One number over time, the oldest first, by each of the steps.
type Series = [VecDeque<Point>; RESOLUTIONS.len()];

fn add(points: &mut VecDeque<Point>, (step, max_points): (i64, usize), at: i64, value: f64) {
    let start = at - at.rem_euclid(step);
    // A clock that was set back comes by the same times again.
    while points.back().is_some_and(|last| last.start > start) {
        points.pop_back();
    }
    match points.back_mut().filter(|last| last.start == start) {
        Some(last) => {
            last.sum += value;
            last.count = last.count.saturating_add(1);
        }
        None => points.push_back(Point { start, sum: value, count: 1 }),
    }
    while points.len() > max_points {
        points.pop_front();
    }
}

/// What is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryQuery {
    /// Not before, in seconds since 1970.
    pub from: i64,
    /// Not after.
    pub to: i64,
    /// Points of a series at most; more are put together.
    pub points: usize,
}

/// One number over time.
#[derive(Debug, Clone, PartialEq)]
pub struct HistorySeries {
    /// What it is.
    pub metric: Metric,
    /// Of which backend; empty: of the volume.
    pub backend: String,
    /// What was measured last, whatever time is asked about.
    pub newest: f64,
    /// The first second of each step, and the mean in it; steps without any are left out.
    pub points: Vec<(i64, f64)>,
}

/// The numbers of a volume.
pub struct History {
    path: PathBuf,
    series: Mutex<BTreeMap<SeriesKey, Series>>,
}

impl History {
    /// Of a volume's folder. What cannot be read is begun anew.
    #[must_use]
    pub fn open(volume: &Path) -> Self {
        let path = volume.join(FILE);
        let series = file::read(&path).unwrap_or_else(|error| {
            tracing::warn!(%error, "how the volume was cannot be read: it is begun anew");
            BTreeMap::new()
        });
        Self { path, series: Mutex::new(series) }
    }

    /// Takes what was measured now: what, of which backend (empty: of the volume), how much.
    pub fn add(&self, now: Timestamp, measured: &[(Metric, &str, f64)]) {
        let mut all = self.series.lock();
        for (metric, backend, value) in measured {
            let name = (*metric, (*backend).to_owned());
            if all.len() >= MAX_SERIES && !all.contains_key(&name) {
                continue;
            }
            let series = all.entry(name).or_default();
            for (points, step) in series.iter_mut().zip(RESOLUTIONS) {
                add(points, step, now.seconds, *value);
            }
        }
    }

    /// Makes it durable.
    ///
    /// # Errors
    /// Of the file.
    pub fn save(&self) -> Result<(), MetadataError> {
        // Not written under the lock: who measures does not wait for a disk.
        let all = self.series.lock().clone();
        file::write(&self.path, &all)
    }

    /// The series of these metrics (none: of all), and the seconds of their steps: the finest
    /// that reach back so far and are not too many.
    #[must_use]
    pub fn ask(&self, metrics: &[Metric], query: &HistoryQuery) -> (i64, Vec<HistorySeries>) {
        let HistoryQuery { from, to, points: max_points } = *query;
        let all = self.series.lock();
        let now = all.values().filter_map(|series| series[0].back()).map(|last| last.start).max();
        let reaches = |(step, kept): (i64, usize)| {
            from >= now.unwrap_or(to) - step * i64::try_from(kept).unwrap_or(i64::MAX)
        };
        let at =
            RESOLUTIONS.iter().position(|step| reaches(*step)).unwrap_or(RESOLUTIONS.len() - 1);
        let (step, _) = RESOLUTIONS[at];
        let max_points = i64::try_from(max_points.max(1)).unwrap_or(i64::MAX);
        // A young volume is not put together as if it were old.
        let first = all.values().filter_map(|series| series[at].front()).map(|p| p.start).min();
        let span = to - first.map_or(from, |first| first.max(from));
        let together = span.max(1) / step.saturating_mul(max_points) + 1;
        let step = step * together;
        let series = all
            .iter()
            .filter(|((metric, _), _)| metrics.is_empty() || metrics.contains(metric))
            .map(|((metric, backend), series)| {
                let wanted = series[at].iter().filter(|p| p.start > from - step && p.start <= to);
                let mut points: Vec<Point> = Vec::new();
                for point in wanted {
                    let start = point.start - point.start.rem_euclid(step);
                    match points.last_mut().filter(|last| last.start == start) {
                        Some(last) => {
                            last.sum += point.sum;
                            last.count = last.count.saturating_add(point.count);
                        }
                        None => points.push(Point { start, ..*point }),
                    }
                }
                let points = points.iter().map(|point| (point.start, point.mean())).collect();
                let newest = series[0].back().map_or(0.0, Point::mean);
                HistorySeries { metric: *metric, backend: backend.clone(), newest, points }
            });
        (step, series.filter(|series| !series.points.is_empty()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400;

    fn at(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanoseconds: 0 }
    }

    fn query(from: i64, to: i64) -> HistoryQuery {
        HistoryQuery { from, to, points: 100_000 }
    }

    #[test]
    fn files_of_older_versions_are_read() {
        let golden =
            concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/golden/history-1.parquet");
        let dir = tempfile::tempdir().unwrap();
        std::fs::copy(golden, dir.path().join("history.parquet")).unwrap();
        let (step, series) = History::open(dir.path()).ask(&[], &query(0, 180));
        assert_eq!(step, 60);
        let shown: Vec<(Metric, &str, Vec<f64>)> = series
            .iter()
            .map(|one| (one.metric, &*one.backend, one.points.iter().map(|p| p.1).collect()))
            .collect();
        let wanted = [(Metric::Files, "", vec![3.0, 5.0]), (Metric::BackendBytes, "b", vec![7.5])];
        assert_eq!(shown, wanted);
    }

    #[test]
    fn what_is_old_is_there_in_longer_steps_and_a_series_has_a_bound() {
        let dir = tempfile::tempdir().unwrap();
        let history = History::open(dir.path());
        let end = 1000 * DAY;
        // Every quarter of an hour for a thousand days.
        for quarter in 0..=1000 * 96 {
            let value = f64::from(quarter);
            history.add(at(i64::from(quarter) * 900), &[(Metric::Files, "", value)]);
        }
        let ask = |days: i64| {
            let (step, series) = history.ask(&[], &query(end - days * DAY, end));
            (step, series[0].points.clone())
        };
        assert_eq!(ask(1).0, 60);
        let (step, points) = ask(10);
        assert_eq!((step, points.len()), (900, 961));
        assert_eq!(*points.last().unwrap(), (end, 96_000.0));
        let (step, points) = ask(700);
        assert_eq!((step, points.len()), (43_200, 1401));
        // The mean of 48 quarters.
        assert!((points[0].1 - (300.0 * 96.0 + 23.5)).abs() < 1e-6, "{:?}", points[0]);
        let (few, series) = history.ask(&[], &HistoryQuery { points: 10, ..query(0, end) });
        assert!(few % 43_200 == 0 && series[0].points.len() <= 11, "{few}");
        assert!((series[0].newest - 96_000.0).abs() < 1e-6, "{}", series[0].newest);
        assert!(history.ask(&[Metric::Queue], &query(0, end)).1.is_empty());
        let kept: usize = history.series.lock().values().flatten().map(VecDeque::len).sum();
        assert!(kept <= RESOLUTIONS.iter().map(|step| step.1).sum());
    }

    #[test]
    fn it_is_the_same_when_it_was_saved_and_opened_again() {
        let dir = tempfile::tempdir().unwrap();
        let history = History::open(dir.path());
        for second in [0, 30, 61] {
            let value = f64::from(second);
            let measured = [(Metric::Files, "", value), (Metric::BackendBytes, "b", 7.5)];
            history.add(at(second.into()), &measured);
        }
        history.save().unwrap();
        let again = History::open(dir.path());
        assert_eq!(*again.series.lock(), *history.series.lock());
        // The step goes on.
        again.add(at(62), &[(Metric::Files, "", 63.0)]);
        let (_, series) = again.ask(&[Metric::Files], &query(0, 100));
        assert_eq!(series[0].points, [(0, 15.0), (60, 62.0)]);
        std::fs::write(dir.path().join(FILE), "nothing").unwrap();
        assert!(History::open(dir.path()).series.lock().is_empty());
    }

    #[test]
    fn a_clock_that_is_set_back_leaves_the_times_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let history = History::open(dir.path());
        for second in [600, 660, 720, 610] {
            history.add(at(second), &[(Metric::Queue, "", 1.0)]);
        }
        let (_, series) = history.ask(&[], &query(0, 1000));
        assert_eq!(series[0].points, [(600, 1.0)]);
    }
}
