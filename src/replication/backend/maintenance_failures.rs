//! Counts the failures of the background work that frees space on a backend.
//!
//! A backend on which this work keeps failing still accepts writes, so it looks healthy while it
//! fills up. After several failures in a row, the user therefore gets a notice.

use std::collections::BTreeMap;

use cairnfs_backends::{Notice, Topic};
use cairnfs_base::types::BackendId;
use parking_lot::Mutex;

use crate::error::ReplicationError;

/// Consecutive failures of garbage collection after which the user gets a notice.
const COLLECTION_FAILURE_LIMIT: u32 = 2;
/// The same for a *trim*, which deletes old journal segments and checkpoints.
const TRIM_FAILURE_LIMIT: u32 = 3;

/// One kind of work on one backend.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct StreakKey {
    backend: BackendId,
    topic: Topic,
}

/// The failures of one kind of work since its last success.
#[derive(Default)]
struct Streak {
    count: u32,
    last_cause: String,
}

/// The consecutive failures of each kind of maintenance on each backend.
#[derive(Default)]
pub(crate) struct MaintenanceFailures {
    streaks: Mutex<BTreeMap<StreakKey, Streak>>,
}

impl MaintenanceFailures {
    /// Records the result of a GC pass or a trim. Only the backend's own errors count.
    pub fn note<T>(&self, id: &BackendId, topic: Topic, result: &Result<T, ReplicationError>) {
        let mut streaks = self.streaks.lock();
        let key = StreakKey { backend: id.clone(), topic };
        match result {
            Ok(_) => {
                streaks.remove(&key);
            }
            Err(ReplicationError::Backend(error)) => {
                let streak = streaks.entry(key).or_default();
                streak.count = streak.count.saturating_add(1);
                streak.last_cause.clone_from(&error.message);
            }
            Err(_) => {}
        }
    }

    /// Drops the counts of a backend that has been removed.
    pub fn forget(&self, id: &BackendId) {
        self.streaks.lock().retain(|key, _| key.backend != *id);
    }

    /// Returns a notice for each kind of work that has failed several times in a row.
    pub fn notices(&self) -> Vec<(BackendId, Notice)> {
        let mut notices = Vec::new();
        for (key, streak) in self.streaks.lock().iter() {
            let (work, limit) = match key.topic {
                Topic::Collection => ("garbage collection", COLLECTION_FAILURE_LIMIT),
                _ => ("the deletion of old journal segments and checkpoints", TRIM_FAILURE_LIMIT),
            };
            if streak.count >= limit {
                let text = format!("{work} keeps failing: {}", streak.last_cause);
                notices.push((key.backend.clone(), Notice { topic: key.topic, text }));
            }
        }
        notices
    }
}
