//! Adds the uncommitted data of open files to a view of the tree.
//!
//! Files that had uncommitted writes at the moment of a cut are hashed afterwards, and their new
//! contents are laid over the view without being committed to the live tree.

use std::collections::HashMap;
use std::ops::ControlFlow;

use super::view::TreeView;
use crate::catalog::references::ContentCommit;
use crate::engine::traits::Reader;
use crate::error::Result;
use crate::keys;
use crate::records::encode;

/// An engine snapshot in which single rows are replaced. Only lookups see the replacements, and
/// scans return the original rows.
struct Overlay<'n> {
    rows: Box<dyn Reader + 'n>,
    replaced: HashMap<Vec<u8>, Vec<u8>>,
}

impl Reader for Overlay<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        match self.replaced.get(key) {
            Some(row) => Ok(Some(row.clone())),
            None => self.rows.get(key),
        }
    }

    fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<()> {
        self.rows.scan(start, end, visit)
    }
}

impl TreeView<'_> {
    /// Returns this view as it would be after `commits`.
    pub fn with_contents(self, commits: &[ContentCommit]) -> Result<Self> {
        let mut replaced = HashMap::new();
        for commit in commits {
            let inode = commit.applied_to(&self.inode(commit.ino)?);
            replaced.insert(keys::inode(commit.ino), encode(&inode));
            if let Some(root) = &commit.root {
                let key = keys::of_cid(keys::CONTENT, root);
                if self.rows.get(&key)?.is_none() {
                    replaced.insert(key, encode(&commit.record));
                }
            }
        }

        Ok(Self { rows: Box::new(Overlay { rows: self.rows, replaced }) })
    }
}
