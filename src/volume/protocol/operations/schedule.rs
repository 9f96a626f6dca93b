//! Requests and responses of `cairn schedule`.
//!
//! A schedule repeats a snapshot, backup, verification or drill. A *run* is one execution of it.

use std::time::Duration;

use cairnfs_archive::backup::schedule::ScheduleSpec;
use cairnfs_base::types::input::duration::format_duration;
use cairnfs_base::types::macros::named_enum;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::protocol::request::request;

/// Lists the schedules with their state and history.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListSchedules {}

request!(ListSchedules, "schedule_list", Schedules, read_only);

/// Adds a schedule to `cairn.toml`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetSchedule {
    pub schedule: ScheduleSpec,
    /// Replace a schedule of the same name, instead of failing.
    pub replace: bool,
}

impl SetSchedule {
    /// The end of the hint for a name that is already in use. The dashboard has no `--replace`
    /// option, so it removes this text from the message that it shows.
    pub const OR_REPLACE: &str = ", or add --replace";
}

request!(SetSchedule, "schedule_set", ScheduleStatus, read_only);

/// Removes a schedule. Its snapshots and backups stay.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveSchedule {
    pub name: String,
}

request!(RemoveSchedule, "schedule_remove", RemovedSchedule, read_only);

/// Runs a schedule now. A run that fails is recorded, and fails the request.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RunSchedule {
    pub name: String,
}

request!(RunSchedule, "schedule_run", ScheduleRun);

named_enum! {
    /// The outcome of a run.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum RunResult {
        Ok = "ok",
        /// Nothing had changed since the previous snapshot or backup.
        Skipped = "skipped",
        Failed = "failed",
        /// The run found data that is missing or corrupt.
        Damaged = "damaged",
        /// An unmount or the client's exit ended the run.
        Interrupted = "interrupted",
    }
}

/// A finished run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScheduleRun {
    /// Start time (RFC 3339).
    pub started: String,
    pub duration_ms: u64,
    pub result: RunResult,
    /// Size of the files that it covered; for a verification, the bytes read.
    pub bytes: u64,
    /// Bytes that a backup added to its target.
    pub written_bytes: u64,
    /// The snapshot's name, the backup's ID, or the error.
    pub detail: String,
}

impl ScheduleRun {
    pub fn duration(&self) -> String {
        match self.duration_ms {
            ms @ ..1000 => format!("{ms}ms"),
            ms => format_duration(Duration::from_millis(ms)),
        }
    }
}

/// A run in progress.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct RunProgress {
    /// Start time (RFC 3339).
    pub started: String,
    /// Description of the items being counted.
    pub what: String,
    pub done: u64,
    pub total: Option<u64>,
}

/// A schedule with its state.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ScheduleStatus {
    pub schedule: ScheduleSpec,
    /// When the next run starts if the volume is mounted (RFC 3339). It may have passed.
    pub next: String,
    /// Why it needs attention: its last run failed, or it is overdue.
    pub problem: Option<String>,
    pub running: Option<RunProgress>,
    /// The latest runs, oldest first. Of consecutive skipped runs, only the last is kept.
    pub history: Vec<ScheduleRun>,
}

/// The response to [`ListSchedules`].
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Schedules {
    pub schedules: Vec<ScheduleStatus>,
    /// The directories in which HTTP clients may name backup targets.
    pub folders: Vec<String>,
}

/// The response to [`RemoveSchedule`].
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RemovedSchedule {
    pub removed: String,
    /// Number of its snapshots, which no longer expire.
    pub snapshots: u64,
}
