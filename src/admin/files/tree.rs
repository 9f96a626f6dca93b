//! Visits the files of a tree by reading the metadata directly.

use std::ops::ControlFlow;

use crate::types::error::{Result, busy, failed};
use crate::types::{Cid, Ino};
use crate::volume::Volume;

/// Visits the non-empty files at or below `top`.
pub(crate) fn each_file(
    volume: &Volume,
    top: Ino,
    visit: &mut dyn FnMut(Ino, Cid) -> Result<ControlFlow<()>>,
) -> Result<()> {
    each_file_until(volume, top, visit).map(drop)
}

/// Visits all non-empty files: first the live tree, then the snapshots.
pub(crate) fn each_file_of_all(
    volume: &Volume,
    visit: &mut dyn FnMut(Ino, Cid) -> Result<ControlFlow<()>>,
) -> Result<()> {
    if each_file_until(volume, Ino::ROOT, visit)? {
        each_file_until(volume, Ino::SNAPSHOTS, visit)?;
    }
    Ok(())
}

/// Like `each_file`, but returns `false` if `visit` stopped the walk.
fn each_file_until(
    volume: &Volume,
    top: Ino,
    visit: &mut dyn FnMut(Ino, Cid) -> Result<ControlFlow<()>>,
) -> Result<bool> {
    let mut outcome = Ok(());
    let walked = volume.namespace.each_file(top, &mut |ino, root| {
        if volume.shutdown.is_triggered() {
            outcome = Err(busy("the volume is being unmounted"));
            return ControlFlow::Break(());
        }
        visit(ino, *root).unwrap_or_else(|failure| {
            outcome = Err(failure);
            ControlFlow::Break(())
        })
    });
    let is_complete = walked.map_err(failed)?;
    outcome.map(|()| is_complete)
}
