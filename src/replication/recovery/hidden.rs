//! Removes the imports and uploads that were in progress when another disk wrote a tree.
//!
//! Nobody was told that they had succeeded. They go before the tree is checked, so that their
//! missing data does not count as a loss.

use std::ops::ControlFlow;

use cairnfs_base::types::{FileKind, Ino, Name, Timestamp};
use cairnfs_metadata::{Checks, MetadataError, Namespace};

/// The number of directory entries that are read at a time.
const PAGE_ENTRIES: usize = 1024;

/// Removes every entry with a hidden name, and all below it. The tree must not be in use.
pub(crate) fn remove_hidden(namespace: &Namespace, now: Timestamp) -> Result<(), MetadataError> {
    let hidden_names = namespace.views.now()?.hidden_names()?;
    for (parent, name) in hidden_names {
        let top = match namespace.lookup(parent, &name) {
            // It was inside another hidden directory.
            Err(MetadataError::NotFound) => continue,
            top => top?,
        };
        if top.kind == FileKind::Directory {
            remove_all_below(namespace, top.ino, now)?;
        }
        remove_entry(namespace, parent, &name, top.kind, now)?;
    }
    Ok(())
}

fn remove_all_below(namespace: &Namespace, top: Ino, now: Timestamp) -> Result<(), MetadataError> {
    let mut directories = vec![top];
    namespace.each_name(top, &mut |_, _, entry| {
        directories.extend((entry.kind == FileKind::Directory).then_some(entry.ino));
        Ok(ControlFlow::Continue(()))
    })?;

    // Each directory is listed after its parent.
    for directory in directories.into_iter().rev() {
        loop {
            let page = namespace.read_directory(directory, 0, PAGE_ENTRIES)?;
            for (name, entry) in &page.entries {
                remove_entry(namespace, directory, name, entry.kind, now)?;
            }
            if page.last {
                break;
            }
        }
    }
    Ok(())
}

fn remove_entry(
    namespace: &Namespace,
    parent: Ino,
    name: &Name,
    kind: FileKind,
    now: Timestamp,
) -> Result<(), MetadataError> {
    let entries = namespace.entries.with_checks(Checks::IgnoreFlags);
    let removed = match kind {
        FileKind::Directory => entries.rmdir(parent, name, now)?,
        _ => entries.unlink(parent, name, now)?,
    };
    namespace.reap(removed.ino)
}
