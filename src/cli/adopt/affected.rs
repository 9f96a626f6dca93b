//! Names the programs and mounts that a move into or out of a volume affects.
//!
//! `cairn adopt` and `cairn leave` print a plan before they move a folder's files. The functions
//! here contribute its warnings.

use std::path::Path;

use cairnfs_admin::adopt::report::Findings;
use cairnfs_base::runtime::{Mount, other_mount_tables, uses_below, watchers_of};
use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::printable;

/// Returns the line of a plan about the programs that use the folder, if there are any.
pub(super) fn describe_users(folder: &Path) -> Result<Option<String>> {
    let mut users = Findings::default();
    let watchers = watchers_of(folder)?;
    for user in watchers.into_iter().chain(uses_below(folder)) {
        users.add(user);
    }

    if users.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!(
        "These programs will see the files disappear. Stop any that syncs the folder:{users}"
    )))
}

/// Returns the line of a plan about the bind mounts that will not show the new mount.
pub(super) fn describe_bind_mounts(folder: &Path) -> Result<Option<String>> {
    let own_mounts = Mount::all()?;
    let Some(folder_mount) = Mount::containing(folder, &own_mounts) else { return Ok(None) };
    let path_in_filesystem =
        folder_mount.root.join(folder.strip_prefix(&folder_mount.point).map_err(failed)?);
    // A bind mount of the folder, or of something in it, keeps showing the underlying filesystem.
    // So does a private bind mount of an ancestor, because new mounts do not propagate to it.
    let misses_new_mount = |mount: &&Mount| {
        let binds_ancestor = path_in_filesystem.starts_with(&mount.root) && mount.is_private;
        mount.device == folder_mount.device
            && (mount.root.starts_with(&path_in_filesystem) || binds_ancestor)
    };

    let mut binds = Findings::default();
    for mount in own_mounts.iter().filter(misses_new_mount) {
        if mount != folder_mount {
            binds.add(printable(&mount.point.to_string_lossy()));
        }
    }
    for (process, mounts) in other_mount_tables() {
        for mount in mounts.iter().filter(misses_new_mount) {
            binds.add(printable(&format!("{}, for {process}", mount.point.display())));
        }
    }

    if binds.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!(
        "These bind mounts and containers will not see the files. Restart them afterwards, or \
         bind the folder's parent with rslave:{binds}"
    )))
}
