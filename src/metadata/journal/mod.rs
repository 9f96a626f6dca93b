//! The metadata side of the replicated journal.
//!
//! Backends keep the journal's records until a checkpoint and the files' blocks replace them. A
//! record carries the rows that changed since the previous one (`capture`, `tracker`), and patches.
//! A file's patches form a chain (`chain`, `chains`). See `src/docs/design/writes.md`.

pub(super) mod capture;
pub(super) mod chain;
pub(super) mod chain_rows;
pub(super) mod chains;
pub(super) mod tracker;
