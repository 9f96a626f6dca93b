//! Checks that the backends have every block of the files in a recovered tree.
//!
//! A backend that has the root block may still lack leaves, for example if it is an incomplete copy
//! of another backend. This check needs requests for each file of several blocks, so
//! `cairn recover` begins it and the mount completes it.
//!
//! The contents are checked in order. The CID of the last one checked is stored in the metadata as
//! [`Note::BlockCheck`], so that the check resumes after a restart.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_backends::Backend;
use cairnfs_base::runtime::{Bridge, Cancel, in_parallel};
use cairnfs_base::types::{BackendId, Cid, Timestamp, cid};
use cairnfs_metadata::{ContentRecord, CopyState, MetadataError, Namespace, Note};

use crate::backend::calls::BackendCalls;
use crate::error::ReplicationError;
use crate::scrub::audit::audit_sample;
use crate::scrub::read_back::Found;

/// Number of contents that are read at a time.
const CONTENTS_PER_PAGE: usize = 1000;
/// Number of files that are checked concurrently.
const CONCURRENCY: usize = 16;
/// Timeout of one backend call.
const CALL_DEADLINE: Duration = Duration::from_secs(30);

/// The check reads the nodes of a file, but none of its leaves.
const SAMPLED_LEAVES: usize = 0;

/// A replica that the check has found corrupt or lost.
struct BadCopy {
    backend: BackendId,
    state: CopyState,
}

/// The check of one tree. Its cursor is stored with the tree.
pub struct BlockCheck<'c> {
    pub namespace: &'c Namespace,
    /// The reachable backends. A copy on any other backend keeps its record.
    pub backends: &'c [(BackendId, Arc<dyn Backend>)],
    /// Runs the async backend calls from this blocking code.
    pub bridge: &'c Bridge,
    /// The time to record for a replica that is found to be damaged.
    pub now: Timestamp,
}

/// Returns whether a content is referenced, may have several blocks, and has no local replica.
fn needs_check((root, record): &(Cid, ContentRecord)) -> bool {
    root.codec() != cid::RAW && record.refs > 0 && !record.is_here()
}

impl BlockCheck<'_> {
    /// Records that the tree needs a check, starting from its first content.
    pub fn begin(namespace: &Namespace) -> Result<(), MetadataError> {
        namespace.notes.write(&Note::BlockCheck, &"")
    }

    /// Returns whether a check has begun and is not complete.
    pub fn is_pending(namespace: &Namespace) -> Result<bool, MetadataError> {
        Ok(namespace.notes.read::<String>(&Note::BlockCheck)?.is_some())
    }

    /// Returns the last content that was checked, if any.
    fn cursor(namespace: &Namespace) -> Result<Option<Cid>, MetadataError> {
        let cursor = namespace.notes.read::<String>(&Note::BlockCheck)?;
        // Without a cursor, the check starts at the first content.
        Ok(cursor.and_then(|text| text.parse().ok()))
    }

    /// Counts the files that have not been checked.
    pub fn remaining_files(namespace: &Namespace) -> Result<u64, MetadataError> {
        if !Self::is_pending(namespace)? {
            return Ok(0);
        }

        let mut after = Self::cursor(namespace)?;
        let mut files = 0;
        loop {
            let page = namespace.contents_page(after.as_ref(), CONTENTS_PER_PAGE)?;
            let Some((last, _)) = page.last() else { return Ok(files) };
            after = Some(*last);
            let unchecked = page.iter().filter(|content| needs_check(content));
            files += unchecked.map(|(_, record)| record.refs).sum::<u64>();
        }
    }

    /// Continues the check for about `time_limit`, and for at least one batch of files. Returns the
    /// contents that were found to have lost a copy.
    pub fn run_for(&self, time_limit: Duration) -> Result<Vec<Cid>, ReplicationError> {
        let start = Instant::now();
        let mut after = Self::cursor(self.namespace)?;
        let mut changed = Vec::new();
        loop {
            let mut page = self.namespace.contents_page(after.as_ref(), CONTENTS_PER_PAGE)?;
            let Some((last, _)) = page.last() else {
                self.namespace.notes.remove(&[Note::BlockCheck])?;
                return Ok(changed);
            };
            after = Some(*last);
            page.retain(needs_check);

            for (batch_index, batch) in page.chunks(CONCURRENCY).enumerate() {
                if batch_index > 0 && start.elapsed() >= time_limit {
                    return Ok(changed);
                }

                let found = in_parallel(batch, |(root, record)| self.find_bad_copies(root, record));
                for ((root, _), damaged) in batch.iter().zip(found) {
                    if self.record_bad_copies(root, &damaged?)? {
                        changed.push(*root);
                    }
                }

                if let Some((root, _)) = batch.last() {
                    self.namespace.notes.write(&Note::BlockCheck, &root.to_string())?;
                }
            }

            // Stop only after a full batch, so that a call makes progress even if its time is
            // short.
            if page.len() >= CONCURRENCY && start.elapsed() >= time_limit {
                return Ok(changed);
            }
        }
    }

    /// Checks the copies of a file until one is complete, and returns those that are not.
    fn find_bad_copies(
        &self,
        root: &Cid,
        record: &ContentRecord,
    ) -> Result<Vec<BadCopy>, ReplicationError> {
        let calls = BackendCalls {
            bridge: self.bridge.clone(),
            stop: Cancel::default(),
            deadline: CALL_DEADLINE,
            down: None,
        };

        let mut damaged = Vec::new();
        for (id, backend) in self.backends {
            if record.good_copies().all(|copy| copy.backend != *id) {
                continue;
            }
            let audit =
                audit_sample(backend, &calls, root, SAMPLED_LEAVES, &mut fastrand::Rng::new())?;
            let state = match audit.found {
                Found::Good | Found::Sound => break,
                Found::Wrong => CopyState::Corrupt,
                Found::Missing => CopyState::Lost,
            };
            damaged.push(BadCopy { backend: id.clone(), state });
        }

        Ok(damaged)
    }

    /// Marks the `damaged` copies of a content in its record. Returns whether there were any.
    fn record_bad_copies(&self, root: &Cid, damaged: &[BadCopy]) -> Result<bool, MetadataError> {
        if damaged.is_empty() {
            return Ok(false);
        }

        self.namespace.update_contents(&[*root], &mut |_, record, _| {
            for copy in &mut record.copies {
                if let Some(found) = damaged.iter().find(|found| found.backend == copy.backend) {
                    copy.state = found.state;
                    copy.at = self.now;
                }
            }
        })?;
        Ok(true)
    }
}
