//! The registry of backend kinds, which maps a URL scheme to the code that handles it.
//!
//! Each kind has one descriptor, a [`kind::BackendKind`]. URL validation, error messages, the CLI
//! help and the dashboard's forms are all derived from the descriptors. The built-in kinds are
//! listed in `kinds/mod.rs`, and a library user adds more with [`table::register`].

pub(super) mod config;
pub(super) mod kind;
pub(super) mod setting;
pub(super) mod table;
#[cfg(test)]
mod tests;
pub mod url_secrets;
