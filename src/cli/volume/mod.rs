//! The verbs that create, configure, check and recover a volume.

pub(super) mod conflict;
pub(super) mod gc;
pub(super) mod recover;
pub(super) mod setup;
