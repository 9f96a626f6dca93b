//! Checks a directory listing that runs concurrently with changes.

use std::collections::{BTreeMap, BTreeSet};

use cairnfs_base::types::{Ino, Name};

use super::model::Model;
use crate::DirEntry;

pub struct Walk {
    pub directory: Ino,
    pub cookie: u64,
    /// Entries that have existed unchanged since the listing began.
    unchanged: BTreeMap<Name, Ino>,
    /// Names that were added, removed or replaced during the listing.
    touched: BTreeSet<Name>,
    listed: Vec<(Name, Ino)>,
}

impl Walk {
    pub fn begin(directory: Ino, model: &Model) -> Self {
        let unchanged = model.node(directory).entries.clone();
        Self { directory, cookie: 0, unchanged, touched: BTreeSet::new(), listed: Vec::new() }
    }

    /// Records changes to the directory. It is called after each operation, so a name cannot be
    /// replaced and restored unnoticed.
    pub fn observe(&mut self, model: &Model) {
        let Some(node) = model.nodes.get(&self.directory) else { return };
        let removed: Vec<Name> = self
            .unchanged
            .iter()
            .filter(|(name, ino)| node.entries.get(*name) != Some(ino))
            .map(|(name, _)| name.clone())
            .collect();
        for name in removed {
            self.unchanged.remove(&name);
            self.touched.insert(name);
        }

        let new = node.entries.keys().filter(|name| !self.unchanged.contains_key(*name));
        self.touched.extend(new.cloned());
    }

    pub fn record_page(&mut self, page: Vec<DirEntry>) {
        for entry in page {
            assert!(entry.cookie > self.cookie, "cookies must increase");
            self.cookie = entry.cookie;
            match entry.name.as_slice() {
                b"." => assert_eq!(entry.ino, self.directory),
                b".." => {}
                name => self.listed.push((Name::new(name).unwrap(), entry.ino)),
            }
        }
    }

    pub fn assert_complete(self) {
        for (name, ino) in &self.unchanged {
            let times = self.listed.iter().filter(|(listed, _)| listed == name).count();
            assert_eq!(times, 1, "{name:?} ({ino}) in {}", self.directory);
        }
        for (name, ino) in &self.listed {
            let known = self.unchanged.get(name) == Some(ino) || self.touched.contains(name);
            assert!(known, "{name:?} ({ino}) was never in {}", self.directory);
        }
    }
}
