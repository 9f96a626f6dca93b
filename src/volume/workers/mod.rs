//! The background workers of an open volume.

pub(crate) mod eviction;
pub(crate) mod hooks;
mod idle;
pub(crate) mod local_gc;
pub(crate) mod monitor;
mod webhook;
