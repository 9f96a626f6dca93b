//! Splits a DAG into Filecoin pieces: CARs that each hold a complete DAG of their own.
//!
//! `plan` assigns the blocks to pieces, `descriptor` gives each piece a root, and `write` stores
//! the files with their piece CIDs and a manifest.

pub(super) mod descriptor;
mod plan;
pub mod write;
