//! Temporary.
pub(crate) mod backends;
pub(crate) mod maintenance;
pub(crate) mod pins;
pub(crate) mod status;
