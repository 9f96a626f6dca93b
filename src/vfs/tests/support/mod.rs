//! Test fixtures: a volume that can crash, and the reference model it is compared with.

pub(super) mod directory_reader;
mod log_engine;
pub(super) mod model;
pub(in crate::vfs) mod volume;
