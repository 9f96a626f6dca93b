//! Hides the ignored entries of a tree, for the readers that see only what is protected.

use std::ops::ControlFlow;

use cairnfs_base::types::Ino;

use crate::engine::scan::Scan;
use crate::engine::traits::Reader;
use crate::error::Result;
use crate::keys;
use crate::namespace::view::TreeView;
use crate::records::{DentryRecord, InodeRecord, decode};

/// The number of entries that a scan reads before it looks up their inodes.
const PAGE: usize = 512;

/// Returns whether `rows` has `ino` as an ignored inode.
pub(crate) fn is_ignored_in(rows: &dyn Reader, ino: Ino) -> Result<bool> {
    let key = keys::inode(ino);
    let inode = rows.get(&key)?.map(|value| decode::<InodeRecord>(&key, &value)).transpose()?;
    Ok(inode.is_some_and(|inode| inode.is_ignored))
}

/// Rows without the entries of ignored inodes. The inodes themselves stay, because a protected file
/// with several names may record an ignored directory as its parent.
pub(crate) struct WithoutIgnored<'n>(pub Box<dyn Reader + 'n>);

impl WithoutIgnored<'_> {
    fn is_hidden(&self, key: &[u8], value: &[u8]) -> Result<bool> {
        if key.first() != Some(&keys::DENTRY) {
            return Ok(false);
        }
        is_ignored_in(self.0.as_ref(), decode::<DentryRecord>(key, value)?.ino)
    }
}

impl Reader for WithoutIgnored<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        match self.0.get(key)? {
            Some(value) if self.is_hidden(key, &value)? => Ok(None),
            value => Ok(value),
        }
    }

    fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<()> {
        if start.first() != Some(&keys::DENTRY) {
            return self.0.scan(start, end, visit);
        }

        let mut start = start.to_vec();
        loop {
            let page = self.0.page(&start, end, PAGE)?;
            for (key, value) in &page {
                if !self.is_hidden(key, value)? && visit(key, value).is_break() {
                    return Ok(());
                }
            }
            match page.last() {
                Some((last, _)) if page.len() == PAGE => start = keys::successor(last),
                _ => return Ok(()),
            }
        }
    }
}

impl TreeView<'_> {
    pub(crate) fn without_ignored(self) -> Self {
        Self::new(WithoutIgnored(self.rows))
    }
}
