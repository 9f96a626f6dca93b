//! Operations on pins (the stored contents of files) and on the replication queue.

pub(super) mod batch;
pub(super) mod cursor;
pub(super) mod format;
pub(super) mod list;
pub(super) mod map;
pub(crate) mod queue;
pub(super) mod replicate;
pub(super) mod replicate_many;
pub(crate) mod replicate_to;
pub mod select;
pub(super) mod status;
pub(super) mod unpin;
mod unpin_preview;
pub(super) mod verify;
