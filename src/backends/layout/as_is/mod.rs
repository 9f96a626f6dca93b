//! The `as_is=1` layout, which uses files written by other tools as replicas, in place.
//!
//! A block is either a file named by its CID or multihash
//! ([`block_paths`](super::blocks::block_paths)) or a section of a CAR file. A background scan
//! locates the blocks and caches the result in a local index, and each new listing triggers a
//! rescan. Until the first scan completes, a block that is not in the index may still exist.
//!
//! Nothing is ever written, so other users of the storage are unaffected. The backend holds no
//! names (the mutable pointers from which recovery starts), so a volume cannot be recovered from it
//! alone.

mod backend;
mod car;
mod files;
mod scan;
#[cfg(test)]
mod tests;

pub(crate) use self::backend::AsIsBackend;
pub(crate) use self::files::{FileVisitor, Files};
