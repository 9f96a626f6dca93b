//! Stores the work that remains after a change of the rules, or the move of a directory.
//!
//! An *ignore walk* reclassifies everything below a directory. A *fetch* downloads a file that is
//! to be ignored. Both are requested in the transaction that makes them necessary.

use cairnfs_base::types::Ino;
use serde::{Deserialize, Serialize};

use crate::database::Tx;
use crate::error::Result;
use crate::keys;
use crate::records::Stored;

/// The key of the pending walks. Checkpoints have it, so that a rebuilt tree resumes them.
pub(super) const WALKS: &[u8] = b"X\0\0\0\0\0\0\0\0w";
/// Maximum number of pending walks. Beyond it, one from the root replaces them.
const MAX_WALKS: usize = 256;

/// A pending ignore walk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IgnoreWalk {
    pub top: Ino,
    /// Differs with each request, so that a walk that began earlier cannot complete it.
    token: u64,
}

impl Stored for Vec<IgnoreWalk> {}

pub(super) fn walks_in(tx: &Tx<'_>) -> Result<Vec<IgnoreWalk>> {
    Ok(tx.get(WALKS)?.unwrap_or_default())
}

pub(crate) fn request_ignore_walk(tx: &mut Tx<'_>, top: Ino) -> Result<()> {
    let mut walks = walks_in(tx)?;
    let top = if walks.len() == MAX_WALKS { Ino::ROOT } else { top };
    walks.retain(|walk| walk.top != top && top != Ino::ROOT);
    walks.push(IgnoreWalk { top, token: fastrand::u64(..) });
    tx.put(WALKS.to_vec(), &walks);
    Ok(())
}

pub(super) fn end_walk(tx: &mut Tx<'_>, ended: IgnoreWalk) -> Result<()> {
    let mut walks = walks_in(tx)?;
    walks.retain(|walk| *walk != ended);
    if walks.is_empty() {
        tx.remove(WALKS.to_vec());
    } else {
        tx.put(WALKS.to_vec(), &walks);
    }
    Ok(())
}

pub(super) fn request_fetch(tx: &mut Tx<'_>, ino: Ino) {
    tx.inner.put(&keys::number(keys::FETCH, ino.0), &[]);
}
