//! The filesystem's side of the journal. It turns writes into patches, and later seals the patched
//! files.

pub(super) mod dirty_ranges;
pub(super) mod patch;
pub(super) mod repair;
pub(super) mod sealer;
