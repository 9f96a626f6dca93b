//! Progress and reports of migration jobs, which move replicas between backends.
//!
//! A job repeatedly scans the volume's file contents, and admits those that should move to a
//! bounded window, from which the planner works. It is finished when the window is empty and a
//! whole scan finds no content that can move or that waits to.

use std::collections::BTreeMap;
use std::time::Duration;

use cairnfs_base::types::{BackendId, Cid, Timestamp};
use cairnfs_metadata::MoveRecord;

use super::time::apart;

/// A count of all contents is repeated after this many times its duration, which bounds the CPU use.
const COUNT_PAUSE_FACTOR: u32 = 10;
/// The longest pause between two counts.
const MAX_COUNT_PAUSE: Duration = Duration::from_secs(10);

/// Returns how long to pause after a count of all contents that has taken `duration`.
pub fn pause_after_count(duration: Duration) -> Duration {
    duration.saturating_mul(COUNT_PAUSE_FACTOR).min(MAX_COUNT_PAUSE)
}

/// When a replacement last counted the contents that are left, and how long that took.
#[derive(Debug, Clone, Copy)]
pub(super) struct CountTime {
    pub(super) started: Timestamp,
    pub(super) duration: Duration,
}

impl CountTime {
    /// Returns whether the next count is not due yet.
    pub(super) fn is_recent(self, now: Timestamp) -> bool {
        apart(self.started, now) < self.duration + pause_after_count(self.duration)
    }
}

/// Result of a scan for replicas to migrate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MoveReport {
    /// Number of contents to move.
    pub contents: u64,
    /// Total size of those contents, in bytes.
    pub bytes: u64,
    /// Number of contents that will not be moved, by reason.
    pub stays: BTreeMap<&'static str, u64>,
    /// Number of contents that cannot be moved yet, by reason.
    pub waits: BTreeMap<&'static str, u64>,
    /// Whether nothing is left to move.
    pub finished: bool,
}

/// In-memory state of an active migration job.
#[derive(Debug, Clone)]
pub(super) struct MigrationJob {
    /// The job's description, as it is stored in the metadata.
    pub(super) record: MoveRecord,
    /// The last content that the running scan has visited.
    pub(super) after: Option<Cid>,
    /// Whether a scan is in progress.
    pub(super) running: bool,
    /// The number of contents that this scan has admitted to the window.
    pub(super) added: u64,
    /// The report that this scan is building.
    pub(super) scan_report: MoveReport,
    /// The report that callers see.
    pub(super) last_report: MoveReport,
    /// When a scan last found nothing that it could move.
    pub(super) stalled_at: Option<Timestamp>,
    pub(super) last_count: Option<CountTime>,
    /// The bytes that a rebalancing scan may still move from or to each backend.
    pub(super) levels: Vec<FillLevel>,
}

impl MigrationJob {
    pub(super) fn new(record: MoveRecord) -> Self {
        Self {
            record,
            after: None,
            running: false,
            added: 0,
            scan_report: MoveReport::default(),
            last_report: MoveReport::default(),
            stalled_at: None,
            last_count: None,
            levels: Vec::new(),
        }
    }
}

/// A backend's deviation from its fair share of the bytes in its tier (a named group of backends).
/// Shares are proportional to capacity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FillLevel {
    pub(super) id: BackendId,
    /// The bytes that the backend holds above its share, which should move out.
    pub(super) excess: u64,
    /// The bytes that the backend lacks to reach its share, which may move in.
    pub(super) deficit: u64,
}

/// The running migration jobs, by their number.
pub(super) type ActiveMigrations = BTreeMap<u32, MigrationJob>;

/// The records and final reports of the recently finished jobs, by their number.
pub(super) type FinishedMigrations = BTreeMap<u32, (MoveRecord, MoveReport)>;
