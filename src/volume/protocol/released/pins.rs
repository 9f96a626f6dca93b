//! The requests of `cairn pin` and `cairn queue`, in the form that earlier releases made public.

use serde::{Deserialize, Serialize};

use crate::protocol::operations::pins::What;

/// An operation on pins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "verb", rename_all = "snake_case", deny_unknown_fields)]
pub enum PinCommand {
    /// Returns a page of pins.
    List {
        /// Matches pins in this state, or with a replica in this state.
        state: Option<String>,
        /// Matches pins with a replica on this backend.
        backend: Option<String>,
        /// Matches files below a path, or CIDs with a prefix.
        prefix: Option<What>,
        /// Minimum size in bytes.
        min_size: Option<u64>,
        /// Maximum size in bytes.
        max_size: Option<u64>,
        /// Matches pins created at or after this time, in seconds since the Unix epoch.
        since_s: Option<i64>,
        /// Matches pins created at or before this time, in seconds since the Unix epoch.
        until_s: Option<i64>,
        /// Sort order: `size` (largest first) or `age` (oldest first). `None` uses the fastest
        /// order.
        sort: Option<String>,
        /// Maximum number of pins.
        limit: u16,
        /// The cursor returned with the previous page.
        after: Option<String>,
    },
    /// Counts files by directory, replication state and age of verification.
    Map {
        /// The directory whose entries form the rows.
        path: Vec<u8>,
    },
    /// Returns the details of the given pins, or the volume's totals.
    Status {
        /// The pins to describe, or empty for the totals.
        of: Vec<What>,
    },
    /// Verifies replicas by reading them back.
    Verify {
        /// The pins to verify.
        of: Vec<What>,
        /// Verifies only the replicas on this backend.
        backend: Option<String>,
        /// Audits instead: checks that all blocks are present and reads a sample of byte ranges.
        #[serde(default)]
        audit: bool,
        /// Skips replicas that were verified within this many seconds.
        #[serde(default)]
        older_s: Option<u64>,
        /// Waits until all replicas have been read.
        wait: bool,
    },
    /// Creates missing replicas immediately.
    Replicate {
        /// The pins to replicate.
        of: Vec<What>,
        /// Creates a replica on this backend, even if the target is already met.
        #[serde(default)]
        to: Option<String>,
        /// Waits until the target is met or no more progress is possible.
        wait: bool,
    },
    /// Reduces files to a single replica by setting their policy.
    Unpin {
        /// The paths or CIDs to unpin.
        of: Vec<What>,
        /// Unpins every file that has a given CID. Without this flag, CIDs are refused.
        #[serde(default)]
        files: bool,
        /// Only reports what would change.
        dry_run: bool,
    },
}

/// An operation on the replication queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "verb", rename_all = "snake_case", deny_unknown_fields)]
pub enum QueueCommand {
    /// Returns a page of the queue, most at risk first.
    List {
        /// Maximum number of entries.
        limit: u16,
        /// The cursor returned with the previous page.
        after: Option<String>,
    },
    /// Pauses the queue, or the work of one backend.
    Pause {
        /// Id of the backend, or `None` for the whole queue.
        backend: Option<String>,
    },
    /// Resumes the queue, or the work of one backend.
    Resume {
        /// Id of the backend, or `None` for the whole queue.
        backend: Option<String>,
    },
    /// Retries queued pins immediately, ending their backoff.
    Retry {
        /// The pins to retry, or empty for all.
        of: Vec<What>,
    },
    /// Suspends the replication of queued pins for a day.
    Cancel {
        /// The pins to suspend.
        of: Vec<What>,
    },
}
