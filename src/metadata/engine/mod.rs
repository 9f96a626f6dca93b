//! The ordered key-value store that holds all metadata: the traits and two implementations.

pub(super) mod embedded;
pub(super) mod memory;
pub(super) mod row_buffer;
pub(super) mod scan;
pub(super) mod traits;
