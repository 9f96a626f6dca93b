//! Files that others put into a folder or a bucket, as copies where they lie (`as_is=1`).
//!
//! A block is a file that is called by its CID or its multihash ([`block_paths`](super::blocks::block_paths)), or a
//! section of a CAR archive. Where each is, a *survey* of all files finds out, behind
//! everything else; what it found is kept in an index, a cache. A listing from its start
//! makes it anew. Until the first one ended, what is not found may be there all the same.
//!
//! Nothing is ever written, so nobody who shares the place is disturbed, and no volume can
//! be got back from it alone: it has no names.

mod backend;
mod car;
mod files;
mod scan;
#[cfg(test)]
mod tests;

pub(crate) use self::backend::AsIsBackend;
pub(crate) use self::files::{FileVisitor, Files};
