//! Audits a replica: checks its structure and reads only a random sample of its leaves.

use std::cell::RefCell;
use std::sync::Arc;

use super::read_back::Found;
use crate::backends::{Backend, BackendError, ErrorKind, Presence};
use crate::content::{ContentError, parse_node, walk_post_order};
use crate::replication::backend::calls::BackendCalls;
use crate::replication::dag_walk::{VisitedBlocks, children, stopped};
use crate::replication::error::ReplicationError;
use crate::types::{Cid, cid};

/// Number of leaves that one audit reads. If 10% of a file's leaves are corrupt, 16 samples detect
/// that with 81% probability.
pub(super) const SAMPLE_LEAVES: usize = 16;

/// A uniform random sample of leaves (reservoir sampling, Vitter's algorithm R).
struct Sample {
    leaves: Vec<Cid>,
    /// The number of leaves that the sample was drawn from.
    population: usize,
    size: usize,
}

impl Sample {
    fn add(&mut self, leaf: Cid, random: &mut fastrand::Rng) {
        self.population += 1;
        if self.leaves.len() < self.size {
            self.leaves.push(leaf);
        } else if let Some(slot) = self.leaves.get_mut(random.usize(..self.population)) {
            *slot = leaf;
        }
    }
}

/// Reads every node of a replica, checks the presence and length of every leaf, and reads a random
/// sample of the leaves. An intact replica is `Good` if the sample covered all leaves, and `Sound`
/// otherwise. Also returns the number of bytes read.
pub(crate) fn audit(
    backend: &Arc<dyn Backend>,
    calls: &BackendCalls,
    root: &Cid,
    random: &mut fastrand::Rng,
) -> Result<(Found, u64), ReplicationError> {
    audit_sample(backend, calls, root, SAMPLE_LEAVES, random)
}

/// Like [`audit`], with a sample of `leaves` leaves.
pub(crate) fn audit_sample(
    backend: &Arc<dyn Backend>,
    calls: &BackendCalls,
    root: &Cid,
    leaves: usize,
    random: &mut fastrand::Rng,
) -> Result<(Found, u64), ReplicationError> {
    // A file of one block needs no read if no sample is wanted and the block is reported present.
    if leaves == 0
        && root.codec() == cid::RAW
        && matches!(calls.wait(backend.presence(&[*root]))?[..], [Presence::Present(_)])
    {
        return Ok((Found::Sound, 0));
    }

    let failure = RefCell::new(None);
    let fail = |error| {
        *failure.borrow_mut() = Some(error);
        stopped()
    };

    let bytes = RefCell::new(0);
    let read = |id: &Cid| match calls.wait(backend.get(id, None)) {
        Ok(data) if cid::verify(id, &data) == cid::Verdict::Match => {
            *bytes.borrow_mut() += data.len() as u64;
            Ok(data)
        }
        Ok(_) => Err(ContentError::Mismatch(*id)),
        Err(ReplicationError::Backend(error)) if error.kind == ErrorKind::Corrupt => {
            Err(ContentError::Mismatch(*id))
        }
        Err(ReplicationError::Backend(error)) if error.kind == ErrorKind::NotFound => {
            Err(ContentError::Missing(*id))
        }
        Err(error) => Err(fail(error)),
    };

    let mut visited = VisitedBlocks::default();
    let mut sample = Sample { leaves: Vec::new(), population: 0, size: leaves };
    let mut walk = || -> Result<(), ContentError> {
        walk_post_order(
            root,
            &mut |id| Ok(id == root || (id.codec() != cid::RAW && visited.first(id))),
            &mut |id| {
                let data = read(id)?;
                if id.codec() != cid::RAW {
                    let mut leaves = children(&parse_node(id, &data)?);
                    leaves.retain(|(id, _)| id.codec() == cid::RAW);
                    let ids: Vec<Cid> = leaves.iter().map(|(id, _)| *id).collect();
                    let found = calls.wait(backend.presence(&ids)).map_err(fail)?;
                    for ((leaf, len), presence) in leaves.iter().zip(found) {
                        match presence {
                            Presence::Present(stored) if len.is_none_or(|len| len == stored) => {}
                            Presence::Present(_) => return Err(ContentError::Mismatch(*leaf)),
                            Presence::Absent => return Err(ContentError::Missing(*leaf)),
                            Presence::Unknown => {
                                let unknown = "the backend cannot report whether a block exists";
                                let error = BackendError::new(ErrorKind::Unavailable, unknown);
                                return Err(fail(error.into()));
                            }
                        }
                        sample.add(*leaf, random);
                    }
                }

                Ok(data)
            },
            &mut |_, _| Ok(()),
        )?;

        for leaf in &sample.leaves {
            read(leaf)?;
        }
        Ok(())
    };

    let walked = walk();
    let has_read_all = sample.population <= leaves;
    let bytes = bytes.into_inner();
    match (failure.into_inner(), walked) {
        (Some(error), _) => Err(error),
        (None, Ok(())) => Ok((if has_read_all { Found::Good } else { Found::Sound }, bytes)),
        (None, Err(ContentError::Mismatch(_))) => Ok((Found::Wrong, bytes)),
        (None, Err(ContentError::Missing(_))) => Ok((Found::Missing, bytes)),
        (None, Err(error)) => Err(ReplicationError::Io(std::io::Error::other(error))),
    }
}
