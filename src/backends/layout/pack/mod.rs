//! Small blocks that share objects. See decision 0012.
//!
//! A pack is a file that says what is in it (`label`), in one of two forms (`format`): a CAR,
//! or a Parquet table. What lies at a place are the packs that its listing shows, less what
//! the *head* (`head`) says is dead. Where each block is, is kept in an index (`index`), a
//! cache. Larger blocks, names and probes are the inner backend's.

mod backend;
mod car;
mod commit;
mod compact;
mod format;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
#[cfg(test)]
mod golden_tests;
mod head;
mod index;
pub(crate) mod label;
mod limits;
mod name;
mod parquet;
mod parquet_page;
mod readahead;
mod runs;
mod store;
#[cfg(test)]
mod tests;

pub(crate) use self::backend::PackBackend;
pub(crate) use self::format::PackFormat;
pub(crate) use self::index::{BlockLocation, Index};
pub(crate) use self::limits::{BYTES, Limits, PACK_SIZE, size};
pub(crate) use self::name::is_pack;
pub(crate) use self::store::{HeadState, PackStore, Tag};
