//! Operations on replication policies.

pub(crate) mod preview;
pub(crate) mod rules;
