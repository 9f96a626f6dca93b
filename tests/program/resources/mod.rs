//! Limits on disk space, memory and file descriptors, and the cost of an idle mount.

mod descriptors;
pub(crate) mod full_disk;
mod history;
mod idle;
mod memory;
mod quota;
mod small_disk;
mod write_costs;
