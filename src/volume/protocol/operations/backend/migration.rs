//! Requests that move replicas between backends: drain, replace, rebalance and migrate.
//!
//! Each starts work that continues in the background, unless it is a preview or a dry run. The same
//! request with `stop` ends the work, and with `wait` it returns only when the work has finished or
//! can make no more progress.

use cairnfs_base::types::BackendId;
use cairnfs_base::types::error::{Result, usage};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::protocol::operations::pins::BackendTotals;
use crate::protocol::operations::status::report::Move;
use crate::protocol::request::{Request, request};

/// Moves all replicas off a backend.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrainBackend {
    /// Id of the backend.
    pub id: String,
    /// Stops draining and returns the backend to service.
    pub stop: bool,
    /// Waits until the backend is empty or nothing more can be moved.
    pub wait: bool,
}

request!(DrainBackend, "backend_drain", DrainReport);

/// Reports what draining a backend would move, and changes nothing.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PreviewDrain {
    /// Id of the backend.
    pub id: String,
}

request!(PreviewDrain, "backend_drain_preview", DrainPreview, read_only);

/// Replaces one backend with another.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplaceBackend {
    /// Id of the backend to replace.
    pub old: String,
    /// URL of the new backend. `None` continues the replacement in progress.
    pub url: Option<String>,
    /// The keys of the old backend's settings that the new one is not to have.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dropped: Vec<String>,
    /// Waits until the old backend is removed.
    pub wait: bool,
    /// Stops the replacement.
    pub stop: bool,
}

impl ReplaceBackend {
    /// The settings that a successor inherits or must state again, unless they are dropped.
    const DROPPABLE: [&str; 7] =
        ["tier", "priority", "bandwidth", "host", "site", "provider", "domain"];

    /// Moves the settings that `url` leaves empty, as in `?site=`, to `dropped`.
    #[must_use]
    pub fn with_empty_settings_dropped(mut self) -> Self {
        let Some((address, query)) = self.url.as_deref().and_then(|url| url.split_once('?')) else {
            return self;
        };

        let mut kept = Vec::new();
        for setting in query.split('&') {
            match setting.strip_suffix('=').filter(|key| Self::DROPPABLE.contains(key)) {
                Some(key) => self.dropped.push(key.to_owned()),
                None => kept.push(setting),
            }
        }
        let separator = if kept.is_empty() { "" } else { "?" };
        self.url = Some(format!("{address}{separator}{}", kept.join("&")));
        self
    }
}

request!(ReplaceBackend, "backend_replace", MigrationReport);

fn refuse_stopping_a_preview(dry_run: bool, stop: bool) -> Result<()> {
    if dry_run && stop {
        return Err(usage("dry_run and stop are mutually exclusive"));
    }
    Ok(())
}

/// Moves replicas from fuller backends to emptier ones.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rebalance {
    /// Waits until nothing is left to move.
    pub wait: bool,
    /// Only reports what would move.
    pub dry_run: bool,
    /// Stops the rebalance.
    pub stop: bool,
}

impl Request for Rebalance {
    const NAME: &'static str = "backend_rebalance";
    type Response = RebalanceReport;

    fn validate(&self) -> Result<()> {
        refuse_stopping_a_preview(self.dry_run, self.stop)
    }

    fn is_read_only(&self) -> bool {
        self.dry_run
    }

    fn is_open_to_user_tokens(&self) -> bool {
        true
    }
}

/// Moves replicas from one backend to another.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Migrate {
    /// Id of the source backend.
    pub from: String,
    /// Id of the destination backend.
    pub to: String,
    /// Moves only the replicas of files below this path.
    pub path: Option<Vec<u8>>,
    /// Waits until nothing is left to move.
    pub wait: bool,
    /// Only reports what would move.
    pub dry_run: bool,
    /// Stops the migration. Without `path`, it stops the one of any path.
    pub stop: bool,
}

impl Request for Migrate {
    const NAME: &'static str = "migrate";
    type Response = MigrationReport;

    fn validate(&self) -> Result<()> {
        refuse_stopping_a_preview(self.dry_run, self.stop)
    }

    fn is_read_only(&self) -> bool {
        self.dry_run
    }
}

/// The progress of draining a backend.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DrainReport {
    /// Id of the backend.
    #[schema(value_type = String)]
    pub id: BackendId,
    /// Whether the backend is being drained.
    pub draining: bool,
    /// Number of replicas still on the backend.
    pub copies_left: u64,
    /// Estimated seconds until replication is idle, if known.
    pub eta_s: Option<u64>,
}

/// The predicted effect of draining a backend.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DrainPreview {
    /// Id of the backend.
    #[schema(value_type = String)]
    pub id: BackendId,
    /// Always true.
    pub dry_run: bool,
    /// Number of files with a replica on the backend. Identical files share one replica.
    pub files: u64,
    /// Number of replicas on the backend.
    pub copies: u64,
    /// Their total size.
    pub bytes: u64,
    /// The new replicas that other backends would receive.
    pub destinations: Vec<BackendTotals>,
    /// Replicas that would stay, because no other backend can replace them now.
    pub blocked_copies: u64,
    /// Their total size.
    pub blocked_bytes: u64,
    /// Why the first of them would stay. Empty if none would.
    pub blocked_reason: String,
    /// Paths of a few files whose replicas would stay.
    pub blocked_paths: Vec<String>,
}

/// A migration job. With none of the flags set, the job is still running.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct MigrationReport {
    /// The job and its progress.
    #[serde(flatten)]
    pub job: Move,
    /// Present if the job was only planned.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
    /// Present if the request stopped the job.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// Present if the job finished while the request waited.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub done: bool,
    /// Earlier versions in restore points that only the replaced backend has, which is unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreachable_versions: Option<u64>,
}

impl From<Move> for MigrationReport {
    fn from(job: Move) -> Self {
        Self { job, dry_run: false, stopped: false, done: false, unreachable_versions: None }
    }
}

/// A rebalance job.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RebalanceReport {
    /// The job and its progress.
    #[serde(flatten)]
    pub migration: MigrationReport,
    /// Backends that are left out because their free space is unknown.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub room_not_known: Vec<BackendId>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::protocol::request::{decode, encode};

    #[test]
    fn rebalance_report_keeps_null_and_absent_keys() {
        let wire = json!({
            "what": "rebalance", "kind": "rebalance", "from": null, "to": null, "below": null,
            "since": "2026-01-01T00:00:00Z", "moved": 1, "moved_bytes": 2, "left": 3,
            "left_bytes": 4, "stays": {}, "waits": { "unreachable": 3 }, "dry_run": true,
            "room_not_known": ["b"],
        });
        let report: RebalanceReport = decode(wire.clone()).unwrap();
        assert_eq!(encode(&report).unwrap(), wire);
    }
}
