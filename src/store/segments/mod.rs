//! Segment files, which hold the blocks. Small blocks are appended to a pack, and a large file's
//! staging file is sealed in place as a flat segment.

pub(super) mod open_files;
pub(super) mod pack;
pub(super) mod passthrough;
pub(super) mod seal;
