//! Convenience methods for range scans: by prefix, in pages, and with a visitor that can fail.

use std::ops::ControlFlow;

use super::traits::Reader;
use crate::error::{MetadataError, Result};
use crate::keys::end_of;

/// A key and its value.
pub(crate) type Row = (Vec<u8>, Vec<u8>);

/// Continues a scan while `condition` holds.
pub(crate) fn continue_if(condition: bool) -> ControlFlow<()> {
    if condition { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
}

/// Extends every [`Reader`] with the common forms of a scan.
pub(crate) trait Scan: Reader {
    /// Like [`Reader::scan`], and stops at the first error of `visit`.
    fn try_scan<E: From<MetadataError>>(
        &self,
        start: &[u8],
        end: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, E>,
    ) -> Result<(), E> {
        let mut outcome = Ok(());
        self.scan(start, end, &mut |key, value| {
            visit(key, value).unwrap_or_else(|error| {
                outcome = Err(error);
                ControlFlow::Break(())
            })
        })?;
        outcome
    }

    /// Visits the rows whose keys start with `prefix`, until `visit` fails.
    fn try_each<E: From<MetadataError>>(
        &self,
        prefix: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        self.try_scan(prefix, &end_of(prefix), |key, value| {
            visit(key, value).map(ControlFlow::Continue)
        })
    }

    /// Visits the rows whose keys start with `prefix`.
    fn each(&self, prefix: &[u8], mut visit: impl FnMut(&[u8], &[u8])) -> Result<()> {
        self.scan(prefix, &end_of(prefix), &mut |key, value| {
            visit(key, value);
            ControlFlow::Continue(())
        })
    }

    /// Returns the first `limit` rows in `start..end`.
    fn page(&self, start: &[u8], end: &[u8], limit: usize) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        self.scan(start, end, &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            continue_if(rows.len() < limit)
        })?;
        rows.truncate(limit);
        Ok(rows)
    }

    /// Returns the first `limit` keys in `start..end`.
    fn key_page(&self, start: &[u8], end: &[u8], limit: usize) -> Result<Vec<Vec<u8>>> {
        let mut keys = Vec::new();
        self.scan(start, end, &mut |key, _| {
            keys.push(key.to_vec());
            continue_if(keys.len() < limit)
        })?;
        keys.truncate(limit);
        Ok(keys)
    }

    /// Returns the first row in `start..end`.
    fn first(&self, start: &[u8], end: &[u8]) -> Result<Option<Row>> {
        Ok(self.page(start, end, 1)?.pop())
    }

    /// Returns all rows whose keys start with `prefix`.
    fn below(&self, prefix: &[u8]) -> Result<Vec<Row>> {
        self.page(prefix, &end_of(prefix), usize::MAX)
    }
}

impl<R: Reader + ?Sized> Scan for R {}
