//! The route for the metrics history.

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use utoipa::IntoParams;

use super::events::time;
use super::types::{JsonResult, ProviderState};
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::QueryParams;
use crate::api::limits::HISTORY_POINTS;
use crate::protocol::history::History;
use crate::protocol::released::command::Command;

/// And at most.
const MAX_POINTS: u16 = 2000;

/// Which numbers, of which time.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct HistoryParams {
    /// Only these, with commas between them; a wrong one is answered with all that there are.
    metric: Option<String>,
    /// `2h` (ago), or `2026-11-22T08:00:00Z`; left out: a day before `to`.
    from: Option<String>,
    /// Left out: now.
    to: Option<String>,
    /// Points of a series at most: 1 to 2000, 300 unless it is said. More are put together.
    #[param(minimum = 1, maximum = 2000)]
    points: Option<u16>,
}

/// How the volume was: files, bytes, copies that lack, backends; by the minute for a day, by the
/// quarter of an hour for a fortnight, by half a day for two years.
#[utoipa::path(get, path = "/api/history", tag = "replication", params(HistoryParams), responses((status = 200, body = History)))]
pub(super) async fn history(
    State(provider): ProviderState,
    QueryParams(params): QueryParams<HistoryParams>,
) -> JsonResult {
    let points = params.points.unwrap_or(HISTORY_POINTS);
    if !(1..=MAX_POINTS).contains(&points) {
        return Err(Problem::new(ProblemCode::Usage, format!("points is 1 to {MAX_POINTS}")));
    }
    let at = |name, text: Option<&str>| time(name, text).map(|at| at.map(|at| at.seconds));
    let command = Command::History {
        metrics: params.metric.iter().flat_map(|all| all.split(',')).map(str::to_owned).collect(),
        from: at("from", params.from.as_deref())?,
        to: at("to", params.to.as_deref())?,
        points,
    };
    provider.value(command).await.map(Json)
}
