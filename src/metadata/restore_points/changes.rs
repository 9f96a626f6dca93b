//! Finds the paths that may have changed since a restore point, without walking the tree.
//!
//! A row that has changed since a point has a version with that point's number or a higher one. So
//! a path whose entries and inode have no such version is the same in every state since the point,
//! and a comparison of two such states can skip it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;

use cairnfs_base::types::{FileKind, Ino, Name};

use super::records::{RestorePoint, VERSIONS, VersionKey};
use crate::engine::scan::{Scan, continue_if};
use crate::engine::traits::Reader;
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::namespace::view::TreeView;

/// With more changed rows than this, comparing the whole trees is about as fast.
const MAX_CHANGES: usize = 200_000;

/// The names that may have changed since a restore point, in each directory of that point.
#[derive(Default)]
pub struct Changes {
    /// A name maps to the inode of a subdirectory that has itself stayed in place, and so has only
    /// the changes that are listed for it. With `None`, anything at or below the name may differ.
    directories: HashMap<Ino, BTreeMap<Name, Option<Ino>>>,
}

impl Changes {
    /// Returns the names that may have changed in `directory`, in their order.
    pub fn names_in(&self, directory: Ino) -> Vec<Name> {
        self.directories.get(&directory).into_iter().flat_map(BTreeMap::keys).cloned().collect()
    }

    /// Like [`Self::subdirectory`], for a path from the root. For a path at and below which nothing
    /// has changed, it returns a number that has no names.
    pub fn directory_at(&self, names: &[Name]) -> Option<Ino> {
        const UNCHANGED: Ino = Ino(0);
        names.iter().try_fold(Ino::ROOT, |directory, name| {
            let listed = self.directories.get(&directory).and_then(|names| names.get(name));
            listed.copied().unwrap_or(Some(UNCHANGED))
        })
    }

    /// Returns the subdirectory `name` of `directory`, if only its listed names may have changed.
    pub fn subdirectory(&self, directory: Ino, name: &Name) -> Option<Ino> {
        *self.directories.get(&directory)?.get(name)?
    }

    /// Reads the changes since `point`, whose tree is `view`, from the present `rows`. The files in
    /// `uncommitted` count as changed too. Returns `None` if the changes cannot be listed.
    pub(super) fn since(
        point: &RestorePoint,
        view: &TreeView<'_>,
        rows: &dyn Reader,
        uncommitted: &[Ino],
    ) -> Result<Option<Self>> {
        let mut changes = Self::default();
        let mut inodes: BTreeSet<Ino> = uncommitted.iter().copied().collect();
        let mut changed_rows = 0;
        rows.try_scan::<MetadataError>(VERSIONS, &keys::end_of(VERSIONS), |key, _| {
            let VersionKey { row, number } = VersionKey::decode(key)?;
            if number >= point.number
                && let Some(ino) = keys::number_in(row).map(Ino)
            {
                changed_rows += 1;
                inodes.insert(ino);
                if row.first() == Some(&keys::DENTRY)
                    && let Some(Ok(name)) = keys::rest_of(row).map(Name::new)
                {
                    changes.directories.entry(ino).or_default().insert(name, None);
                }
            }
            Ok(continue_if(changed_rows <= MAX_CHANGES))
        })?;

        // A later inode can have versions too, which the point's view would take for its own.
        inodes.retain(|ino| ino.0 < point.first_new_ino);
        let is_complete = changed_rows <= MAX_CHANGES && changes.add_paths(view, inodes)?;
        Ok(is_complete.then_some(changes))
    }

    /// Lists the names of `inodes` and of the directories above them. Returns false if one has
    /// several names, of which its record leads to only one.
    fn add_paths(&mut self, view: &TreeView<'_>, inodes: BTreeSet<Ino>) -> Result<bool> {
        // For each child, whether only the names that are listed for it may have changed.
        let mut children: HashMap<Ino, HashMap<Ino, bool>> = HashMap::new();
        for mut ino in inodes {
            // An inode that the point lacks has a new name, whose entry is listed already.
            while ino != Ino::ROOT
                && let Some(inode) = view.find_inode(ino)?.filter(|inode| inode.nlink > 0)
            {
                if inode.kind != FileKind::Directory && inode.nlink > 1 {
                    return Ok(false);
                }
                // An ignored directory may have become protected as a whole.
                let is_listed = inode.kind == FileKind::Directory && !inode.is_ignored;
                if children.entry(inode.parent).or_default().insert(ino, is_listed).is_some() {
                    break;
                }
                ino = inode.parent;
            }
        }

        for (directory, mut wanted) in children {
            let names = self.directories.entry(directory).or_default();
            view.each_entry(directory, &mut |name, ino| {
                if let Some(is_listed) = wanted.remove(&ino) {
                    let subdirectory = is_listed.then_some(ino);
                    names.entry(name.clone()).or_insert(subdirectory);
                }
                if wanted.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            if !wanted.is_empty() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
