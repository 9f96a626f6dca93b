//! The operations that inspect and change an open volume, one file or folder per group.
//!
//! Each request type implements [`operation::Operation`] and is listed in its group's `OPERATIONS`
//! table, where [`dispatch`] finds it. The same code serves the control socket, HTTP and offline
//! commands.

pub(crate) mod adopt;
pub(crate) mod as_user;
pub(crate) mod backend;
pub(crate) mod backup;
pub(crate) mod cache;
pub(crate) mod checkpoint;
pub(crate) mod conflict;
pub(crate) mod dispatch;
pub(crate) mod files;
pub(crate) mod fsck;
pub(crate) mod gc;
#[cfg(test)]
mod gc_tests;
pub(crate) mod inventory;
pub(crate) mod operation;
pub(crate) mod pin;
pub(crate) mod policy;
pub(crate) mod quota;
pub(crate) mod remote;
pub(crate) mod restore_points;
pub(crate) mod schedule;
pub(crate) mod settings;
pub(crate) mod snapshot;
pub(crate) mod sql;
pub(crate) mod status;
mod ticking;
pub(crate) mod trash;
