//! The filesystem's side of the replicated journal: it turns writes into patches, and seals the
//! journaled files in the background.

pub(super) mod dirty_ranges;
pub(super) mod patch;
pub(super) mod sealer;
