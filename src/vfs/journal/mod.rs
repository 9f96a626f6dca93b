//! The filesystem's side of the replicated journal: it turns writes into patches, seals the
//! journaled files in the background, and replays patches after a recovery.

pub(super) mod deferral;
pub(super) mod dirty_ranges;
pub(super) mod patch;
mod replay;
mod sealer;
