//! The metadata side of the replicated journal.
//!
//! The journal consists of small numbered *records*, which backends keep until a checkpoint and the
//! files' blocks replace them. A record carries the rows that changed since the previous one
//! (`capture`, `tracker`), and *patches*: recent writes to files. A file's patches form a *chain*
//! (`chain`, `chains`). See `src/docs/design/writes.md`.

pub(super) mod capture;
pub(super) mod chain;
pub(super) mod chain_rows;
pub(super) mod chains;
pub(super) mod tracker;
