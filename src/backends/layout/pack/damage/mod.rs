//! Keeps damage in a pack store local: separates the roots of files, reads around damage, stores second
//! copies, and rewrites the packs whose structure it has hit.

pub(super) mod file_blocks;
pub(super) mod salvage;
mod second_copies;
mod spare_start;
mod structure;
