//! Counts the failures of the background work that frees space on a backend.
//!
//! Such a backend still takes writes, so nothing else would report that it only grows.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::backends::{Notice, Topic};
use crate::replication::error::ReplicationError;
use crate::types::BackendId;

#[derive(Default)]
pub(crate) struct MaintenanceFailures(Mutex<BTreeMap<(BackendId, Topic), (u32, String)>>);

impl MaintenanceFailures {
    /// Records the result of a GC pass or a trim. Only the backend's own errors count.
    pub fn note<T>(&self, id: &BackendId, topic: Topic, result: &Result<T, ReplicationError>) {
        let mut all = self.0.lock();
        let key = (id.clone(), topic);
        match result {
            Ok(_) => drop(all.remove(&key)),
            Err(ReplicationError::Backend(error)) => {
                let (count, cause) = all.entry(key).or_default();
                *count = count.saturating_add(1);
                cause.clone_from(&error.message);
            }
            Err(_) => {}
        }
    }

    pub fn forget(&self, id: &BackendId) {
        self.0.lock().retain(|(of, _), _| of != id);
    }

    /// Returns a notice for each kind of work that has failed several times in a row.
    pub fn notices(&self) -> Vec<(BackendId, Notice)> {
        let notice = |((id, topic), (count, cause)): (&(BackendId, Topic), &(u32, String))| {
            let (what, limit) = match topic {
                Topic::Collection => ("garbage collection", 2),
                _ => ("the deletion of old journal segments and checkpoints", 3),
            };
            let text = format!("{what} keeps failing: {cause}");
            (*count >= limit).then(|| (id.clone(), Notice { topic: *topic, text }))
        };
        self.0.lock().iter().filter_map(notice).collect()
    }
}
