//! The route for the metrics history.

use axum::Json;
use axum::extract::State;
use cairnfs_volume::protocol::operations::status::history::{GetHistory, History};
use serde::Deserialize;
use utoipa::IntoParams;

use super::types::{JsonResult, ProviderState};
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::{QueryParams, time_parameter};
use crate::api::limits::HISTORY_POINTS;

/// Maximum number of points in a series.
const MAX_POINTS: u16 = 2000;

/// The metrics and time range to return.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct HistoryParams {
    /// Comma-separated metric names. An unknown name returns the list of available metrics.
    metric: Option<String>,
    /// Start time: an age such as `2h`, or a time such as `2026-11-22T08:00:00Z` (default: one day
    /// before `to`).
    from: Option<String>,
    /// End time (default: now).
    to: Option<String>,
    /// Maximum points per series: 1 to 2000 (default: 300). Longer series are downsampled.
    #[param(minimum = 1, maximum = 2000)]
    points: Option<u16>,
}

/// Get the metrics history: files, bytes, missing copies and backends. The resolution is one minute
/// for a day, 15 minutes for two weeks, and 12 hours for two years.
#[utoipa::path(get, path = "/api/history", tag = "replication", params(HistoryParams), responses((status = 200, body = History)))]
pub(super) async fn history(
    State(provider): ProviderState,
    QueryParams(params): QueryParams<HistoryParams>,
) -> JsonResult<History> {
    let points = params.points.unwrap_or(HISTORY_POINTS);
    if !(1..=MAX_POINTS).contains(&points) {
        return Err(Problem::new(ProblemCode::Usage, format!("points must be 1 to {MAX_POINTS}")));
    }

    let metric_names = params.metric.iter().flat_map(|names| names.split(','));
    let request = GetHistory {
        metrics: metric_names.map(str::to_owned).collect(),
        from: time_parameter("from", params.from.as_deref())?.map(|time| time.seconds),
        to: time_parameter("to", params.to.as_deref())?.map(|time| time.seconds),
        points,
    };
    provider.call(request).await.map(Json)
}
