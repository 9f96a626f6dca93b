//! Access to the committed content that a staging file overlays.

use std::path::Path;

use crate::store::error::StoreError;

/// Reads the sealed content below staged bytes. Bytes past its end read as 0.
pub trait BaseReader {
    /// Fills `buf` from `offset`.
    ///
    /// # Errors
    /// When the bytes cannot be had from any copy.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), StoreError>;

    /// The next data (or hole) at or after `offset`, as far as it is known;
    /// `None` when there is none.
    ///
    /// # Errors
    /// When the content's nodes cannot be had.
    fn seek(&self, offset: u64, hole: bool) -> Result<Option<u64>, StoreError> {
        Ok((!hole).then_some(offset))
    }
}

/// For reads that must not need a base.
pub(super) struct NoBase;

impl BaseReader for NoBase {
    fn read_at(&self, _: u64, _: &mut [u8]) -> Result<(), StoreError> {
        Err(StoreError::invalid(Path::new("staging"), "a leaf is read before it is complete"))
    }
}
