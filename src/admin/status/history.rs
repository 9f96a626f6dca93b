//! `cairn history`: queries the recorded metrics.

use serde_json::{Value, json};

use crate::metadata::{HistoryQuery, Metric};
use crate::protocol::failure::Failure;
use crate::protocol::failure::usage;
use crate::volume::Volume;
/// Length of the time range, in seconds, when `from` is omitted.
const DEFAULT_RANGE_S: i64 = 86_400;

/// Returns the time series of `metrics` between `from` and `to`.
pub(crate) fn query(
    volume: &Volume,
    metrics: &[String],
    (from, to): (Option<i64>, Option<i64>),
    points: u16,
) -> Result<Value, Failure> {
    let known = |name: &String| {
        Metric::from_name(name).ok_or_else(|| {
            let all: Vec<&str> = Metric::ALL.iter().map(|metric| metric.as_str()).collect();
            let name = name.escape_debug();
            usage(format!("there is no metric `{name}`; there are: {}", all.join(", ")))
        })
    };
    let metrics = metrics.iter().map(known).collect::<Result<Vec<Metric>, Failure>>()?;
    let to = to.unwrap_or_else(|| volume.clock.now().seconds);
    let from = from.unwrap_or(to.saturating_sub(DEFAULT_RANGE_S));
    if from > to {
        return Err(usage("it ends before it begins"));
    }
    let query = HistoryQuery { from, to, points: usize::from(points) };
    let (step, series) = volume.history.ask(&metrics, &query);
    let series = series.iter().map(|series| {
        json!({
            "metric": series.metric.as_str(), "unit": series.metric.unit().as_str(),
            "backend": Some(&series.backend).filter(|backend| !backend.is_empty()),
            "newest": series.newest, "points": series.points,
        })
    });
    Ok(json!({ "from": from, "to": to, "step_s": step, "series": series.collect::<Vec<_>>() }))
}
