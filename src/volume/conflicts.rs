//! Finds a recorded conflict and copies its checkpoint.

use std::fs;
use std::path::Path;

use crate::metadata::checkpoint::Manifest;
use crate::replication::{Conflict, PATCH_FILE};
use crate::types::error::{Result, damaged, failed, not_found, usage};

pub(crate) fn find(all: &[Conflict], id: Option<&String>) -> Result<Conflict> {
    let ids = || all.iter().map(|one| one.id.as_str()).collect::<Vec<_>>().join(", ");
    let mut real = all.iter().filter(|one| !one.is_leftover);
    if let (None, Some(only), None) = (id, real.next(), real.next()) {
        return Ok(only.clone());
    }

    match (all, id) {
        ([], _) => Err(not_found("the volume has no conflict")),
        ([only], None) => Ok(only.clone()),
        (_, None) => Err(usage(format!("there are several conflicts; name one: {}", ids()))),
        (_, Some(id)) => all.iter().find(|one| one.id == *id).cloned().ok_or_else(|| {
            not_found(format!("unknown conflict `{id}`; the volume has: {}", ids()))
        }),
    }
}

/// Copies the other side's checkpoint files into a checkpoint folder.
pub(crate) fn copy_checkpoint(conflict: &Conflict, to: &Path) -> Result<()> {
    if !conflict.is_complete() {
        return Err(damaged(format!(
            "the checkpoint of conflict {} is damaged on the backends, so it can only be discarded \
             with `--keep mine`",
            conflict.id
        )));
    }

    let patches = conflict.dir.join(PATCH_FILE).exists().then(|| PATCH_FILE.to_owned());
    for name in conflict.head.manifest.files().map(Manifest::local_name).chain(patches) {
        let path = to.join(&name);
        fs::create_dir_all(path.parent().unwrap_or(to)).map_err(failed)?;
        fs::copy(conflict.dir.join(&name), &path).map_err(failed)?;
    }
    Ok(())
}
