//! The filesystem's side of the journal, which stores recent small changes on the backends. It
//! turns writes into *patches* with the changed bytes, and later *seals* the patched files, which
//! means that it commits them as ordinary blocks.

pub(super) mod dirty_ranges;
pub(super) mod patch;
pub(super) mod repair;
pub(super) mod sealer;
