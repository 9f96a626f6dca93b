//! The directory backend. Each block is one file, except for small blocks, which are grouped into
//! packs.
//!
//! ```text
//! cairn-backend.json    {"format":1,"id":UUID,"created":SECONDS}
//! blocks/<xx>/<cid>     a block; <xx> is given by `layout::blocks::shard_of`
//! packs/                packs of small blocks; see `pack`
//! names/<name>          the CID as text, followed by a newline
//! journal/              segments of the replicated journal
//! tmp/                  files being written
//! ```
//!
//! `cairn-backend.json` is the marker.
//!
//! Block writes are atomic: the file is written to `tmp`, synced and renamed, and then its
//! directory is synced. `provisional` describes a faster order, for the data of a file.
//!
//! Files are located by CID, so any tool can copy the backend. Several processes may use one backend
//! concurrently. The open directory keeps its disk busy, so unmount the volume before the disk.

mod as_is;
mod backend;
mod blocking;
pub(crate) mod blocks;
pub(crate) mod descriptor;
mod errno;
mod journal;
mod names;
mod packs;
mod provisional;
pub(crate) mod removable;
mod root;
mod settings;
mod suitability;
mod sync;
#[cfg(test)]
mod tests;
mod usage;

pub use self::backend::DirBackend;
pub use self::root::marker_at;
