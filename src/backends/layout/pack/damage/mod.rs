//! Keeps damage in a pack store local: reads around it, stores second copies, and rewrites the packs
//! whose structure it has hit.

pub(super) mod salvage;
mod second_copies;
mod spare_start;
mod structure;
