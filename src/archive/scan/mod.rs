//! Validates archives before any of their data is used: first the `sections`, then the `dag`.

pub(super) mod dag;
pub(super) mod input;
mod orphans;
pub(super) mod preambles;
pub(super) mod sections;
pub(super) mod spool;
