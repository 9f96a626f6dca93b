//! `cairn history`: queries the recorded metrics.

use cairnfs_base::types::error::{Result, usage};
use cairnfs_metadata::{HistoryQuery, Metric};
use cairnfs_volume::protocol::operations::status::history::{GetHistory, History, Series};

use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<GetHistory>()];

/// Length of the time range, in seconds, when `from` is omitted.
const DEFAULT_RANGE_S: i64 = 86_400;

impl Operation for GetHistory {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<History> {
        // `validate` has rejected unknown names.
        let metrics: Vec<Metric> =
            self.metrics.iter().filter_map(|name| Metric::from_name(name)).collect();
        let to = self.to.unwrap_or_else(|| volume.clock.now().seconds);
        let from = self.from.unwrap_or(to.saturating_sub(DEFAULT_RANGE_S));
        if from > to {
            return Err(usage("the time range ends before it begins"));
        }

        let query = HistoryQuery { from, to, points: usize::from(self.points) };
        let (step_s, series) = volume.history.query(&metrics, &query);
        let series = series.into_iter().map(|series| Series {
            metric: series.metric.as_str().to_owned(),
            unit: series.metric.unit().as_str().to_owned(),
            backend: Some(series.backend).filter(|backend| !backend.is_empty()),
            newest: series.newest,
            points: series.points,
        });
        Ok(History { from, to, step_s, series: series.collect() })
    }
}
