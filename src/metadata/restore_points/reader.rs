//! Reads the rows of the tree as they were at a restore point.
//!
//! A point *sees* a row's first version whose number is at least its own. If there is none, the row
//! has not changed since, and the point sees its current value.

use std::ops::{ControlFlow, Deref};

use super::records::{VERSIONS, Version, VersionKey, versioned_ino};
use crate::engine::scan::{Scan, continue_if};
use crate::engine::traits::Reader;
use crate::error::{MetadataError, Result};
use crate::keys;

/// Maximum number of changed rows that a scan holds in memory.
const PAGE: usize = 512;

/// A row's key with its earlier value, or `None` if it did not exist.
type EarlierRow = (Vec<u8>, Option<Vec<u8>>);

/// Overlays an engine snapshot with the versions that a point sees.
///
/// Only inodes, entries and extended attributes that are reachable from the root are meaningful.
/// Derived rows, such as the order of a directory, and content records are the current ones.
pub(crate) struct PointReader<R> {
    pub rows: R,
    /// The number of the restore point.
    pub number: u64,
}

impl<'n, R: Deref<Target = dyn Reader + 'n>> PointReader<R> {
    /// Returns up to [`PAGE`] of the rows in `start..end` that have changed since the point.
    fn earlier_rows(&self, start: &[u8], end: &[u8]) -> Result<Vec<EarlierRow>> {
        let mut page = Vec::<EarlierRow>::new();
        let versions_start = [VERSIONS, start].concat();
        let versions_end = [VERSIONS, end].concat();
        self.rows.try_scan::<MetadataError>(&versions_start, &versions_end, |encoded, value| {
            let key = VersionKey::decode(encoded)?;
            let is_in_page = page.last().is_some_and(|(row, _)| row == key.row);
            // Versions sort by number, so the first match for a row is the one that the point sees.
            if key.number >= self.number && key.row >= start && !is_in_page {
                let row = Version::decode(encoded, value)?.row;
                page.push((key.row.to_vec(), row.map(<[u8]>::to_vec)));
            }
            Ok(continue_if(page.len() < PAGE))
        })?;
        Ok(page)
    }

    /// Visits the current rows in `start..end`, merged in key order with `page`, which has the
    /// earlier values of the changed rows in that range. An earlier value replaces the current one.
    /// Returns `Break` if `visit` has stopped the scan.
    fn visit_merged(
        &self,
        page: &[EarlierRow],
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>> {
        let mut earlier = page.iter().peekable();
        let mut emit = |key: &[u8], value: Option<&[u8]>| match value {
            Some(value) => visit(key, value),
            None => ControlFlow::Continue(()),
        };

        // The engine does not report why a scan has ended, so the flag stays set if `visit` breaks.
        let mut is_stopped = false;
        self.rows.scan(start, end, &mut |key, current| {
            is_stopped = true;
            while let Some((row, value)) = earlier.next_if(|(row, _)| row.as_slice() < key) {
                emit(row, value.as_deref())?;
            }
            let value_at_point = match earlier.next_if(|(row, _)| row == key) {
                Some((_, earlier_value)) => earlier_value.as_deref(),
                None => Some(current),
            };
            emit(key, value_at_point)?;
            is_stopped = false;
            ControlFlow::Continue(())
        })?;
        if is_stopped {
            return Ok(ControlFlow::Break(()));
        }

        // The remaining rows sort after every current one, so they have been deleted since the
        // point.
        Ok(earlier.try_for_each(|(row, value)| emit(row, value.as_deref())))
    }
}

impl<'n, R: Deref<Target = dyn Reader + 'n>> Reader for PointReader<R> {
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>> {
        let start = VersionKey { row, number: self.number };
        let end = VersionKey { row, number: u64::MAX };
        if versioned_ino(row).is_some()
            && let Some((_, value)) = self.rows.first(&start.encode(), &end.encode())?
        {
            return Ok(Version::decode(row, &value)?.row.map(<[u8]>::to_vec));
        }
        self.rows.get(row)
    }

    /// The range must lie within the entries or the attributes of one inode.
    fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<()> {
        if !matches!(start.first(), Some(&(keys::DENTRY | keys::XATTR))) {
            return Err(MetadataError::Invalid("this table has no earlier versions"));
        }

        let mut start = start.to_vec();
        loop {
            let page = self.earlier_rows(&start, end)?;
            // A full page covers the range only up to its last row.
            let is_full = page.len() == PAGE;
            let page_end = match page.last() {
                Some((row, _)) if is_full => [row, &[0][..]].concat(),
                _ => end.to_vec(),
            };

            let flow = self.visit_merged(&page, &start, &page_end, visit)?;
            if flow.is_break() || !is_full {
                return Ok(());
            }
            start = page_end;
        }
    }
}
