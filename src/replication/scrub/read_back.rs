//! Verifies a replica by downloading and hashing every block.

use std::cell::RefCell;
use std::collections::HashSet;
use std::sync::Arc;

use crate::backends::{Backend, ErrorKind};
use crate::content::{ContentError, walk_post_order};
use crate::replication::backend::calls::BackendCalls;
use crate::replication::dag_walk::{VisitedBlocks, stopped};
use crate::replication::error::ReplicationError;
use crate::types::{Cid, cid};

/// The result of verifying a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Found {
    /// Every block is present and matches its hash.
    Good,
    /// The backend reports every block as present, and the sampled ones match their hashes.
    Sound,
    /// A block does not match its hash.
    Wrong,
    /// A block is missing.
    Missing,
}

/// Downloads a replica and hashes every block, except the `verified` ones and their descendants.
/// Returns the result and the number of bytes read.
pub(crate) fn read_back(
    backend: &Arc<dyn Backend>,
    calls: &BackendCalls,
    root: &Cid,
    verified: &HashSet<Cid>,
) -> Result<(Found, u64), ReplicationError> {
    let failure = RefCell::new(None);
    let (mut bytes, mut met) = (0, VisitedBlocks::default());
    let walked = walk_post_order(
        root,
        &mut |id| Ok((id == root || !verified.contains(id)) && met.first(id)),
        &mut |id| match calls.wait(backend.get(id, None)) {
            Ok(data) if cid::verify(id, &data) == cid::Verdict::Match => {
                bytes += data.len() as u64;
                Ok(data)
            }
            Ok(_) => Err(ContentError::Mismatch(*id)),
            Err(ReplicationError::Backend(e)) if e.kind == ErrorKind::Corrupt => {
                Err(ContentError::Mismatch(*id))
            }
            Err(ReplicationError::Backend(e)) if e.kind == ErrorKind::NotFound => {
                Err(ContentError::Missing(*id))
            }
            Err(error) => {
                *failure.borrow_mut() = Some(error);
                Err(stopped())
            }
        },
        &mut |_, _| Ok(()),
    );
    match (failure.into_inner(), walked) {
        (Some(error), _) => Err(error),
        (None, Ok(())) => Ok((Found::Good, bytes)),
        (None, Err(ContentError::Mismatch(_))) => Ok((Found::Wrong, bytes)),
        (None, Err(ContentError::Missing(_))) => Ok((Found::Missing, bytes)),
        (None, Err(error)) => Err(ReplicationError::Io(std::io::Error::other(error))),
    }
}
