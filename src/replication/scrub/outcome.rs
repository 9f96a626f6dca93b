//! Turns what a verification has found into an outcome for the replica's record.

use cairnfs_base::telemetry;
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{CopyRecord, CopyState, VerifyMethod};

use super::read_back::Found;
use crate::error::Result;
use crate::machine::Outcome;
use crate::shared::Shared;

/// Returns the replica record that a verification applies to, or `None` if the replica is released
/// or the pin is unreferenced, since its blocks may be collected during the read. If the record
/// changes during the read, the result must be discarded.
pub(crate) fn current_copy(
    shared: &Shared,
    id: &BackendId,
    root: &Cid,
) -> Result<Option<CopyRecord>> {
    let record = shared.namespace.content(root)?.filter(|record| record.refs > 0);
    let mut copies = record.into_iter().flat_map(|record| record.copies);
    Ok(copies.find(|copy| copy.backend == *id && copy.state != CopyState::Released))
}

/// Converts the result of a verification into an outcome, and logs any damage.
pub(crate) fn outcome_of(id: &BackendId, root: &Cid, found: Found) -> Outcome {
    match found {
        Found::Good => Outcome::Verified(VerifyMethod::ReadBack),
        Found::Sound => Outcome::Audited,
        Found::Wrong => {
            telemetry::metrics().replication_copies_corrupt.inc();
            tracing::error!(cid = %root, backend = %id, "a replica is corrupt; scheduling a repair");
            Outcome::Bad(CopyState::Corrupt)
        }
        Found::Missing => {
            tracing::error!(cid = %root, backend = %id, "a replica is missing; scheduling a repair");
            Outcome::Bad(CopyState::Lost)
        }
    }
}
