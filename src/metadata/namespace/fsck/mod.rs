//! Consistency checks of the metadata, and repair of the rows that can be derived from others.

pub(crate) mod check;
pub(crate) mod problem;
pub(crate) mod repair;
mod tallies;
