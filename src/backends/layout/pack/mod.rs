//! The pack layout, which combines small blocks into larger objects. See
//! `src/docs/design/storage.md`.
//!
//! A pack is an immutable CAR or Parquet file (`format`) with its own table of contents (`label`).
//! The backend's contents are the packs in its listing, minus the *dead* (deleted) blocks. Those
//! are recorded in the *head* (`head`), the layout's only mutable object. A local index (`index`)
//! caches the location of each block and has a copy on the backend. `compact` reclaims the space of
//! dead blocks.
//!
//! A CAR pack may be compressed or encrypted (`encoded`). `damage` limits how much data a bad
//! sector can destroy.
//!
//! The layout wraps an *inner backend*, to which it delegates names, probes, and the large blocks
//! that `leaf_packs` does not pack.

mod backend;
mod car;
mod coalesce;
mod commit;
mod compact;
mod damage;
pub(crate) mod encoded;
mod format;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod head;
pub(crate) mod index;
pub(crate) mod label;
mod leaf_packs;
mod limits;
mod name;
mod neighbours;
mod parquet;
mod parquet_page;
mod readahead;
mod refresh;
mod store;
#[cfg(test)]
mod tests;
mod unpacked;

pub(crate) use self::backend::PackBackend;
pub(crate) use self::coalesce::MAX_REQUEST_BYTES;
pub(crate) use self::format::PackFormat;
pub(crate) use self::head::empty_head;
pub(crate) use self::index::{BlockLocation, Index};
pub(crate) use self::limits::{BYTES, Limits, PACK_SIZE, size};
pub(crate) use self::name::{folder_number, is_index, is_pack, is_spare};
pub(crate) use self::store::{HeadState, PackStore, Tag};
