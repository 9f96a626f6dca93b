//! Restore points: earlier states of the tree, stored as the rows that changed since.
//!
//! Creating a point writes one row. The first change to an inode, entry or extended attribute after
//! that also stores the row's previous value, as a *version* with the number of the newest point
//! (`capture`). The value of a row at point P is its first version numbered P or higher, or else
//! its current value (`reader`). A version is deleted once no point sees it (`sweep`).
//!
//! A version that a *pinned* point sees holds a reference to its content, which is therefore
//! replicated and repaired like a file. Other points only keep garbage collection from deleting
//! their content. See decision 0039. An open file may be stored as a delta instead (`deltas`).

pub(super) mod browse;
pub(super) mod browsing;
pub(super) mod capture;
mod clock;
pub(super) mod deltas;
pub(super) mod manage;
pub(super) mod reader;
pub(super) mod records;
pub(super) mod sweep;
