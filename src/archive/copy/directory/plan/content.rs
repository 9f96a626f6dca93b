//! Plans how the content of a file gets into the destination.
//!
//! For a source with parts, the byte ranges that must be written become rows of `wants`. A
//! *leftover* is the temporary file of an interrupted restore, whose correct ranges need not be
//! written again.

use std::fs::File;

use cairnfs_base::types::cid;
use rusqlite::{Connection, params};

use crate::backup::Progress;
use crate::backup::error::Result;
use crate::copy::directory::compare::{has_leaf, has_only_zeros};
use crate::copy::directory::destination::{Destination, is_own_file, open_for_reading};
use crate::copy::directory::graft::keeps_its_cid;
use crate::copy::directory::job::{Job, Restored, Step, StepKind, temporary_path};
use crate::copy::node::{Content, Node};
use crate::copy::source::{Parts, Piece};

/// Chooses a graft if a file would get another CID in the mount, and the volume can prevent that.
pub(super) fn kind_of_step(
    job: Job<'_>,
    path: &[u8],
    content: &Content,
    report: &mut Restored,
) -> Result<StepKind> {
    let data = job.source.data();
    data.check(content)?;

    let Some(grafter) = job.grafter else { return Ok(StepKind::File) };
    if keeps_its_cid(data, content, &grafter.profile())? {
        return Ok(StepKind::File);
    }
    let Some(obstacle) = grafter.obstacle() else { return Ok(StepKind::Graft) };
    report.warnings.add(path, format_args!("it may get a new CID: {obstacle}"));
    Ok(StepKind::File)
}

/// Opens the leftover of a node. Only a file of this user is continued, because another user could
/// still have theirs open.
fn open_leftover(destination: &Destination, path: &[u8], node: &Node) -> Option<File> {
    let final_path = destination.resolve(path).ok()?;
    let leftover = temporary_path(&final_path, node);
    if !is_own_file(&leftover.symlink_metadata().ok()?) {
        return None;
    }
    open_for_reading(&leftover).ok()
}

/// Records the ranges that `step` has to write, if the source has parts.
pub(super) fn plan_ranges(
    job: Job<'_>,
    destination: &Destination,
    step: i64,
    path: &[u8],
    node: &Node,
    progress: Progress<'_>,
) -> Result<()> {
    let Some((parts, content)) = job.source.data().parts().zip(node.data()) else { return Ok(()) };
    let leftover = open_leftover(destination, path, node);
    let outcome = match add_ranges(job.db, parts, step, content, leftover.as_ref(), progress) {
        // The leftover turned out to be unusable, so the ranges that it had are needed too.
        Ok(false) if leftover.is_some() => add_ranges(job.db, parts, step, content, None, progress),
        outcome => outcome,
    };

    match outcome {
        Ok(true) => drop(job.db.execute("UPDATE steps SET resumed = 1 WHERE id = ?", [step])?),
        Ok(false) => {}
        // The restore may go on without this file.
        Err(error) => return Step::cancel(job.db, step).and(Err(error)),
    }
    Ok(())
}

/// Records the ranges of a file that `leftover` lacks, or all of them without one. Returns whether
/// the leftover can be continued. Holes are never written, so that requires it to have zeros
/// wherever the file has a hole.
fn add_ranges(
    db: &Connection,
    parts: &dyn Parts,
    step: i64,
    content: &Content,
    mut leftover: Option<&File>,
    progress: Progress<'_>,
) -> Result<bool> {
    let mut previous_end = 0;
    parts.pieces(content, &mut |piece| {
        let range = piece.range();
        let (Piece::Loaded { cid, .. } | Piece::Leaf { cid, .. }) = piece;
        if let Some(file) = leftover
            && !has_only_zeros(file, previous_end..range.start, progress)?
        {
            leftover = None;
        }
        previous_end = range.end;

        // The writer completes a file when it writes its last pending range. The first range is
        // therefore always recorded, even if the leftover has it.
        let len = range.end - range.start;
        let is_written =
            range.start > 0 && leftover.is_some_and(|file| has_leaf(file, range.start, len, &cid));
        if len > 0 && !is_written {
            let row = params![cid::bytes(&cid), step, range.start.cast_signed(), len.cast_signed()];
            db.prepare_cached("INSERT OR IGNORE INTO wants VALUES (?, ?, ?, ?)")?.execute(row)?;
        }
        Ok(())
    })?;

    let Some(file) = leftover else { return Ok(false) };
    has_only_zeros(file, previous_end..content.size, progress)
}
