//! Metrics history: a small time series store for a volume.
//!
//! Recent data is kept per minute, and older data per quarter hour and per half day
//! ([`RESOLUTIONS`]). Each point is the mean of the samples in its interval, so a series has a
//! bounded size regardless of the volume's age. All data is held in memory and periodically saved
//! by replacing one Parquet file, so a crash loses the last few minutes. The history is
//! informational; no decision depends on it.

mod file;
mod metric;

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

pub use self::metric::{Metric, Unit};
use cairnfs_base::types::Timestamp;

use super::error::MetadataError;

/// File name in the volume folder.
const FILE: &str = "history.parquet";
/// The levels of detail, which cover one day, two weeks and two years.
const RESOLUTIONS: [Resolution; 3] = [
    Resolution { step: 60, max_points: 1440 },
    Resolution { step: 900, max_points: 1344 },
    Resolution { step: 43_200, max_points: 1460 },
];
/// The index of the finest of the [`RESOLUTIONS`].
const FINEST: usize = 0;
/// Maximum number of series, each about 70 kB after two years. Further series are dropped.
const MAX_SERIES: usize = 128;

/// One level of detail at which every series is kept.
#[derive(Clone, Copy)]
struct Resolution {
    /// The interval of one point, in seconds.
    step: i64,
    max_points: usize,
}

/// A metric and its backend id, which is empty for volume-wide metrics.
type SeriesKey = (Metric, String);

/// The aggregated samples of one interval.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Point {
    /// Start of the interval, in Unix seconds.
    start: i64,
    sum: f64,
    count: u32,
}

impl Point {
    fn mean(&self) -> f64 {
        self.sum / f64::from(self.count.max(1))
    }
}

/// The points of one series at each resolution, oldest first.
type Series = [VecDeque<Point>; RESOLUTIONS.len()];

/// Adds a sample to the point whose interval contains `time_s`, in Unix seconds. Drops the oldest
/// points beyond the limit of `resolution`.
fn add_sample(points: &mut VecDeque<Point>, resolution: Resolution, time_s: i64, value: f64) {
    let Resolution { step, max_points } = resolution;
    let start = time_s - time_s.rem_euclid(step);
    // If the clock was set back, discard the points that are now in the future.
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

/// Merges points, which are in order, into intervals of `step` seconds.
fn downsample<'p>(points: impl Iterator<Item = &'p Point>, step: i64) -> Vec<Point> {
    let mut merged: Vec<Point> = Vec::new();
    for point in points {
        let start = point.start - point.start.rem_euclid(step);
        match merged.last_mut() {
            Some(last) if last.start == start => {
                last.sum += point.sum;
                last.count = last.count.saturating_add(point.count);
            }
            _ => merged.push(Point { start, ..*point }),
        }
    }
    merged
}

/// Returns the index of the finest resolution that reaches back to the start of `query`, or of the
/// coarsest if none does.
fn finest_level(series_by_key: &BTreeMap<SeriesKey, Series>, query: &HistoryQuery) -> usize {
    let newest_points = series_by_key.values().filter_map(|series| series[FINEST].back());
    let now = newest_points.map(|point| point.start).max().unwrap_or(query.to);
    let covers_range = |resolution: &Resolution| {
        let max_points = i64::try_from(resolution.max_points).unwrap_or(i64::MAX);
        query.from >= now - resolution.step * max_points
    };
    RESOLUTIONS.iter().position(covers_range).unwrap_or(RESOLUTIONS.len() - 1)
}

/// Returns the multiple of the interval at `level` that keeps a series within the point limit of
/// `query`.
fn merged_step(
    series_by_key: &BTreeMap<SeriesKey, Series>,
    level: usize,
    query: &HistoryQuery,
) -> i64 {
    // Measure the span from the first sample, so that a young volume is not downsampled needlessly.
    let oldest_points = series_by_key.values().filter_map(|series| series[level].front());
    let first = oldest_points.map(|point| point.start).min();
    let span = query.to - first.map_or(query.from, |first| first.max(query.from));

    let step = RESOLUTIONS[level].step;
    let max_points = i64::try_from(query.points.max(1)).unwrap_or(i64::MAX);
    // At the level's own interval, `max_points` points cover `step * max_points` seconds.
    let merge_factor = span.max(1) / step.saturating_mul(max_points) + 1;
    step * merge_factor
}

/// The time range and resolution of a history query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryQuery {
    /// Start of the range, in Unix seconds.
    pub from: i64,
    /// End of the range, in Unix seconds.
    pub to: i64,
    /// Maximum number of points per series. Adjacent points are merged to fit.
    pub points: usize,
}

/// One time series in a query result.
#[derive(Debug, Clone, PartialEq)]
pub struct HistorySeries {
    /// The metric that was measured.
    pub metric: Metric,
    /// Backend id, or empty for a volume-wide metric.
    pub backend: String,
    /// The most recent value, regardless of the queried range.
    pub newest: f64,
    /// Start time and mean of each interval. Intervals without samples are omitted.
    pub points: Vec<(i64, f64)>,
}

/// The metrics history of a volume.
pub struct History {
    path: PathBuf,
    series: Mutex<BTreeMap<SeriesKey, Series>>,
}

impl History {
    /// Loads the history from a volume folder. Starts empty if the file is unreadable.
    #[must_use]
    pub fn open(volume: &Path) -> Self {
        let path = volume.join(FILE);
        let series = file::read(&path).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the metrics history; starting an empty one");
            BTreeMap::new()
        });
        Self { path, series: Mutex::new(series) }
    }

    /// Records samples taken at `now`. Each is a metric, a backend id (empty for the volume) and a
    /// value.
    pub fn add(&self, now: Timestamp, measured: &[(Metric, &str, f64)]) {
        let mut series_by_key = self.series.lock();
        for (metric, backend, value) in measured {
            let key: SeriesKey = (*metric, (*backend).to_owned());
            if series_by_key.len() >= MAX_SERIES && !series_by_key.contains_key(&key) {
                continue;
            }
            let series = series_by_key.entry(key).or_default();
            for (points, resolution) in series.iter_mut().zip(RESOLUTIONS) {
                add_sample(points, resolution, now.seconds, *value);
            }
        }
    }

    /// Durably writes the history to its file.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save(&self) -> Result<(), MetadataError> {
        // Write outside the lock, so that sampling does not wait for the disk.
        let series_by_key = self.series.lock().clone();
        file::write(&self.path, &series_by_key)
    }

    /// Returns the interval in seconds and the series of `metrics`, or of all metrics if it is
    /// empty. Uses the finest interval that covers the range within the point limit.
    #[must_use]
    pub fn query(&self, metrics: &[Metric], query: &HistoryQuery) -> (i64, Vec<HistorySeries>) {
        let series_by_key = self.series.lock();
        let level = finest_level(&series_by_key, query);
        let step = merged_step(&series_by_key, level, query);

        let in_range = |point: &&Point| point.start > query.from - step && point.start <= query.to;
        let mut selected = Vec::new();
        for ((metric, backend), series) in series_by_key.iter() {
            if !metrics.is_empty() && !metrics.contains(metric) {
                continue;
            }
            let merged = downsample(series[level].iter().filter(in_range), step);
            if merged.is_empty() {
                continue;
            }

            selected.push(HistorySeries {
                metric: *metric,
                backend: backend.clone(),
                newest: series[FINEST].back().map_or(0.0, Point::mean),
                points: merged.iter().map(|point| (point.start, point.mean())).collect(),
            });
        }
        (step, selected)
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
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/golden/history-1.parquet");
        let dir = tempfile::tempdir().unwrap();
        std::fs::copy(golden, dir.path().join("history.parquet")).unwrap();
        let (step, series) = History::open(dir.path()).query(&[], &query(0, 180));
        assert_eq!(step, 60);

        let shown: Vec<(Metric, &str, Vec<f64>)> = series
            .iter()
            .map(|one| (one.metric, &*one.backend, one.points.iter().map(|p| p.1).collect()))
            .collect();
        let wanted = [(Metric::Files, "", vec![3.0, 5.0]), (Metric::BackendBytes, "b", vec![7.5])];
        assert_eq!(shown, wanted);
    }

    #[test]
    fn old_samples_are_downsampled_and_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let history = History::open(dir.path());
        let end = 1000 * DAY;

        // One sample every 15 minutes for 1,000 days.
        for quarter in 0..=1000 * 96 {
            let value = f64::from(quarter);
            history.add(at(i64::from(quarter) * 900), &[(Metric::Files, "", value)]);
        }

        let ask = |days: i64| {
            let (step, series) = history.query(&[], &query(end - days * DAY, end));
            (step, series[0].points.clone())
        };
        assert_eq!(ask(1).0, 60);

        let (step, points) = ask(10);
        assert_eq!((step, points.len()), (900, 961));
        assert_eq!(*points.last().unwrap(), (end, 96_000.0));

        let (step, points) = ask(700);
        assert_eq!((step, points.len()), (43_200, 1401));
        // The mean of 48 quarter-hour samples.
        assert!((points[0].1 - (300.0 * 96.0 + 23.5)).abs() < 1e-6, "{:?}", points[0]);

        let (few, series) = history.query(&[], &HistoryQuery { points: 10, ..query(0, end) });
        assert!(few % 43_200 == 0 && series[0].points.len() <= 11, "{few}");
        assert!((series[0].newest - 96_000.0).abs() < 1e-6, "{}", series[0].newest);
        assert!(history.query(&[Metric::Queue], &query(0, end)).1.is_empty());

        let kept: usize = history.series.lock().values().flatten().map(VecDeque::len).sum();
        assert!(kept <= RESOLUTIONS.iter().map(|resolution| resolution.max_points).sum());
    }

    #[test]
    fn history_survives_reopen() {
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

        // New samples continue the interval that was saved.
        again.add(at(62), &[(Metric::Files, "", 63.0)]);
        let (_, series) = again.query(&[Metric::Files], &query(0, 100));
        assert_eq!(series[0].points, [(0, 15.0), (60, 62.0)]);
        std::fs::write(dir.path().join(FILE), "nothing").unwrap();
        assert!(History::open(dir.path()).series.lock().is_empty());
    }

    #[test]
    fn clock_rollback_keeps_samples_ordered() {
        let dir = tempfile::tempdir().unwrap();
        let history = History::open(dir.path());
        for second in [600, 660, 720, 610] {
            history.add(at(second), &[(Metric::Queue, "", 1.0)]);
        }
        let (_, series) = history.query(&[], &query(0, 1000));
        assert_eq!(series[0].points, [(600, 1.0)]);
    }
}
