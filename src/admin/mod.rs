//! The operations that inspect and change an open volume, one file or folder per group.
//!
//! An operation takes the [`Volume`](crate::volume::Volume), the arguments of a request and, if it
//! can take long, a progress callback. It returns a response or a
//! [`Failure`](crate::protocol::failure::Failure). The same code serves the control socket, HTTP
//! and offline commands; the daemon's dispatcher selects the operation.

pub(crate) mod as_user;
pub(crate) mod backend;
pub(crate) mod backup;
pub(crate) mod checkpoint;
pub(crate) mod conflict;
pub(crate) mod files;
pub(crate) mod fsck;
pub(crate) mod gc;
#[cfg(test)]
mod gc_tests;
pub(crate) mod pin;
pub(crate) mod policy;
pub(crate) mod quota;
pub(crate) mod settings;
pub(crate) mod snapshot;
pub(crate) mod sql;
pub(crate) mod status;
