//! The relation between a volume and the directory that it is mounted on.

pub(crate) mod hidden;
pub(crate) mod memory;
pub(crate) mod transition;
