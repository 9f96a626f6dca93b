//! Job outcomes and their effect on a content record. Performs no I/O.
//!
//! A content's record has one entry for each location that has or had a replica, with the replica's
//! state and the time of its last check.

use cairnfs_backends::Scrub;
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{ContentRecord, CopyRecord, CopyState, VerifyMethod};

use super::locations::Standing;
use super::planner::{Content, Moment};
use crate::policy::Policy;

/// The result of a job for one content at one location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The location acknowledged the upload.
    Stored(CopyState, VerifyMethod),
    /// The job failed for the given reason.
    Failed(String),
    /// The replica was verified.
    Verified(VerifyMethod),
    /// The backend reports all blocks as present, and the sampled blocks are valid.
    Audited,
    /// A check found the replica `Corrupt` or `Lost`.
    Bad(CopyState),
    /// The replica may be released: these locations just confirmed their replicas.
    Released(Vec<BackendId>),
}

/// Applies `result`, the outcome of a job at one location, to `record`. Returns false if nothing
/// changed. A replica is released only if the confirmed replicas suffice according to the current
/// record.
pub fn apply(
    root: &Cid,
    record: &mut ContentRecord,
    policy: &Policy,
    result: (&BackendId, &Outcome),
    moment: &Moment<'_>,
) -> bool {
    let (id, outcome) = result;
    let (state, method) = match outcome {
        Outcome::Failed(_) => return false,
        Outcome::Stored(state, method) => (*state, *method),
        Outcome::Verified(method) => (CopyState::Verified, *method),
        Outcome::Audited => match state_after_audit(record, id, moment) {
            Some(state) => (state, VerifyMethod::Audit),
            None => return false,
        },
        // The local entry of a lost content says so already, and must go on marking it.
        Outcome::Bad(_) if id.is_local() && record.is_lost() => return false,
        Outcome::Bad(state) => (*state, VerifyMethod::ReadBack),
        Outcome::Released(confirmed) => {
            let content = Content { root, record, policy };
            if !content.may_release(id, confirmed, moment) {
                return false;
            }
            (CopyState::Released, VerifyMethod::None)
        }
    };
    let previous_state =
        record.copies.iter().find(|copy| copy.backend == *id).map(|copy| copy.state);

    // A check result must not resurrect a replica that was dropped in the meantime.
    let is_check = matches!(outcome, Outcome::Verified(_) | Outcome::Bad(_));
    if is_check && matches!(previous_state, None | Some(CopyState::Released)) {
        return false;
    }

    // An entry from before `trusted_since` does not count. Make sure that this one does, even if
    // the clock was set back.
    let trusted_since = moment.places.get(id).map_or(moment.now, |location| location.trusted_since);
    let at = moment.now.max(trusted_since);
    record.copies.retain(|copy| copy.backend != *id);
    record.copies.push(CopyRecord { backend: id.clone(), state, at, method });
    true
}

/// Returns a replica's state after a successful audit, or `None` if the audit changes nothing.
///
/// An audit checks that all blocks are present and reads a sample. A good replica keeps its state.
/// A stale one, which must be verified before it counts again, is accepted only on a backend that
/// is scrubbed by audits alone.
fn state_after_audit(
    record: &ContentRecord,
    id: &BackendId,
    moment: &Moment<'_>,
) -> Option<CopyState> {
    let copy = record.copies.iter().find(|copy| copy.backend == *id)?;
    let (index, standing) = moment.places.standing(copy)?;
    let audit_suffices = moment.places.all[index].settings.scrub == Scrub::Audit;
    match standing {
        Standing::Good => Some(copy.state),
        Standing::Stale if audit_suffices => Some(CopyState::Claimed),
        Standing::Stale | Standing::Uncounted | Standing::Bad | Standing::Released => None,
    }
}
