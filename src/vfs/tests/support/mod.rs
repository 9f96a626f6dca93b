//! Test fixtures: a volume that can crash, and the reference model it is compared with.

pub(super) mod directory_reader;
mod log_engine;
pub(super) mod model;
pub(crate) mod volume;
