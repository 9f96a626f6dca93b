//! The response of `cairn history`: metrics over time.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// How the volume was over some time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct History {
    /// In seconds since 1970, as all times here.
    pub from: i64,
    /// Likewise.
    pub to: i64,
    /// Seconds that each point stands for.
    pub step_s: i64,
    /// One number each.
    pub series: Vec<Series>,
}

/// One number over time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Series {
    /// `files`, `file_bytes`, `backend_bytes`, ...
    pub metric: String,
    /// `count`, `bytes`, `ms`, `per_minute` or `per_month`.
    pub unit: String,
    /// Of which backend; null: of the volume.
    pub backend: Option<String>,
    /// What was measured last.
    pub newest: f64,
    /// When a step began, and the mean in it. Steps in which nothing was measured are left out.
    pub points: Vec<(i64, f64)>,
}
