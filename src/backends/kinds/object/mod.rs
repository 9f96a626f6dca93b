//! Object stores as backends: one object a block.
//!
//! ```text
//! <prefix>/cairn-backend.json    {"format":1,"id":UUID,"created":SECONDS}
//! <prefix>/blocks/<xx>/<cid>     a block; <xx> as in a directory
//! <prefix>/names/<name>          the CID's text and a newline
//! <prefix>/tmp/probe             what a probe writes
//! ```
//!
//! The keys are a directory's paths, so any tool that copies a bucket into a folder
//! makes a directory backend, and the other way round. An object is there whole or not
//! at all, and durable when the store says so. Several processes may use one place.
//!
//! A kind is a file that makes a [`Store`] of a URL; all else is shared. The library
//! (opendal) signs, lists and parses; it tries nothing again, and [`transport`] sends.

mod as_is;
mod backend;
mod blocks;
mod bucket;
pub(super) mod error;
mod keys;
mod listing;
mod names;
mod packs;
pub(super) mod settings;
mod store;
#[cfg(test)]
mod tests;
pub(super) mod transport;

pub(crate) use self::as_is::Objects;
pub(crate) use self::backend::ObjectBackend;
pub(crate) use self::store::{Description, Store, VersionTags};
