//! The part of `cairn recover` that concerns the last whole state.
//!
//! The backends may lack the data of some recent changes, so the newest state can have gaps. The
//! functions here decide whether a recovery counts as a success, and tell the user how to return to
//! the last whole state.

use std::path::Path;

use cairnfs_base::types::error::{Result, damaged};
use cairnfs_base::types::input::time::{local_time, rfc3339_rounded_up};
use cairnfs_base::types::{Suggestion, counted};
use cairnfs_volume::recovery::Recovery;
use cairnfs_volume::recovery::totals::FileCount;
use cairnfs_volume::recovery::whole::{Wanted, WholeState, Wholeness, mixed_error};
use cairnfs_volume::startup::{Intent, StartOptions};
use cairnfs_volume::workers::restore_points::mass_change::HOLD_S;
use cairnfs_volume::{Volume, VolumeMode};
use serde::Serialize;

use crate::cli::output::Output;

/// The JSON form of a [`WholeState`].
#[derive(Serialize)]
pub(super) struct WholeReport<'r> {
    name: &'r str,
    time: String,
    files: u64,
    unreadable_files: u64,
}

impl<'r> WholeReport<'r> {
    pub fn of(state: &'r WholeState) -> Self {
        Self {
            name: &state.name,
            time: rfc3339_rounded_up(state.time),
            files: state.files,
            unreadable_files: state.unreadable_files,
        }
    }
}

pub(super) fn format_time(state: &WholeState) -> String {
    local_time(&rfc3339_rounded_up(state.time))
}

/// Counts the files of the volume in `dir`, after it has been returned to an earlier state.
///
/// `newest_state` names the restore point with the newest state, if that is to be kept for a week,
/// so that the user can still get the changes that have been undone.
pub(super) fn finish_restore(dir: &Path, newest_state: Option<&str>) -> Result<FileCount> {
    let volume = Volume::start(dir, &VolumeMode::default(), &StartOptions::new(Intent::Inspect))?;
    let points = volume.namespace.points.list();
    let point = points.all.iter().find(|point| Some(point.name().as_str()) == newest_state);
    let hold_result = point.map(|point| volume.namespace.points.keep(point.number, HOLD_S, None));
    let count = FileCount::of(&volume);

    // The volume is closed even if the hold has failed.
    volume.close()?;
    hold_result.transpose()?;
    count
}

/// Fails if the whole state that was recovered has `unreadable_files`.
pub(super) fn check_whole_state(recovery: &Recovery, unreadable_files: u64) -> Result<()> {
    if unreadable_files == 0 {
        return Ok(());
    }
    let files = counted(unreadable_files, "file", "files");
    let verb =
        if recovery.unreachable.is_empty() { "backends lack" } else { "reachable backends lack" };
    let text = format!("the volume was recovered, but the {verb} {files} of that state");
    Err(recovery.unless_curable(damaged(text).with_hint("restore what is missing from a backup")))
}

/// Returns the message that names the commands for restoring `state`.
fn rollback_advice(state: &WholeState, dir: &Path) -> String {
    let restore = |words| Suggestion::cairn(words).arg(&state.name).words("--delete").on(dir);
    let loss_note = match state.unreadable_files {
        0 => String::new(),
        count => format!(" (it lacks {} too)", counted(count, "file", "files")),
    };

    format!(
        "the last whole state, as of {}, is the restore point {}{loss_note}; return one folder to \
         it with {}, or everything with {} (which is what `cairn recover --whole` does)",
        format_time(state),
        state.name,
        restore("restore /FOLDER --at"),
        restore("restore / --at"),
    )
}

/// Tells the user how to return to the last whole state, if the recovery has found one.
pub(super) fn suggest_whole_state(wholeness: &Wholeness, dir: &Path, output: &Output) {
    if let Some(state) = &wholeness.whole {
        output.note(&rollback_advice(state, dir));
    }
}

/// Judges a recovery of the newest state. Fails if a whole state was `wanted` and this one has
/// gaps, or if it has later changes without some earlier ones.
pub(super) fn check_newest_state(
    recovery: &Recovery,
    wanted: Wanted,
    dir: &Path,
    output: &Output,
) -> Result<()> {
    let wholeness = &recovery.wholeness;
    if wanted == Wanted::Whole && wholeness.has_gaps {
        let error = damaged(
            "the reachable backends have no whole state, so the newest one was recovered, with the \
             gaps above",
        );
        return Err(
            recovery.unless_curable(error.with_hint("restore what is missing from a backup"))
        );
    }

    if !wholeness.is_mixed {
        suggest_whole_state(wholeness, dir, output);
        return Ok(());
    }

    let advice = wholeness.whole.as_ref().map(|state| rollback_advice(state, dir));
    Err(mixed_error().with_hint(
        advice.unwrap_or_else(|| "check those files, or restore them from a backup".into()),
    ))
}
