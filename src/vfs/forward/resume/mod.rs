//! Resumes a mount's calls on the next leader, as NFS 4.1 does. See `src/docs/design/clusters.md`.
//!
//! A mount is a *client* of the leader. It numbers its changes, and keeps those that are not
//! durable in its `write_log`. After each new connection, `reconnect` *reclaims* the client's open
//! files and locks, that is, has the leader create them again. If the leader is new, the client
//! also replays its log. A leader's `term` (its time in that role) begins with a grace period in
//! which only these steps run. The `roster` tracks the clients that the grace period waits for.
//!
//! On the leader, the `sequencer` applies, skips or rejects each change, as the `rules` decide. A
//! file has at most one client with unsynced changes, its *writer* (see `shared_files` and
//! `durability`). So each file has one log, whose order is the order in which the old leader
//! applied it.
//!
//! The leader keeps four kinds of rows in the replicated metadata for its successor:
//!
//! A *receipt* is the result of a change that was answered only when it was durable. A repetition
//! of that change finds the receipt, and is not applied again.
//!
//! An *announcement* precedes a truncation or a copy, whose receipt follows only after its sync
//! (see `unfinished`).
//!
//! A *mark* belongs to one client and one file. It has the serial number up to which the client's
//! log is durable and must not be replayed. It may also have an *intent*: the serial number of a
//! change that the leader was about to apply, and the file's size before it.
//!
//! A *kept* file is one that a successor must not delete, although it has no name or no replicated
//! content, because a client has it open.

pub(super) mod durability;
pub(super) mod log_budget;
#[cfg(test)]
mod model;
pub(super) mod reconnect;
pub(super) mod roster;
pub(super) mod rules;
pub(super) mod sequencer;
pub(super) mod shared_files;
pub(super) mod slots;
pub(super) mod term;
mod unfinished;
pub(super) mod write_log;
