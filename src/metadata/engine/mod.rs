//! The ordered key-value store that holds all metadata: the traits and their implementations.

pub(super) mod embedded;
#[cfg(any(test, feature = "testing"))]
pub(super) mod failing;
#[cfg(any(test, feature = "testing"))]
pub(super) mod memory;
pub(super) mod row_buffer;
pub(super) mod scan;
pub(super) mod traits;
