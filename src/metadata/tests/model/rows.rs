//! A copy of a tree's rows that is built from checkpoints alone.

use std::collections::BTreeMap;

use cairnfs_base::types::{Cid, Ino, Name};

use crate::{Change, ContentRecord, DentryRecord, InodeRecord, Namespace};

/// The rows that checkpoints record.
#[derive(Default, PartialEq, Debug)]
pub(super) struct Rows {
    inodes: BTreeMap<Ino, InodeRecord>,
    dentries: BTreeMap<(Ino, Name), DentryRecord>,
    xattrs: BTreeMap<(Ino, Vec<u8>), Vec<u8>>,
    contents: BTreeMap<Vec<u8>, ContentRecord>,
}

fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

impl Rows {
    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Inode(ino, row) => set(&mut self.inodes, ino, row),
            Change::Dentry(parent, name, row) => set(&mut self.dentries, (parent, name), row),
            Change::Xattr(ino, name, row) => set(&mut self.xattrs, (ino, name), row),
            Change::Content(root, row) => set(&mut self.contents, root.to_bytes(), row),
            Change::Event(..) => {}
        }
    }

    /// Applies a checkpoint of `tree`: a delta if `only_marked`, or else a base.
    pub fn take(&mut self, tree: &Namespace, only_marked: bool) {
        let mut visit = |change| {
            self.apply(change);
            Ok(())
        };
        let token = tree.snapshot_rows(only_marked, &mut visit).unwrap();
        tree.clear_marks(&token).unwrap();
    }

    pub fn changes(&self) -> Vec<Change> {
        let inodes = self.inodes.iter().map(|(ino, row)| Change::Inode(*ino, Some(row.clone())));
        let dentries = self
            .dentries
            .iter()
            .map(|((dir, name), row)| Change::Dentry(*dir, name.clone(), Some(*row)));
        let xattrs = self
            .xattrs
            .iter()
            .map(|((ino, name), value)| Change::Xattr(*ino, name.clone(), Some(value.clone())));
        let contents = self.contents.iter().map(|(root, row)| {
            Change::Content(Cid::try_from(root.as_slice()).unwrap(), Some(row.clone()))
        });

        inodes.chain(dentries).chain(xattrs).chain(contents).collect()
    }
}
