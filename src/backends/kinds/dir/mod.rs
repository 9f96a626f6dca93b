//! A directory as a backend: one file a block, but for small ones that come together.
//!
//! ```text
//! cairn-backend.json    {"format":1,"id":UUID,"created":SECONDS}
//! blocks/<xx>/<cid>     a block; <xx> as `layout::blocks::shard_of` says
//! packs/                small blocks together: `pack`
//! names/<name>          the CID's text and a newline
//! tmp/                  files being written
//! ```
//!
//! A block is written to `tmp`, synced, renamed and its directory synced, so it
//! is there whole or not at all. Files are found by CID, so the place can be
//! copied by any tool. Several processes may use one place. The open directory
//! keeps its disk busy: unmount the disk after the volume.

mod as_is;
mod backend;
mod blocking;
pub(crate) mod blocks;
mod errno;
mod names;
mod packs;
mod root;
mod settings;
mod suitability;
mod sync;
#[cfg(test)]
mod tests;
mod usage;

pub(crate) use self::as_is::Folder;
pub use self::backend::DirBackend;
pub(crate) use self::settings::DirSettings;
