//! The requests and responses of every operation, and the control socket that carries them.
//!
//! The CLI, the HTTP API and the daemon share these types. [`handler::Handler`] is the interface
//! between a transport and the code that executes requests, and [`failure::Failure`] is the error
//! that crosses it. This layer does not open volumes.

pub(crate) mod auth;
pub(crate) mod conflict;
pub(crate) mod events;
pub(crate) mod failure;
pub(crate) mod files;
pub(crate) mod handler;
pub(crate) mod history;
pub(crate) mod info;
pub(crate) mod pin_requests;
pub(crate) mod pins;
pub(crate) mod policy;
pub(crate) mod released;
pub(crate) mod safety;
pub(crate) mod socket;
pub(crate) mod status;
