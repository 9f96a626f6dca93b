//! Garbage collection of the local store. The caller marks the live blocks; this module sweeps the
//! rest and returns their space to the filesystem.

mod compact;
pub(super) mod demand;
pub(super) mod mark_set;
pub(super) mod recent;
pub(super) mod retained;
pub(super) mod retired_files;
pub(super) mod sweep;
#[cfg(test)]
mod tests;
