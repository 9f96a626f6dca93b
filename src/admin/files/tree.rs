//! Visits the files of a tree by reading the metadata directly.
//!
//! The visitor receives each file's inode and the root CID of its data. It can end the walk early
//! with [`ControlFlow::Break`] or an error. The walk fails with `Busy` if the volume shuts down.

use std::ops::ControlFlow;

use cairnfs_base::types::error::{Result, busy};
use cairnfs_base::types::{Cid, Ino};
use cairnfs_volume::Volume;

/// Visits the non-empty files at or below `top`.
pub(crate) fn each_file(
    volume: &Volume,
    top: Ino,
    visit: &mut dyn FnMut(Ino, Cid) -> Result<ControlFlow<()>>,
) -> Result<()> {
    walk_files(volume, top, visit).map(drop)
}

/// Visits all non-empty files: first the live tree, then the snapshots.
pub(crate) fn each_file_of_all(
    volume: &Volume,
    visit: &mut dyn FnMut(Ino, Cid) -> Result<ControlFlow<()>>,
) -> Result<()> {
    let is_complete = walk_files(volume, Ino::ROOT, visit)?;
    if is_complete {
        walk_files(volume, Ino::SNAPSHOTS, visit)?;
    }
    Ok(())
}

/// Like `each_file`, but returns `false` if `visit` stopped the walk.
fn walk_files(
    volume: &Volume,
    top: Ino,
    visit: &mut dyn FnMut(Ino, Cid) -> Result<ControlFlow<()>>,
) -> Result<bool> {
    // The namespace's walk cannot return the visitor's error, so the error is kept here.
    let mut outcome = Ok(());
    let walk_result = volume.namespace.each_file(top, &mut |ino, root| {
        if volume.shutdown.is_triggered() {
            outcome = Err(busy("the volume is being unmounted"));
            return ControlFlow::Break(());
        }
        visit(ino, *root).unwrap_or_else(|error| {
            outcome = Err(error);
            ControlFlow::Break(())
        })
    });
    let is_complete = walk_result?;
    outcome.map(|()| is_complete)
}
