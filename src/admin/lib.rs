//! The operations that inspect and change an open volume, one file or folder per group.
//!
//! - Each request type implements the trait `Operation`, and is listed in its group's `OPERATIONS`
//!   table.
//! - [`dispatch`](dispatch::dispatch) finds the operation that a request names, and runs it.
//! - [`Context`](operation::Context) is what an operation can access: the volume and the client.
//! - [`remote`] checks the requests of HTTP clients, and those that other nodes forward.
//!
//! # Invariants
//!
//! - The same code serves the control socket, HTTP and offline commands.
//! - A request is decoded and validated before its operation runs.
//! - A request sees the CIDs and replicas of every file that was closed before it.
//! - No two operations have the same name.

pub mod adopt;
pub mod as_user;
pub mod backend;
pub mod backup;
pub(crate) mod cache;
pub(crate) mod checkpoint;
pub mod conflict;
pub mod dispatch;
pub mod files;
pub(crate) mod fsck;
pub mod gc;
#[cfg(test)]
mod gc_tests;
pub(crate) mod inventory;
pub mod operation;
pub mod pin;
pub mod policy;
pub(crate) mod quota;
pub mod remote;
pub(crate) mod restore;
pub mod schedule;
pub mod settings;
pub(crate) mod snapshot;
pub mod sql;
pub mod status;
mod ticking;
pub(crate) mod timeline;
pub(crate) mod trash;
