//! Limits how much a bad sector in a pack store can destroy.
//!
//! `file_blocks` stores each file's root beside its own leaves. `second_copies` and `spare_start`
//! duplicate what many files depend on. `salvage` reads the intact blocks of a damaged pack, and
//! `structure` finds and rewrites packs with a damaged label, index or header. `whole_pack`
//! verifies all of a pack for the scrub.

pub(super) mod file_blocks;
pub(super) mod salvage;
mod second_copies;
mod spare_start;
mod structure;
mod whole_pack;
