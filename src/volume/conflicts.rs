//! Finds a recorded conflict and copies its checkpoint.
//!
//! The metadata of a conflict's other side is kept as a checkpoint until the user chooses a side.

use std::fs;
use std::path::Path;

use cairnfs_base::types::error::{Result, damaged, not_found, usage};
use cairnfs_metadata::checkpoint::Manifest;
use cairnfs_replication::{Conflict, PATCH_FILE};

/// Returns the conflict with this `id`. Without an id, returns the only conflict. Leftovers of a
/// former leader count only if there is nothing else.
pub fn find(conflicts: &[Conflict], id: Option<&String>) -> Result<Conflict> {
    let ids =
        || conflicts.iter().map(|conflict| conflict.id.as_str()).collect::<Vec<_>>().join(", ");
    let real: Vec<&Conflict> = conflicts.iter().filter(|conflict| !conflict.is_leftover).collect();
    if id.is_none()
        && let [only] = real[..]
    {
        return Ok(only.clone());
    }

    match (conflicts, id) {
        ([], _) => Err(not_found("the volume has no conflict")),
        ([only], None) => Ok(only.clone()),
        (_, None) => Err(usage(format!("there are several conflicts; name one: {}", ids()))),
        (_, Some(id)) => match conflicts.iter().find(|conflict| conflict.id == *id) {
            Some(conflict) => Ok(conflict.clone()),
            None => Err(not_found(format!("unknown conflict `{id}`; the volume has: {}", ids()))),
        },
    }
}

/// Copies the other side's checkpoint files into a checkpoint folder.
pub fn copy_checkpoint(conflict: &Conflict, destination: &Path) -> Result<()> {
    if !conflict.is_complete() {
        return Err(damaged(format!(
            "the checkpoint of conflict {} is damaged on the backends, so it can only be discarded \
             with `--keep mine`",
            conflict.id
        )));
    }

    // The patch file, if there is one, holds changes to files that are not in blocks yet.
    let patches = conflict.dir.join(PATCH_FILE).exists().then(|| PATCH_FILE.to_owned());
    for name in conflict.head.manifest.files().map(Manifest::local_name).chain(patches) {
        let path = destination.join(&name);
        fs::create_dir_all(path.parent().unwrap_or(destination))?;
        fs::copy(conflict.dir.join(&name), &path)?;
    }
    Ok(())
}
