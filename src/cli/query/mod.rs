//! `cairn query` and `cairn inventory`: the volume's metadata as tables.

pub(super) mod inventory;
mod save;
pub(super) mod sql;
