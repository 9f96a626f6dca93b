//! The backend shared by all object stores.
//!
//! A block is stored either as an object of its own, or together with others in a pack. The marker
//! is `cairn-backend.json`.
//!
//! ```text
//! <prefix>/cairn-backend.json    {"format":1,"id":UUID,"created":SECONDS}
//! <prefix>/blocks/<xx>/<cid>     a block; <xx> as in the directory backend
//! <prefix>/packs/<name>          a pack
//! <prefix>/names/<name>          the CID as text, followed by a newline
//! <prefix>/journal/<name>        a segment of the replicated journal
//! <prefix>/tmp/probe             written by health probes
//! ```
//!
//! The keys match the paths of a directory backend, so any tool that copies between a bucket and a
//! directory converts one kind into the other. Object writes are atomic, and durable once the store
//! acknowledges them. Several processes may use one backend concurrently.
//!
//! Each kind only builds a [`Store`] from its URL; everything else is shared. opendal signs
//! requests, pages through listings and parses responses, but does not retry. [`transport`] sends
//! the requests. A kind that opendal lacks, such as SFTP, implements [`adapter::Objects`].

pub(super) mod adapter;
mod as_is;
mod backend;
mod blocks;
mod bucket;
mod capacity;
mod conditions;
pub(super) mod error;
mod journal;
mod keys;
mod listing;
mod names;
pub(super) mod open;
mod packs;
mod plain_folder;
pub(super) mod settings;
mod store;
#[cfg(test)]
mod tests;
pub(super) mod transport;
mod trials;

pub(super) use self::backend::ObjectBackend;
pub(super) use self::keys::BLOCKS;
pub(super) use self::listing::may_follow;
pub(super) use self::packs::PACKS;
pub(super) use self::plain_folder::ObjectFolder;
pub(crate) use self::store::{Description, Extension, PROBE, Space, Store, VersionTags};
