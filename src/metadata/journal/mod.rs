//! The metadata side of the replicated journal: the rows that a record must carry, and the files
//! whose newest acknowledged bytes are in the journal.

pub(super) mod capture;
pub(super) mod chain;
pub(super) mod chain_rows;
pub(super) mod chains;
pub(super) mod tracker;
