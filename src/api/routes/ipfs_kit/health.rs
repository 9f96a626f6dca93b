//! The health report in the form that IPFS Kit clients read.

use std::time::SystemTime;

use axum::extract::State;
use axum::{Extension, Json};
use cairnfs_volume::protocol::operations::status::report::{GetStatus, Health, VolumeState};
use cairnfs_volume::protocol::operations::status::volume::VolumeStatus;
use serde::Serialize;
use utoipa::ToSchema;

use crate::api::auth::Caller;
use crate::api::routes::types::{JsonResult, ProviderState};

/// The volume's state under IPFS Kit's names.
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum HealthStatus {
    /// The state is `ok`, and the volume has no pins.
    NoData,
    /// The state is `ok`.
    Healthy,
    /// The state is `degraded`.
    Warning,
    /// The state is `at_risk`.
    Critical,
}

/// The response of `/api/health`, plus the fields that IPFS Kit clients read.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct ReplicationHealth {
    #[serde(flatten)]
    health: Health,
    /// Always true.
    success: bool,
    health_status: HealthStatus,
    /// Fraction of the pins that have their target number of copies: 0 to 1.
    replication_ratio: f64,
    /// Number of pins.
    total_pins: u64,
    /// Number of queued pins whose last replication attempt failed.
    failed_pins: u64,
    /// Whether lost copies are replaced automatically, and the queue is not paused.
    monitoring_active: bool,
    /// Time of the report (RFC 3339).
    timestamp: String,
}

/// Get the volume's health and the fraction of pins that meet their target (IPFS Kit).
#[utoipa::path(get, path = "/api/replication/health", tag = "replication", responses((status = 200, body = ReplicationHealth)))]
pub(crate) async fn health(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
) -> JsonResult<ReplicationHealth> {
    let VolumeStatus { state, summary, alarms, pins, queue, .. } =
        provider.call_as(&caller, GetStatus {}).await?;
    let health_status = match state {
        VolumeState::Ok if pins.total == 0 => HealthStatus::NoData,
        VolumeState::Ok => HealthStatus::Healthy,
        VolumeState::Degraded => HealthStatus::Warning,
        VolumeState::AtRisk => HealthStatus::Critical,
    };

    #[expect(clippy::cast_precision_loss, reason = "a ratio")]
    let replication_ratio = (pins.at_target + pins.over_max) as f64 / pins.total.max(1) as f64;
    Ok(Json(ReplicationHealth {
        health: Health { state, summary, alarms },
        success: true,
        health_status,
        replication_ratio,
        total_pins: pins.total,
        failed_pins: queue.failed,
        monitoring_active: queue.automatic && !queue.paused,
        timestamp: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
    }))
}
