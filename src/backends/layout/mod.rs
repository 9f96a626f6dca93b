//! Storage layouts: how blocks are arranged on a backend, independent of its kind.
//!
//! `blocks` stores one object per block. `pack` combines blocks into larger objects, and `bundle`
//! does so for services that store whole archives. `as_is` reads the files of other tools in place.

pub(super) mod archived;
pub(super) mod as_is;
pub(super) mod blocks;
pub(super) mod bundle;
pub(super) mod pack;
pub(super) mod pack_layout;
pub(super) mod page_header;
pub(super) mod plain_folder;
pub(crate) mod second_copies;
