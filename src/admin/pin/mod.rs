//! Operations on pins (the stored contents of files) and on the replication queue.

mod batch;
pub(super) mod cursor;
mod dispatch;
pub(super) mod format;
pub(super) mod list;
mod map;
pub(crate) mod queue;
mod replicate;
mod replicate_to;
pub(super) mod select;
mod status;
mod unpin;
mod verify;

pub(crate) use self::dispatch::execute;
