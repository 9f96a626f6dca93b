//! Finds the directory entries that were removed or replaced after a restore point. It reads only
//! their versions, so the cost follows the changes and not the size of the tree.

use std::ops::ControlFlow;

use super::records::{RestorePoint, VERSIONS, Version, VersionKey};
use crate::metadata::database::Namespace;
use crate::metadata::error::MetadataError;
use crate::metadata::keys;
use crate::metadata::records::damaged;
use crate::types::{Ino, Name};

/// Number of versions that are held in memory.
const PAGE: usize = 1024;

impl Namespace {
    /// Visits the former entries of one directory or of all, grouped by directory, each with the
    /// last point before its change. That point may be older than the entry.
    pub(crate) fn each_former_entry(
        &self,
        directory: Option<Ino>,
        visit: &mut dyn FnMut(&RestorePoint, Ino, Name) -> Result<(), MetadataError>,
    ) -> Result<(), MetadataError> {
        let rows = self.engine.snapshot()?;
        let points = self.restore_points();
        let table = directory.map_or(vec![keys::DENTRY], |ino| keys::under(keys::DENTRY, ino, b""));
        let mut start = [VERSIONS, table.as_slice()].concat();
        let end = keys::end_of(&start);
        loop {
            let mut page = Vec::new();
            rows.scan(&start, &end, &mut |key, value| {
                page.push((key.to_vec(), value.to_vec()));
                if page.len() < PAGE { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            for (key, value) in &page {
                let VersionKey { row, number } = VersionKey::decode(key)?;
                let earlier = points.all.partition_point(|point| point.number <= number);
                if let Some(point) = points.all[..earlier].last()
                    && Version::decode(key, value)?.row.is_some()
                {
                    let name = keys::rest_of(row).and_then(|name| Name::new(name).ok());
                    let entry = keys::number_in(row).zip(name);
                    let (parent, name) = entry.ok_or_else(|| damaged(key, "it names no entry"))?;
                    visit(point, Ino(parent), name)?;
                }
            }
            let Some((last, _)) = page.pop() else { return Ok(()) };
            start = last;
            start.push(0);
        }
    }
}
