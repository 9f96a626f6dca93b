//! The requests and responses of every operation, and the control socket that carries them.
//!
//! The CLI, the HTTP API and the daemon share these types: [`operations`] has one
//! [`request::Request`] and one response per operation, and [`outcome`] puts the response of a
//! change into words. [`handler::Handler`] is the interface
//! between a transport and the code that executes requests. This layer does not open volumes.

pub mod auth;
pub mod block_pipe;
pub mod handler;
pub mod operations;
pub mod outcome;
pub mod progress_label;
pub mod released;
pub mod request;
pub mod socket;
mod text_or_bytes;
