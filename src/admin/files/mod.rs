//! Operations on files and directories, and the permission checks for remote callers.

pub(crate) mod access;
pub(super) mod destination;
pub(crate) mod edit;
pub(crate) mod info;
pub(crate) mod listing;
pub(crate) mod names;
pub(super) mod removal_check;
pub(super) mod sorted;
pub(crate) mod staging;
pub(super) mod tree;
pub(super) mod tree_walk;
pub(crate) mod upload;
