//! Names the programs and mounts that a move into or out of a volume affects.

use std::path::Path;

use crate::admin::adopt::report::Findings;
use crate::runtime::{Mount, other_mount_tables, uses_below, watchers_of};
use crate::types::error::{Result, failed};
use crate::types::printable;

/// Returns the line of a plan about the programs that use the folder, if there are any.
pub(super) fn describe_users(folder: &Path) -> Result<Option<String>> {
    let mut users = Findings::default();
    let watchers = watchers_of(folder).map_err(failed)?;
    for user in watchers.into_iter().chain(uses_below(folder)) {
        users.add(user);
    }

    Ok((!users.is_empty()).then(|| {
        format!(
            "These programs will see the files disappear. Stop any that syncs the folder:{users}"
        )
    }))
}

/// Returns the line of a plan about the bind mounts that will not show the new mount.
pub(super) fn describe_bind_mounts(folder: &Path) -> Result<Option<String>> {
    let own_mounts = Mount::all().map_err(failed)?;
    let Some(holder) = Mount::containing(folder, &own_mounts) else { return Ok(None) };
    let in_filesystem = holder.root.join(folder.strip_prefix(&holder.point).map_err(failed)?);
    let is_left_behind = |mount: &&Mount| {
        let binds_ancestor = in_filesystem.starts_with(&mount.root) && mount.is_private;
        mount.device == holder.device && (mount.root.starts_with(&in_filesystem) || binds_ancestor)
    };

    let mut binds = Findings::default();
    for mount in own_mounts.iter().filter(is_left_behind).filter(|mount| *mount != holder) {
        binds.add(printable(&mount.point.to_string_lossy()));
    }
    for (process, mounts) in other_mount_tables() {
        for mount in mounts.iter().filter(is_left_behind) {
            binds.add(printable(&format!("{}, for {process}", mount.point.display())));
        }
    }

    Ok((!binds.is_empty()).then(|| {
        format!(
            "These bind mounts and containers will not see the files. Restart them afterwards, or \
             bind the folder's parent with rslave:{binds}"
        )
    }))
}
