//! Lets a cluster of storage nodes outlive a minority of them.
//!
//! An acknowledgement waits for all members of the in-sync set, which is a majority or more of the
//! voters (`wait`). Any majority of the voters therefore includes a store that has every
//! acknowledged write, from which the next leader loads (`ballot`). etcd alone decides who leads.
//!
//! - `heartbeat`: every node polls each store, and `liveness` finds those that stop responding.
//! - `fill`: the leader brings a store up to date, so that it can join the in-sync set.
//! - `keeper`: the leader drops the members that do not respond, and adds the filled stores.
//! - `rules`: decides who may lead and how the set changes, without any I/O.
//! - `state`: what the threads of one session know about the voters.
//! - `backlog`: waits for the contents that were queued without an acknowledgement.

mod backlog;
mod ballot;
mod fill;
mod heartbeat;
mod keeper;
mod liveness;
#[cfg(test)]
mod model;
mod rules;
pub(super) mod state;
pub(super) mod wait;

pub use self::backlog::await_backlog;
pub use self::ballot::Ballot;
pub use self::keeper::Keeper;
pub use self::rules::{Election, MIN_VOTERS};
