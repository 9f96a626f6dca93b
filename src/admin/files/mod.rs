//! Operations on files and directories, and the permission checks for remote callers.

pub mod access;
pub(super) mod destination;
pub mod edit;
mod hidden_names;
pub mod info;
pub(crate) mod listing;
pub mod names;
pub(super) mod removal_check;
pub(super) mod sorted;
pub(crate) mod staging;
pub(super) mod tree;
pub(super) mod tree_walk;
pub mod upload;
