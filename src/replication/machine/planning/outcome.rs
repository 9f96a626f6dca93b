//! Job outcomes and their effect on a content record. Performs no I/O.
//!
//! A content's record has one entry for each location that has or had a replica, with the replica's
//! state and the time of its last check.

use cairnfs_backends::Scrub;
use cairnfs_base::types::{BackendId, Cid, Timestamp};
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
    /// Every block of the replica was read back and is intact. The earliest was read at this time.
    Scrubbed(Timestamp),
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
        Outcome::Scrubbed(_) => (CopyState::Verified, VerifyMethod::ReadBack),
        Outcome::Audited => return apply_audit(record, id, moment),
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
    let is_check = matches!(outcome, Outcome::Verified(_) | Outcome::Scrubbed(_) | Outcome::Bad(_));
    if is_check && matches!(previous_state, None | Some(CopyState::Released)) {
        return false;
    }

    // An entry from before `trusted_since` does not count. Make sure that this one does, even if
    // the clock was set back.
    let trusted_since = moment.places.get(id).map_or(moment.now, |location| location.trusted_since);
    let checked_at = if let Outcome::Scrubbed(time) = outcome { *time } else { moment.now };
    let at = checked_at.max(trusted_since);
    record.copies.retain(|copy| copy.backend != *id);
    record.copies.push(CopyRecord { backend: id.clone(), state, at, method });
    true
}

/// Applies a successful audit, and returns whether that has changed the record.
///
/// An audit checks that all blocks are present and reads at most a sample, so it never renews the
/// time of a verification. A stale replica, which must be checked before it counts again, is
/// accepted only on a backend with a scrub budget, and then counts as unread.
fn apply_audit(record: &mut ContentRecord, id: &BackendId, moment: &Moment<'_>) -> bool {
    let Some(copy) = record.copies.iter_mut().find(|copy| copy.backend == *id) else {
        return false;
    };
    let Some((index, standing)) = moment.places.standing(copy) else { return false };
    let location = &moment.places.all[index];
    match standing {
        Standing::Good if copy.state == CopyState::Claimed => {}
        Standing::Stale if location.settings.scrub == Scrub::Audit => {
            copy.state = CopyState::Claimed;
            copy.at = moment.now.max(location.trusted_since);
        }
        _ => return false,
    }

    copy.method = VerifyMethod::Audit;
    true
}
