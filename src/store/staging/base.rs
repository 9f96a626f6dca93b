//! Access to the committed content that a staging file overlays.
//!
//! A staging file holds only the changed bytes of a file. All other bytes come from its base, which
//! is stored as a DAG of blocks.

use std::path::Path;

use crate::error::{Result, StoreError};

/// Reads the committed content under a staging overlay. Bytes past its end read as 0.
pub trait BaseReader {
    /// Fills `buf` from `offset`.
    ///
    /// # Errors
    /// Fails if no replica can supply the data.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<()>;

    /// Returns the offset of the next data at or after `offset`, or of the next hole if `hole` is
    /// set. The default implementation reports no holes.
    ///
    /// # Errors
    /// Fails if the DAG's interior nodes cannot be loaded.
    fn seek(&self, offset: u64, hole: bool) -> Result<Option<u64>> {
        Ok((!hole).then_some(offset))
    }
}

/// A base that always fails, for reads that must not reach it.
pub struct NoBase;

impl BaseReader for NoBase {
    fn read_at(&self, _: u64, _: &mut [u8]) -> Result<()> {
        Err(StoreError::invalid(Path::new("staging"), "a leaf is read before it is complete"))
    }
}
