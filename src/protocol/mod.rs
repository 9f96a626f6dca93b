//! The requests and responses of every operation, and the control socket that carries them.
//!
//! The CLI, the HTTP API and the daemon share these types: [`operations`] has one
//! [`request::Request`] and one response per operation. [`handler::Handler`] is the interface
//! between a transport and the code that executes requests. This layer does not open volumes.

pub(crate) mod auth;
pub(crate) mod block_pipe;
pub(crate) mod handler;
pub(crate) mod operations;
pub(crate) mod progress_label;
pub(crate) mod released;
pub(crate) mod request;
pub(crate) mod socket;
