//! Operations on pins (the stored contents of files) and on the replication queue.

pub(crate) mod list;
mod map;
pub(crate) mod queue;
mod replicate_to;
mod unpin;
