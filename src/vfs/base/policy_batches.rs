//! Collects the policies that a walk finds for each pin, and stores them in batches.

use std::collections::{HashMap, HashSet};

use cairnfs_base::types::Cid;
use cairnfs_metadata::merge_policies;
use cairnfs_replication::{Assignment, Replicator};
use rustix::io::Errno;

use super::policy_walker::PolicyWalker;
use crate::error::Result;

/// Maximum pins per transaction.
const BATCH_PINS: usize = 512;
/// Maximum number of shared pins (those of several files) that a walk remembers, at 8 bytes each.
/// Once it is reached, the walk only adds policies to pins, and removes none.
const MAX_SHARED_PINS: usize = 1 << 20;

/// Returns the first 8 bytes of the digest, which is uniformly distributed. A collision can only
/// keep an extra policy, never drop one.
fn digest_prefix(root: &Cid) -> u64 {
    let mut bytes = [0; 8];
    for (to, from) in bytes.iter_mut().zip(root.hash().digest()) {
        *to = *from;
    }
    u64::from_be_bytes(bytes)
}

/// A policy walk in progress.
pub(super) struct Walk<'v> {
    replicator: &'v Replicator,
    walker: &'v PolicyWalker,
    /// The walk starts at the root, so it visits every file that uses a pin.
    is_from_root: bool,
    /// Digest prefixes of the shared pins visited so far.
    visited: HashSet<u64>,
    /// The assignments that have not been written yet, by pin.
    batch: HashMap<Cid, Assignment>,
    /// The number of pins visited so far.
    pub pin_count: u64,
}

impl<'v> Walk<'v> {
    pub fn new(replicator: &'v Replicator, walker: &'v PolicyWalker, is_from_root: bool) -> Self {
        let visited = HashSet::new();
        Self { replicator, walker, is_from_root, visited, batch: HashMap::new(), pin_count: 0 }
    }

    /// Adds the policy `numbers` of one file to the pin `root`, and writes the batch when it is
    /// full.
    pub fn add_pin(&mut self, root: Cid, numbers: Vec<u32>) -> Result<()> {
        if let Some(assignment) = self.batch.get_mut(&root) {
            merge_policies(&mut assignment.numbers, &numbers);
            return Ok(());
        }

        let is_first_visit = !self.visited.contains(&digest_prefix(&root));
        // The numbers may replace those that the pin has only if the walk will see all of its
        // files, and has certainly seen none of them yet. Otherwise they are added to them.
        let whole = self.is_from_root && is_first_visit && self.visited.len() < MAX_SHARED_PINS;
        self.batch.insert(root, Assignment { numbers, whole });
        self.pin_count += u64::from(is_first_visit);

        debug_assert!(self.batch.len() <= BATCH_PINS, "a full batch was not written");
        if self.batch.len() == BATCH_PINS {
            self.write_batch()?;
        }
        Ok(())
    }

    /// Stores the policies of the pins in the batch.
    pub fn write_batch(&mut self) -> Result<()> {
        if self.walker.is_stopped() {
            return Err(Errno::SHUTDOWN.into());
        }
        let shared = self.replicator.assign(&std::mem::take(&mut self.batch))?;
        if self.is_from_root && self.visited.len() < MAX_SHARED_PINS {
            self.visited.extend(shared.iter().map(digest_prefix));
        }
        Ok(())
    }
}
