//! Stores the previous value of each row that a transaction is the first to change since the newest
//! restore point.

use super::records::{Points, RestorePoint, Version, VersionKey, versioned_ino};
use crate::metadata::database::Tx;
use crate::metadata::engine::scan::Scan;
use crate::metadata::error::MetadataError;
use crate::metadata::keys;

impl Tx<'_> {
    /// Adds the versions for the rows that this transaction has changed.
    ///
    /// Previous values are read outside the transaction. They are still exact: a concurrent commit
    /// that changes such a row also writes its version, whose key this transaction has read.
    pub(in crate::metadata) fn capture_versions(
        &mut self,
        points: &Points,
    ) -> Result<(), MetadataError> {
        let Some(newest) = points.newest() else { return Ok(()) };
        let is_old =
            |key: &&Vec<u8>| versioned_ino(key).is_some_and(|ino| ino < newest.first_new_ino);
        let mut rows: Vec<Vec<u8>> = self.marked.iter().filter(is_old).cloned().collect();
        rows.sort_unstable();
        rows.dedup();
        for row in &rows {
            let key = VersionKey { row, number: points.last_number };
            let encoded = key.encode();
            if self.inner.get(&encoded)?.is_some() {
                continue;
            }
            let before = self.db.engine.get(row)?;
            if before == self.inner.get(row)? {
                continue;
            }
            let mut version = Version { row: before.as_deref(), has_reference: false };
            if let Some(root) = version.content(row)
                && self.is_pinned(points, key)?
            {
                version.has_reference = self.retain_content(&root, None)?;
            }
            self.inner.put(&encoded, &version.encode());
            self.marked.push(encoded);
            self.inner.delete(keys::UNCHANGED_SINCE);
        }
        Ok(())
    }

    /// Returns whether a pinned point will see the new version `key`.
    pub(super) fn is_pinned(
        &self,
        points: &Points,
        key: VersionKey<'_>,
    ) -> Result<bool, MetadataError> {
        let Some(pinned) = points.seeing(key, 0).filter(|point| point.is_pinned()).last() else {
            return Ok(false);
        };
        let RestorePoint { number, .. } = *pinned;
        Ok(self.inner.first(&VersionKey { number, ..key }.encode(), &key.encode())?.is_none())
    }
}
