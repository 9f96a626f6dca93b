//! `cairn trash`: lists and restores content that no file refers to any more.

mod by_name;
mod deleted;
pub(crate) mod list;
pub(crate) mod restore;
pub(crate) mod tree;
