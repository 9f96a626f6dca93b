//! Derives the overall replication status of one content (a file's data), as listings show it.
//!
//! `min` and the target are the replica counts that the content's policy requires.

use cairnfs_base::types::macros::named_enum;
use cairnfs_metadata::{ContentRecord, CopyState, PinState, QueueRecord};
use serde::{Deserialize, Serialize};

named_enum! {
    /// Replication status of a content.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    pub enum ReplicationStatus {
        /// Replicas are needed, and no attempt has been made yet.
        Pending = "PENDING",
        /// Work on a replica is queued or running.
        InProgress = "IN_PROGRESS",
        /// The target is reached.
        Complete = "COMPLETE",
        /// The content meets `min` but not the target: the last attempt failed, or no further
        /// backend is available.
        Partial = "PARTIAL",
        /// The content is below `min`: the last attempt failed, or no further backend is available.
        Failed = "FAILED",
        /// A replica's data does not match its CID and needs repair.
        Conflict = "CONFLICT",
    }
}

impl ReplicationStatus {
    /// Derives the status from a content's record and queue row. `is_queued` is whether it has
    /// queued or running tasks.
    #[must_use]
    pub fn of(record: &ContentRecord, row: Option<&QueueRecord>, is_queued: bool) -> Self {
        if record.copies.iter().any(|copy| copy.state == CopyState::Corrupt) {
            return Self::Conflict;
        }

        // A content without a queue row has no work pending, so it counts as attempted.
        let was_attempted = row.is_none_or(|row| row.attempts > 0 || !row.last_error.is_empty());
        match record.pin {
            PinState::AtTarget | PinState::OverMax if row.is_none() => Self::Complete,
            _ if is_queued => Self::InProgress,
            _ if !was_attempted => Self::Pending,
            PinState::BelowMin => Self::Failed,
            // In the last two states the count is met, but the placement violates the policy.
            PinState::BelowTarget | PinState::AtTarget | PinState::OverMax => Self::Partial,
        }
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::Timestamp;
    use cairnfs_metadata::{CopyRecord, VerifyMethod};

    use super::*;

    fn record(pin: PinState, states: &[CopyState]) -> ContentRecord {
        let copy = |(n, state): (usize, &CopyState)| CopyRecord {
            backend: format!("b{n}").parse().unwrap(),
            state: *state,
            at: Timestamp::default(),
            method: VerifyMethod::None,
        };

        ContentRecord {
            size: 1,
            tsize: 1,
            blocks: 1,
            refs: 1,
            profile: String::new(),
            min: 2,
            target: 3,
            max: 5,
            pin,
            copies: states.iter().enumerate().map(copy).collect(),
            holes: 0,
            policies: Vec::new(),
            created_s: 0,
            accessed_s: 0,
            ignored_refs: 0,
        }
    }

    fn row(attempts: u32, error: &str) -> QueueRecord {
        let last_error = error.into();
        QueueRecord { attempts, last_error, ..QueueRecord::new(Timestamp::default()) }
    }

    #[test]
    fn status_follows_from_copies_and_queues() {
        use ReplicationStatus as S;

        let fresh = row(0, "");
        let failed = row(2, "b: no route");
        let stuck = row(0, "b: down");
        let good = [CopyState::Verified];
        for (pin, row, is_queued, wanted) in [
            (PinState::BelowMin, Some(&fresh), false, S::Pending),
            (PinState::BelowMin, Some(&fresh), true, S::InProgress),
            (PinState::BelowMin, Some(&failed), true, S::InProgress),
            (PinState::BelowMin, Some(&failed), false, S::Failed),
            (PinState::BelowMin, Some(&stuck), false, S::Failed),
            (PinState::BelowMin, None, false, S::Failed),
            (PinState::BelowTarget, Some(&failed), false, S::Partial),
            (PinState::BelowTarget, None, false, S::Partial),
            (PinState::AtTarget, None, false, S::Complete),
            (PinState::OverMax, None, false, S::Complete),
            (PinState::AtTarget, Some(&fresh), false, S::Pending),
            (PinState::AtTarget, Some(&failed), false, S::Partial),
        ] {
            let status = S::of(&record(pin, &good), row, is_queued);
            assert_eq!(status, wanted, "{pin:?} {row:?} {is_queued}");
            let json = serde_json::to_string(&status).unwrap();
            assert_eq!(json, format!("\"{}\"", status.as_str()));
        }

        let corrupt = [CopyState::Verified, CopyState::Corrupt];
        assert_eq!(S::of(&record(PinState::AtTarget, &corrupt), None, true), S::Conflict);
        let lost = [CopyState::Verified, CopyState::Lost];
        assert_eq!(S::of(&record(PinState::AtTarget, &lost), None, false), S::Complete);
    }
}
