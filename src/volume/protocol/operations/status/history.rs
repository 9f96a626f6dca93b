//! Requests and responses of `cairn history` and `cairn stats`.

use cairnfs_base::types::error::{Result, usage};
use cairnfs_metadata::Metric;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::protocol::request::{Request, request};

/// Returns the volume's metrics over time.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetHistory {
    /// Names of the metrics to return, or empty for all.
    pub metrics: Vec<String>,
    /// Start in seconds since the Unix epoch. Defaults to a day before `to`.
    pub from: Option<i64>,
    /// End in seconds since the Unix epoch. Defaults to now.
    pub to: Option<i64>,
    /// Maximum number of points per series.
    pub points: u16,
}

impl Request for GetHistory {
    const NAME: &'static str = "history";
    type Response = History;

    fn validate(&self) -> Result<()> {
        let Some(name) = self.metrics.iter().find(|name| Metric::from_name(name).is_none()) else {
            return Ok(());
        };
        let names: Vec<&str> = Metric::ALL.iter().map(|metric| metric.as_str()).collect();
        let name = name.escape_debug();
        Err(usage(format!("unknown metric `{name}`; valid metrics: {}", names.join(", "))))
    }

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Returns the current metrics.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetStats {}

request!(GetStats, "stats", MetricsText, read_only);

/// The volume's metrics over a time range.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct History {
    /// Start of the range, in seconds since the Unix epoch.
    pub from: i64,
    /// End of the range, in seconds since the Unix epoch.
    pub to: i64,
    /// Duration that each point covers, in seconds.
    pub step_s: i64,
    /// One series per metric and backend.
    pub series: Vec<Series>,
}

/// The time series of one metric.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Series {
    /// Metric name, such as `files`, `file_bytes` or `backend_bytes`.
    pub metric: String,
    /// Unit: `count`, `bytes`, `ms`, `per_minute` or `per_month`.
    pub unit: String,
    /// The backend measured, or null for the whole volume.
    pub backend: Option<String>,
    /// The most recent sample.
    pub newest: f64,
    /// The start of each step, in seconds since the Unix epoch, and its mean value. Steps without
    /// samples are omitted.
    pub points: Vec<(i64, f64)>,
}

/// The response to [`GetStats`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MetricsText {
    /// All metrics in the Prometheus text format.
    pub text: String,
}

/// The space of the file versions that only snapshots and restore points have.
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HistorySpace {
    /// Their size by the id of each backend that has some, and by `local`.
    pub bytes: std::collections::BTreeMap<String, u64>,
    /// The sets of snapshots whose removal would free the most per snapshot, the best first.
    pub savings: Vec<SnapshotSaving>,
    /// False if there are so many versions that the sizes are lower bounds.
    pub is_complete: bool,
}

/// The file data that only these snapshots keep.
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SnapshotSaving {
    pub snapshots: Vec<String>,
    pub bytes: u64,
}
