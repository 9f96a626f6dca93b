//! Decides what becomes of a change to a file that an earlier leader may have applied already.
//!
//! A leader's successor has the file in some state between its last sync and its last change, and
//! does not know which. Writes at fixed offsets, truncations and holes only assign values.
//! Replaying all of them in order therefore gives the same result from each of those states.
//!
//! An append is different, since its offset depends on the file's size. The leader therefore keeps
//! a replicated mark for each client and file. It says up to which serial number the client's
//! changes are durable, and may hold an intent.
//!
//! After a failover, a client *replays* the changes that were answered, and *repeats* the one that
//! was not.

use cairnfs_metadata::{ClientId, WriteMark};

use super::shared_files::Tenure;
use crate::forward::call::{Attempt, CallNumber};

/// The leader's knowledge of a file when a change to it arrives.
#[derive(Debug, Clone, Copy)]
pub(in crate::forward) struct FileFacts {
    /// The calling client's mark for the file.
    pub mark: WriteMark,
    pub writer: Writer,
    /// The file's present size.
    pub size: u64,
    /// The change is a write at the end of the file.
    pub appends: bool,
}

/// The client that may have unsynced changes to the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::forward) enum Writer {
    None,
    Caller,
    Other,
}

impl Writer {
    /// Returns the writer of a file as `caller` sees it. `tenure` is the leader's record of the
    /// file's current writer, if it has one.
    pub fn of_tenure(tenure: Option<Tenure>, caller: ClientId) -> Self {
        match tenure {
            Some(tenure) if tenure.client == caller => Self::Caller,
            Some(_) => Self::Other,
            None => Self::None,
        }
    }
}

/// The leader's decision about a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::forward) enum Verdict {
    /// The change is applied as it was sent.
    Apply,
    /// The append may be in the file already, so it is written at the offset that it had.
    Rewrite { offset: u64 },
    /// The change is already durable. Applying it again would overwrite later changes.
    Skip,
    /// The change has left no trace in the file. The caller sends it again as a new change, once
    /// all clients have finished their replays.
    NotApplied,
    /// The file lacks an earlier change, so the result would differ from what the program saw.
    Gap,
}

/// Decides what the leader does with the change that has this `number`.
pub(in crate::forward) fn decide_change(number: CallNumber, facts: FileFacts) -> Verdict {
    let FileFacts { mark, writer, size, .. } = facts;
    match number.attempt {
        Attempt::First => Verdict::Apply,
        _ if number.serial <= mark.durable_through => Verdict::Skip,

        // The file is shorter than this change found it, or another client has replayed its own log
        // first. The latter happens only under a policy whose syncs do not reach the backends.
        Attempt::Replay { min_size } if size < min_size || writer == Writer::Other => Verdict::Gap,
        Attempt::Replay { .. } => Verdict::Apply,

        Attempt::Repeat => decide_repetition(number.serial, facts),
    }
}

/// Decides about a change that an earlier leader was sent, and may or may not have applied.
fn decide_repetition(serial: u64, facts: FileFacts) -> Verdict {
    let FileFacts { mark, writer, size, appends } = facts;
    match mark.intent.filter(|intent| intent.serial == serial) {
        // The file has grown since the intent, so some or all of the append is in it.
        Some(intent) if appends && size > intent.size => Verdict::Rewrite { offset: intent.size },
        Some(intent) if appends && size < intent.size => Verdict::Gap,
        Some(_) => Verdict::Apply,
        // The change needed no intent (see `needs_intent`), and applying it twice does no harm.
        None if writer == Writer::Caller && !appends => Verdict::Apply,
        // An intent would have preceded the change, so this leader's file does not have it.
        None => Verdict::NotApplied,
    }
}

/// Returns whether the leader must record an intent in the caller's mark before it applies a
/// change. Where none is needed, the caller's log shows a successor that nobody else can have
/// changed the file since.
pub(in crate::forward) fn needs_intent(appends: bool, has_unsynced_changes: bool) -> bool {
    appends || !has_unsynced_changes
}
