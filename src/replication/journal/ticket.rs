//! What a caller of the journal waits for, and the outcome of that wait.

use super::streams::Run;

/// A point in the stream that a caller waits for.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ticket {
    /// The record that contains the caller's changes.
    pub(super) record: u64,
    /// The oldest checkpoint to which that record can be applied.
    pub(super) anchor: u64,
    /// If set, the caller also needs the patches in all records after the one with this sequence. A
    /// checkpoint has no patches, so it cannot replace those records.
    pub(super) patches_after: Option<u64>,
}

impl Ticket {
    /// Returns whether a backend with this run has received, or will receive, what the ticket
    /// needs.
    pub(super) fn is_within(&self, run: &Run) -> bool {
        run.after < self.record && self.patches_after.is_none_or(|after| run.after <= after)
    }

    /// Returns whether a backend with this run and this newest checkpoint could restore the ticket.
    pub(super) fn is_stored(&self, run: Option<Run>, checkpoint: u64) -> bool {
        // A run helps only if the checkpoint covers everything before it. A later checkpoint
        // replaces the record, but has no file data of its patches.
        let in_run =
            |run: Run| self.is_within(&run) && run.stored >= self.record && checkpoint > run.after;
        let in_checkpoint = self.patches_after.is_none() && checkpoint > self.record;
        checkpoint >= self.anchor && (in_checkpoint || run.is_some_and(in_run))
    }
}

/// The result of waiting for a ticket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Receipt {
    /// The quorum has stored the ticket.
    Stored,
    /// The deadline passed, and the policy accepts degraded writes.
    Late,
    /// The journal cannot reach the quorum. Use blocks and a checkpoint instead.
    Refused,
}
