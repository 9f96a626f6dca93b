//! The trends page: charts of the metrics history, and capacity forecasts.
//!
//! [`CHARTS`] lists the metrics that each chart draws. The page reads their history for the
//! selected time range, and extrapolates the trend of free space and of total file size to estimate
//! when a limit will be reached.

use std::collections::BTreeMap;

use axum::extract::Query;
use cairnfs_base::types::{Timestamp, grouped};
use cairnfs_volume::protocol::operations::pins::MapPins;
use cairnfs_volume::protocol::operations::status::history::{GetHistory, History, Series};
use cairnfs_volume::protocol::operations::status::report::GetStatus;
use cairnfs_volume::protocol::operations::status::volume::VolumeStatus;
use maud::{Markup, html};
use serde::Deserialize;

use crate::api::auth::Role;
use crate::api::dashboard::chart::{Line, TimeAxis, slope};
use crate::api::dashboard::components::{button, bytes, format_duration, money};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::response::{FormResult, Page};
use crate::api::dashboard::view::View;
use crate::api::limits::HISTORY_POINTS;

/// A time range that the user can select.
struct TimeRange {
    /// The value of the query parameter.
    key: &'static str,
    label: &'static str,
    seconds: i64,
}

const DAY_S: i64 = 86_400;
const TIME_RANGES: &[TimeRange] = &[
    TimeRange { key: "day", label: "24 hours", seconds: DAY_S },
    TimeRange { key: "week", label: "7 days", seconds: 7 * DAY_S },
    TimeRange { key: "month", label: "30 days", seconds: 30 * DAY_S },
    TimeRange { key: "year", label: "a year", seconds: 365 * DAY_S },
];
/// Minimum total file size for the storage ratio. Below it, preallocated space dominates.
const MIN_BYTES_FOR_RATIO: f64 = 100_000_000.0;
/// Forecasts beyond this horizon of ten years are not shown.
const FORECAST_HORIZON_S: f64 = 3650.0 * 86_400.0;

/// Query parameter that selects the time range.
#[derive(Deserialize)]
pub(crate) struct TrendParams {
    #[serde(default)]
    span: String,
}

/// A metric of the history that a chart draws.
struct Metric {
    name: &'static str,
    /// The name of its line. A metric with one series per backend uses the backends' IDs instead.
    label: &'static str,
}

/// The definition of one chart on the page.
struct Chart {
    title: &'static str,
    metrics: &'static [Metric],
    format_value: fn(f64) -> String,
}

const CHARTS: &[Chart] = &[
    Chart {
        title: "Size of all files",
        metrics: &[Metric { name: "file_bytes", label: "Files" }],
        format_value: format_size,
    },
    Chart {
        title: "Files",
        metrics: &[Metric { name: "files", label: "Files" }],
        format_value: format_count,
    },
    Chart {
        title: "Used space per backend",
        metrics: &[Metric { name: "backend_bytes", label: "" }],
        format_value: format_size,
    },
    Chart {
        title: "Free space per backend",
        metrics: &[Metric { name: "backend_free_bytes", label: "" }],
        format_value: format_size,
    },
    Chart {
        title: "Under-replicated pins",
        metrics: &[
            Metric { name: "below_min", label: "Below minimum" },
            Metric { name: "below_target", label: "Below target" },
            Metric { name: "queue", label: "Waiting for copies" },
        ],
        format_value: format_count,
    },
    Chart {
        title: "Read latency",
        metrics: &[Metric { name: "backend_read_ms", label: "" }],
        format_value: |value| format!("{} ms", format_count(value)),
    },
    Chart {
        title: "Failed requests per minute",
        metrics: &[Metric { name: "backend_errors", label: "" }],
        format_value: format_count,
    },
    Chart {
        title: "Monthly cost of all copies",
        metrics: &[Metric { name: "cost", label: "Copies" }],
        format_value: money,
    },
];

#[expect(clippy::cast_sign_loss, reason = "metric values are never negative")]
fn round_to_u64(value: f64) -> u64 {
    value.max(0.0).round() as u64
}

fn format_size(value: f64) -> String {
    bytes(round_to_u64(value))
}

/// Formats a count. Small values keep one decimal because they are often fractional means.
fn format_count(value: f64) -> String {
    if value < 10.0 && value.fract() != 0.0 {
        return format!("{value:.1}");
    }
    grouped(round_to_u64(value))
}

/// Serves `GET /trends?span=`.
pub(crate) async fn trends(view: View, Query(params): Query<TrendParams>) -> Page {
    let selected =
        TIME_RANGES.iter().find(|span| span.key == params.span).unwrap_or(&TIME_RANGES[0]);
    let now = Timestamp::from_system(std::time::SystemTime::now()).seconds;
    let request = GetHistory {
        metrics: Vec::new(),
        from: Some(now - selected.seconds),
        to: Some(now),
        points: HISTORY_POINTS,
    };

    let mut history = view.call(request).await?;
    let status = view.call(GetStatus {}).await?;
    add_current_values(&mut history, &status);
    let body = html! {
        h1 { "Trends" }
        nav.tabs aria-label="Time" {
            @for span in TIME_RANGES {
                @let current = (span.key == selected.key).then_some("page");
                a href={ "/trends?span=" (span.key) } aria-current=[current] { (span.label) }
            }
        }
        div #trends data-live {
            @if history.series.is_empty() {
                p.empty { "No data yet. The first samples arrive within a minute." }
            } @else {
                (forecasts(&history, &status, selected.label))
                div.charts {
                    @for chart in CHARTS { (render_chart(&history, &status, chart)) }
                    (storage_ratio_chart(&history))
                }
            }
        }
        @if view.may(Role::Operator) {
            h2 { "By folder" }
            form method="post" action="/trends" {
                p {
                    "Count the under-replicated files in each folder, "
                    "and show when the others were last verified. "
                    (button("map", "Count files"))
                }
            }
        }
    };
    Ok(view.page("Trends", &body))
}

/// Handles `POST /trends`: counts the files in each folder by their replication state.
pub(crate) async fn change(view: View, fields: Fields) -> FormResult {
    if fields.value("do") != "map" {
        return Err(fields.unknown());
    }
    let request = MapPins { path: fields.path("path") };
    view.change(request, "/trends").await
}

/// Extends each series to the present, because the latest sample can be a minute old.
#[expect(clippy::cast_precision_loss, reason = "a chart needs no more than 15 digits")]
fn add_current_values(history: &mut History, status: &VolumeStatus) {
    for series in &mut history.series {
        let backend =
            status.backends.iter().find(|backend| series.backend.as_ref() == Some(&backend.id));
        let current = match (series.metric.as_str(), backend) {
            ("files", _) => status.files,
            ("file_bytes", _) => status.bytes,
            ("below_min", _) => status.pins.below_min,
            ("below_target", _) => status.pins.below_target,
            ("queue", _) => status.queue.pending,
            ("backend_bytes", Some(backend)) => backend.used_bytes,
            _ => continue,
        };

        series.newest = current as f64;
        series.points.retain(|(time, _)| *time < history.to);
        series.points.push((history.to, series.newest));
    }
}

/// Returns the colour of a backend: its position among the current backends, which are followed by
/// the removed ones that the history still has.
fn backend_colour(history: &History, status: &VolumeStatus, id: &str) -> usize {
    let mut ids: Vec<&str> = status.backends.iter().map(|backend| backend.id.as_str()).collect();
    for recorded_id in history.series.iter().filter_map(|series| series.backend.as_deref()) {
        if !ids.contains(&recorded_id) {
            ids.push(recorded_id);
        }
    }
    ids.iter().position(|other| *other == id).unwrap_or_default()
}

/// Returns the time axis. It starts at the first sample, so a short history fills the chart.
fn time_axis(history: &History) -> TimeAxis {
    let start_times =
        history.series.iter().filter_map(|series| series.points.first()).map(|(time, _)| *time);
    let from = start_times.min().map_or(history.from, |earliest| earliest.max(history.from));
    TimeAxis { from, to: history.to, step: history.step_s }
}

/// The ratio of stored bytes to file bytes. Replication raises it and deduplication lowers it.
#[derive(Debug, PartialEq)]
struct StorageRatio {
    newest: f64,
    /// The ratio by Unix time.
    points: Vec<(i64, f64)>,
}

/// Computes the storage ratio, or returns `None` if the volume is too small for it to mean much.
fn storage_ratio(history: &History) -> Option<StorageRatio> {
    let series_of =
        |metric: &'static str| history.series.iter().filter(move |series| series.metric == metric);
    let files =
        series_of("file_bytes").next().filter(|files| files.newest >= MIN_BYTES_FOR_RATIO)?;
    let mut stored_bytes_by_time: BTreeMap<i64, f64> = BTreeMap::new();
    for (time, bytes) in series_of("backend_bytes").flat_map(|series| &series.points) {
        *stored_bytes_by_time.entry(*time).or_default() += bytes;
    }

    let mut points = Vec::new();
    for &(time, file_bytes) in &files.points {
        if file_bytes >= MIN_BYTES_FOR_RATIO
            && let Some(stored_bytes) = stored_bytes_by_time.get(&time)
        {
            points.push((time, stored_bytes / file_bytes));
        }
    }

    let newest = series_of("backend_bytes").map(|series| series.newest).sum::<f64>() / files.newest;
    Some(StorageRatio { newest, points })
}

fn storage_ratio_chart(history: &History) -> Markup {
    let Some(ratio) = storage_ratio(history) else { return html! {} };
    let line =
        Line { name: "All backends", colour: 0, newest: ratio.newest, points: &ratio.points };
    let title = "Bytes stored per byte of file data";
    time_axis(history).chart(title, &[line], |value| format!("{value:.2} bytes"))
}

fn is_removed(status: &VolumeStatus, id: &str) -> bool {
    status.backends.iter().all(|backend| backend.id != id)
}

fn render_chart(history: &History, status: &VolumeStatus, chart: &Chart) -> Markup {
    let mut named_series = Vec::new();
    for metric in chart.metrics {
        for series in history.series.iter().filter(|series| series.metric == metric.name) {
            let name = match &series.backend {
                Some(id) if is_removed(status, id) => format!("{id} (removed)"),
                Some(id) => id.clone(),
                None => metric.label.to_owned(),
            };
            named_series.push((name, series));
        }
    }

    let mut lines = Vec::new();
    for (name, series) in &named_series {
        let colour = match &series.backend {
            Some(id) => backend_colour(history, status, id),
            None => lines.len(),
        };
        lines.push(Line { name, colour, newest: series.newest, points: &series.points });
    }

    if lines.is_empty() {
        html! {}
    } else {
        time_axis(history).chart(chart.title, &lines, chart.format_value)
    }
}

/// Returns the seconds until `remaining` reaches zero at `rate` per second, if that is within
/// the forecast horizon.
fn seconds_until_full(remaining: f64, rate: f64) -> Option<f64> {
    let seconds = remaining / rate;
    if rate > 0.0 && seconds < FORECAST_HORIZON_S { Some(seconds) } else { None }
}

/// A capacity limit that will be reached if the current trend continues.
struct Forecast {
    seconds_left: f64,
    /// The clause that says which limit it is.
    event: String,
}

/// Returns the limit that `series` will reach if it keeps changing by `growth` per second. Only a
/// backend's free space and the total file size have a limit.
fn forecast(series: &Series, growth: f64, status: &VolumeStatus) -> Option<Forecast> {
    match (series.metric.as_str(), &series.backend) {
        ("backend_free_bytes", Some(backend)) if !is_removed(status, backend) => {
            let seconds_left = seconds_until_full(series.newest, -growth)?;
            Some(Forecast { seconds_left, event: format!("{backend} will be full") })
        }
        ("file_bytes", _) => {
            let alarm = status.capacity.alarm_bytes;
            let seconds_left = seconds_until_full(remaining_bytes(alarm, series.newest), growth)?;
            let event = format!("total file size will reach the {} alarm threshold", bytes(alarm));
            Some(Forecast { seconds_left, event })
        }
        _ => None,
    }
}

/// Renders when each capacity limit will be reached, soonest first.
fn forecasts(history: &History, status: &VolumeStatus, span: &str) -> Markup {
    let mut limits = Vec::new();
    let mut has_trend = false;
    for series in &history.series {
        let Some(growth) = slope(&series.points) else { continue };
        has_trend = true;
        limits.extend(forecast(series, growth, status));
    }

    limits.sort_by(|a, b| a.seconds_left.total_cmp(&b.seconds_left));
    html! {
        @if !has_trend {
            p.quiet { "A capacity forecast appears here after an hour of measurements." }
        } @else if limits.is_empty() {
            p {
                "No backend will be full within ten years at the growth rate of the last "
                (span) "."
            }
        } @else {
            p { "At the growth rate of the last " (span) ":" }
            ul {
                @for limit in &limits {
                    li { (limit.event) " in about " (format_duration(round_to_u64(limit.seconds_left))) }
                }
            }
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "a forecast is approximate")]
fn remaining_bytes(limit: u64, used: f64) -> f64 {
    (limit as f64 - used).max(0.0)
}

#[cfg(test)]
mod tests {
    use cairnfs_volume::protocol::operations::status::history::Series;

    use super::*;

    #[test]
    fn storage_ratio_needs_enough_data() {
        let series = |metric: &str, newest: f64, points: &[(i64, f64)]| Series {
            metric: metric.to_owned(),
            unit: "bytes".to_owned(),
            backend: None,
            newest,
            points: points.to_vec(),
        };

        let mut history = History {
            from: 0,
            to: 180,
            step_s: 60,
            series: vec![
                series("file_bytes", 2e8, &[(0, 1e6), (60, 1e8), (120, 2e8)]),
                series("backend_bytes", 2e8, &[(0, 8e6), (60, 1e8), (120, 2e8)]),
                series("backend_bytes", 1e8, &[(60, 1e8), (120, 1e8)]),
            ],
        };
        let expected = StorageRatio { newest: 1.5, points: vec![(60, 2.0), (120, 1.5)] };
        assert_eq!(storage_ratio(&history), Some(expected));
        history.series[0].newest = 1e6;
        assert_eq!(storage_ratio(&history), None);
    }
}
