//! Operations on pins (the stored contents of files) and on the replication queue.

mod batch;
pub(super) mod cursor;
pub(crate) mod dispatch;
pub(super) mod format;
pub(crate) mod list;
mod map;
pub(crate) mod queue;
mod replicate;
mod replicate_to;
pub(super) mod select;
mod status;
mod unpin;
mod verify;
