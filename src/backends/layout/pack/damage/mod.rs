//! Limits how much a bad sector in a pack store can destroy.
//!
//! `file_blocks` stores each file's root beside its own leaves. `second_copies` and `spare_start`
//! duplicate what many files depend on. `salvage` reads the intact blocks of a damaged pack, and
//! `structure` finds and rewrites packs with a damaged label, index or header. `whole_pack`
//! verifies all of a pack for the scrub, and `provisional` one that a power cut may have torn.

pub(super) mod file_blocks;
mod provisional;
pub(super) mod salvage;
mod second_copies;
mod spare_start;
mod structure;
mod whole_pack;
