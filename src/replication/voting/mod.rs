//! Lets a cluster of storage nodes outlive a minority of them.
//!
//! The *voters* are the stores that take part in a failover. The *in-sync set* is a majority or
//! more of them, and an acknowledgement waits for all of its members (`wait`). Any majority of the
//! voters therefore includes a store that has every acknowledged write, from which the next leader
//! loads (`ballot`). etcd alone decides who leads.
//!
//! `rules` performs no I/O. Every node sends a `heartbeat` to each store. The leader's `keeper`
//! drops the members that are silent, and adds the stores whose `fill` has ended.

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

pub(crate) use self::backlog::await_backlog;
pub(crate) use self::ballot::Ballot;
pub(crate) use self::keeper::Keeper;
pub(crate) use self::rules::{Election, MIN_VOTERS};
