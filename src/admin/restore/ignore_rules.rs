//! Gives restored folders their ignore rules back, and finds the restored files that are ignored.
//!
//! A rule belongs to an inode, and a restored folder is a new one.

use cairnfs_archive::copy::directory::unprotected_note;
use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{Ino, Name};
use cairnfs_metadata::IgnoreRule;
use cairnfs_volume::Volume;

use super::earlier::Earlier;
use super::plan::each_below;
use crate::policy::ignore::MAX_RULES;

/// What a volume was like before a restore.
pub(super) struct BeforeRestore {
    first_new_inode: Ino,
    ignored_files: u64,
}

impl BeforeRestore {
    pub fn of(volume: &Volume) -> Self {
        let namespace = &volume.namespace;
        Self {
            first_new_inode: namespace.db.numbers_from(),
            ignored_files: namespace.stats().ignored_files,
        }
    }

    /// Completes the restore of `earlier` to `destination`. Returns a note if it has created ignored
    /// files.
    pub fn conclude(
        &self,
        volume: &Volume,
        earlier: &Earlier<'_>,
        destination: &[Name],
    ) -> Result<Option<String>> {
        if !volume.namespace.ignored.is_in_use() {
            return Ok(None);
        }
        self.copy_rules(volume, earlier, destination)?;
        volume.vfs.settle_ignored()?;
        if volume.namespace.stats().ignored_files <= self.ignored_files {
            return Ok(None);
        }

        let now = volume.namespace.views.now()?;
        let mut count = 0;
        each_below(earlier.subtree().tree, &earlier.node, &mut |below, node| {
            let ino = now.resolve(Ino::ROOT, &[destination, below].concat())?;
            if let Some(ino) =
                ino.filter(|ino| *ino >= self.first_new_inode && !node.is_directory())
            {
                count += u64::from(now.inode(ino)?.is_ignored);
            }
            Ok(())
        })?;
        Ok(unprotected_note(count))
    }

    /// Copies the rules of each folder in `earlier` to the folder that the restore has made of it.
    fn copy_rules(
        &self,
        volume: &Volume,
        earlier: &Earlier<'_>,
        destination: &[Name],
    ) -> Result<()> {
        // A backup does not know the inodes of its folders.
        let Some(view) = earlier.open.view() else { return Ok(()) };
        let Some(top) = earlier.node.inode else { return Ok(()) };

        let _exclusive = volume.vfs.lock_ignore_rules();
        let now = volume.namespace.views.now()?;
        let mut rules = volume.namespace.ignored.rules()?;
        let former_rules = volume.namespace.ignored.former_rules()?;

        let mut copies = Vec::new();
        let of_folders = former_rules.iter().chain(&rules).filter(|rule| rule.folder != Ino::ROOT);
        for rule in of_folders {
            let saved = rule.folder.in_tree_of(top);
            if view.find_inode(saved)?.is_none_or(|inode| inode.nlink == 0) {
                continue;
            }
            let Some(below) = view.path_below(top, saved)? else { continue };
            let copy = now.resolve(Ino::ROOT, &[destination, &below].concat())?;
            let copy = copy.filter(|copy| *copy >= self.first_new_inode);
            copies.extend(copy.map(|folder| IgnoreRule { folder, ..rule.clone() }));
        }
        // A new folder may have got its exemptions back already.
        rules.retain(|rule| !copies.contains(rule));
        if copies.is_empty() {
            return Ok(());
        }

        rules.extend(copies);
        if rules.len() > MAX_RULES {
            return Err(failed(
                "the volume has too many ignore rules to restore those of a folder",
            ));
        }
        volume.vfs.set_ignore_rules(rules, Ino::ROOT).map_err(failed)
    }
}
