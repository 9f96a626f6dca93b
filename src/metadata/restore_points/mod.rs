//! Restore points: earlier states of the tree, stored as the rows that changed since.
//!
//! Creating a point writes one row. The first change to an inode, entry or extended attribute after
//! that also stores the row's previous value, as a *version* with the number of the newest point
//! (`capture`). The value of a row at point P is its first version numbered P or higher, or else
//! its current value (`reader`). A version is deleted once no point sees it (`sweep`).
//!
//! A version that a pinned point sees holds a reference to its content, which is therefore
//! replicated and repaired like a file. Other points only keep garbage collection from deleting
//! their content (`needed`). See `src/docs/design/history.md`. An open file may be stored as a
//! delta instead (`deltas`).
//!
//! A point that is the last whole state of a backend outlives its expiry as an unlisted point,
//! which keeps data on that backend alone (`whole`).

pub(super) mod browse;
pub(super) mod browsing;
pub(super) mod capture;
pub(super) mod census;
pub(super) mod changes;
mod clock;
pub(super) mod deltas;
pub(super) mod history_only;
pub(super) mod manage;
pub(super) mod needed;
pub(super) mod reader;
pub(super) mod records;
pub(super) mod sequence;
pub(super) mod sources;
pub(super) mod sweep;
pub(super) mod whole;
