//! Keeps this disk's ignored files when its tree is replaced by that of another machine, which never
//! had their data.

use cairnfs_base::types::Ino;
use cairnfs_metadata::{IgnoredTop, MetadataError, Namespace, Restoration};

type Result<T> = std::result::Result<T, MetadataError>;

/// Copies the ignored entries of `old` into `new`, wherever their directory still exists and their
/// name is free. Those that the new tree's rules do not match will be protected.
pub(super) fn carry_over(old: &Namespace, new: &Namespace) -> Result<()> {
    if !old.ignored.is_in_use() {
        return Ok(());
    }
    // The other machine may have branched off before the first rule.
    let rules = if new.ignored.is_in_use() { new.ignored.rules()? } else { old.ignored.rules()? };
    new.ignored.set_rules(rules, Ino::ROOT)?;

    let view = old.views.now()?;
    let mut restoration = Restoration { copies_ignored: true, ..Restoration::default() };
    old.ignored.each_top(&mut |IgnoredTop { parent, name, ino }| {
        let Some(directory) = new.tree.linked_inode(parent)? else { return Ok(()) };
        // The directory keeps its modification time.
        let time = directory.mtime;
        let mut silent = |_: &_| Ok(());
        match new.snapshots.copy_from(
            &view,
            ino,
            parent,
            &name,
            &mut restoration,
            time,
            &mut silent,
        ) {
            Ok(_) | Err(MetadataError::Exists) => Ok(()),
            Err(error) => Err(error),
        }
    })
}

/// Counts the ignored files of `old` that `new` lacks, or of which it lacks the last writes.
pub(super) fn count_dropped(old: &Namespace, new: &Namespace) -> Result<u64> {
    let named_files = |namespace: &Namespace| -> Result<u64> {
        let mut files = namespace.stats().ignored_files;
        for ino in namespace.orphans()? {
            files = files.saturating_sub(namespace.inode(ino)?.is_ignored.into());
        }
        Ok(files)
    };

    let mut dropped = named_files(old)?.saturating_sub(named_files(new)?);
    for (ino, _) in old.staged()? {
        dropped += u64::from(old.tree.linked_inode(ino)?.is_some_and(|inode| inode.is_ignored));
    }
    Ok(dropped)
}
