//! Audits a replica: checks its structure and reads only a random sample of its leaves.
//!
//! An audit downloads every node, and asks the backend for the length of each leaf. That finds any
//! missing or truncated block at a fraction of the cost of a full verification. Only the sample can
//! find a leaf with the right length and the wrong bytes.

use std::sync::Arc;

use bytes::Bytes;
use cairnfs_backends::{Backend, BackendError, ErrorKind, Presence};
use cairnfs_base::content::{ContentError, parse_node, walk_post_order};
use cairnfs_base::types::{Cid, cid};

use super::read_back::{Found, Inspection};
use crate::backend::calls::BackendCalls;
use crate::dag_walk::{Child, VisitedBlocks, children, stopped};
use crate::error::ReplicationError;

/// Number of leaves that one audit reads. If 10% of a file's leaves are corrupt, 16 samples detect
/// that with 81% probability.
pub(super) const SAMPLE_LEAVES: usize = 16;

/// A uniform random sample of leaves (reservoir sampling, Vitter's algorithm R).
struct Sample {
    leaves: Vec<Cid>,
    /// The number of leaves that the sample was drawn from.
    population: usize,
    /// The maximum length of `leaves`.
    capacity: usize,
}

impl Sample {
    fn add(&mut self, leaf: Cid, random: &mut fastrand::Rng) {
        self.population += 1;
        if self.leaves.len() < self.capacity {
            self.leaves.push(leaf);
        } else if let Some(slot) = self.leaves.get_mut(random.usize(..self.population)) {
            *slot = leaf;
        }
    }
}

/// Reads every node of a replica, checks the presence and length of every leaf, and reads a random
/// sample of the leaves. An intact replica is [`Found::Good`] if the sample covered all leaves, and
/// [`Found::Sound`] otherwise.
pub(crate) fn audit(
    backend: &Arc<dyn Backend>,
    calls: &BackendCalls,
    root: &Cid,
    random: &mut fastrand::Rng,
) -> Result<Inspection, ReplicationError> {
    audit_sample(backend, calls, root, SAMPLE_LEAVES, random)
}

/// Like [`audit`], but reads at most `sample_size` leaves.
pub(crate) fn audit_sample(
    backend: &Arc<dyn Backend>,
    calls: &BackendCalls,
    root: &Cid,
    sample_size: usize,
    random: &mut fastrand::Rng,
) -> Result<Inspection, ReplicationError> {
    // A file of one block needs no read if no sample is wanted and the block is reported present.
    if sample_size == 0
        && root.codec() == cid::RAW
        && matches!(calls.wait(backend.presence(&[*root]))?[..], [Presence::Present(_)])
    {
        return Ok(Inspection { found: Found::Sound, bytes_read: 0 });
    }

    let sample = Sample { leaves: Vec::new(), population: 0, capacity: sample_size };
    let mut auditor = Auditor { backend, calls, random, sample, bytes_read: 0, failure: None };
    let walked = auditor.walk(root);
    if let Some(error) = auditor.failure {
        return Err(error);
    }

    let found = match walked {
        Ok(()) if auditor.sample.population <= sample_size => Found::Good,
        Ok(()) => Found::Sound,
        Err(ContentError::Mismatch(_)) => Found::Wrong,
        Err(ContentError::Missing(_)) => Found::Missing,
        Err(error) => return Err(ReplicationError::Io(std::io::Error::other(error))),
    };
    Ok(Inspection { found, bytes_read: auditor.bytes_read })
}

/// The state of one audit. Its methods report damage as `Mismatch` or `Missing`.
struct Auditor<'a> {
    backend: &'a Arc<dyn Backend>,
    calls: &'a BackendCalls,
    random: &'a mut fastrand::Rng,
    sample: Sample,
    bytes_read: u64,
    /// The error of a failed call, which says nothing about the replica.
    failure: Option<ReplicationError>,
}

impl Auditor<'_> {
    /// Reads every node below `root`, and then the sampled leaves.
    fn walk(&mut self, root: &Cid) -> Result<(), ContentError> {
        let mut visited = VisitedBlocks::default();
        walk_post_order(
            root,
            // Enter the root, and every other node once.
            &mut |id| Ok(id == root || (id.codec() != cid::RAW && visited.insert(id))),
            // Load a block that was entered.
            &mut |id| {
                let data = self.read(id)?;
                if id.codec() != cid::RAW {
                    self.check_leaves(id, &data)?;
                }
                Ok(data)
            },
            // Nothing remains to be done after a node's children.
            &mut |_, _| Ok(()),
        )?;

        for leaf in std::mem::take(&mut self.sample.leaves) {
            self.read(&leaf)?;
        }
        Ok(())
    }

    /// Downloads a block and checks its hash.
    fn read(&mut self, id: &Cid) -> Result<Bytes, ContentError> {
        match self.calls.wait(self.backend.get(id, None)) {
            Ok(data) if cid::verify(id, &data) == cid::Verdict::Match => {
                self.bytes_read += data.len() as u64;
                Ok(data)
            }
            Ok(_) => Err(ContentError::Mismatch(*id)),
            Err(ReplicationError::Backend(error)) if error.kind == ErrorKind::Corrupt => {
                Err(ContentError::Mismatch(*id))
            }
            Err(ReplicationError::Backend(error)) if error.kind == ErrorKind::NotFound => {
                Err(ContentError::Missing(*id))
            }
            Err(error) => Err(self.abort_walk(error)),
        }
    }

    /// Checks the presence and length of a node's leaves, and offers them to the sample.
    fn check_leaves(&mut self, node: &Cid, data: &Bytes) -> Result<(), ContentError> {
        let mut leaves = children(&parse_node(node, data)?);
        leaves.retain(Child::is_raw_leaf);
        let ids: Vec<Cid> = leaves.iter().map(|leaf| leaf.cid).collect();
        let response = self.calls.wait(self.backend.presence(&ids));
        let presences = response.map_err(|error| self.abort_walk(error))?;

        for (leaf, presence) in leaves.iter().zip(presences) {
            match presence {
                Presence::Present(len) if leaf.matches_len(len) => {
                    self.sample.add(leaf.cid, self.random);
                }
                Presence::Present(_) => return Err(ContentError::Mismatch(leaf.cid)),
                Presence::Absent => return Err(ContentError::Missing(leaf.cid)),
                Presence::Unknown => {
                    let message = "the backend cannot report whether a block exists";
                    let error = BackendError::new(ErrorKind::Unavailable, message);
                    return Err(self.abort_walk(error.into()));
                }
            }
        }
        Ok(())
    }

    /// Saves the error of a failed call, and returns the one that ends the walk.
    fn abort_walk(&mut self, error: ReplicationError) -> ContentError {
        self.failure = Some(error);
        stopped()
    }
}
