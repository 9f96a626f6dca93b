//! `cairn leave`, which turns a mount into a plain folder again.
//!
//! The files move out of the volume, which becomes read-only. Its backends keep their copies, so
//! `cairn adopt` can later return the folder to the same volume.
//!
//! A marker file in the volume directory ([`Transition::Left`]) records that the move has begun.
//! Steps that are complete are skipped, so the same command continues after an interruption.

use std::path::{Path, PathBuf};

use cairnfs_admin::adopt::move_out;
use cairnfs_admin::adopt::report::Moved;
use cairnfs_base::types::error::{ErrorCode, Result, failed, not_found};
use cairnfs_base::types::{ByteSize, Suggestion, counted, named_path};
use cairnfs_volume::mountpoint::memory::{forget, remember, remembered, with_same_owner};
use cairnfs_volume::mountpoint::transition::Transition;
use cairnfs_volume::protocol::operations::status::report::GetStatus;
use cairnfs_volume::startup::Intent;
use clap::Args;
use serde::Serialize;

use super::affected::describe_users;
use super::dialogue::{
    confirm, mounted_at, refuse_shared, refuse_unknown_move, report_exceptions, resolve_folder,
    stop_on_signal, with_volume,
};
use crate::cli::client::Target;
use crate::cli::mount::command::{check_mountpoint, mount_existing};
use crate::cli::mount::unit::Unit;
use crate::cli::mount::unmount::unmount_volume;
use crate::cli::output::{Output, shown};

#[derive(Debug, Args)]
#[command(after_help = "\
        Example:\n  \
        cairn leave ~/Pictures\n\n\
        The same command continues after an interruption, and undoes an adoption that has not \
        finished.")]
pub(crate) struct Leave {
    /// The mountpoint, which becomes a plain folder.
    folder: PathBuf,
    #[arg(from_global)]
    volume: Option<PathBuf>,
    /// Carry out the plan without asking.
    #[arg(long, short)]
    yes: bool,
    /// Wait for no backend. Files that no reachable backend has keep their local blocks, so this
    /// can need more space.
    #[arg(long)]
    force: bool,
}

/// The output of `cairn leave`.
#[derive(Serialize)]
struct LeaveOutput {
    folder: String,
    volume: String,
    files: u64,
    bytes: u64,
    #[serde(flatten)]
    moved: Moved,
}

/// Returns the folder's volume: the mounted one, the one that `--volume` names, or the one that was
/// last mounted there.
fn volume_of(request: &Leave, folder: &Path, is_mounted: bool) -> Result<Target> {
    if is_mounted {
        return Target::of_volume_or_path(Some(folder.to_owned()), request.volume.clone());
    }
    if request.volume.is_some() {
        return Target::of_volume(request.volume.clone());
    }

    let Some(volume) = remembered(folder) else {
        refuse_unknown_move(folder)?;
        return Err(not_found(format!("{} is a plain folder", shown(folder))).with_hint(
            "if it belongs to a volume that is not mounted, name that with --volume DIR",
        ));
    };
    Target::of_volume(Some(with_same_owner(folder, &volume)?))
}

/// Runs `cairn leave`.
pub(crate) fn leave(request: &Leave, output: &Output) -> Result<()> {
    let folder = &resolve_folder(&request.folder)?;
    let is_mounted = mounted_at(folder)?.is_some();
    let target = volume_of(request, folder, is_mounted)?;
    let volume = target.volume();
    output.set_volume(volume);
    check_mountpoint(volume, folder)?;
    refuse_shared(volume)?;
    refuse_move_of_other_folder(folder, volume)?;

    let status = target.call(&GetStatus {}, output)?;
    let files = status.files + status.ignored_files;
    let bytes = status.bytes + status.ignored_bytes;
    confirm(&describe_plan(folder, volume, files, bytes)?, request.yes)?;

    // A working directory inside the mount would keep it busy.
    std::env::set_current_dir("/")?;
    let leave_command = Suggestion::cairn("leave").path(folder).on(volume);
    stop_on_signal(format!("no file is lost; continue with {leave_command}"))?;

    let cannot_record = |error| failed(format!("cannot record the folder's volume: {error}"));
    remember(folder, volume).map_err(cannot_record)?;
    if is_mounted {
        unmount_volume(volume, folder)?;
    }

    if Transition::Left.folder(volume)?.is_none() {
        make_read_only(request, folder, volume, is_mounted, output)?;
    }

    Unit::of(folder)
        .and_then(|unit| unit.disable())
        .map_err(|error| failed(format!("cannot disable the folder's systemd unit: {error}")))?;

    let mut moved = Moved::default();
    if move_out::is_unfinished(volume) {
        // As a cache, the local store may free the blocks of the files that have moved out.
        move_out::become_cache(volume)?;
        moved = with_volume(volume, Intent::Inspect, output, |volume, progress| {
            move_out::leave(volume, folder, progress)
        })
        .map_err(|failure| {
            failure.with_hint(format!("fix the cause, then continue with {leave_command}"))
        })?;
    }

    forget(folder).map_err(cannot_record)?;
    report_exceptions(&moved, output);

    let lines = describe_result(folder, volume);
    let result = LeaveOutput {
        folder: folder.display().to_string(),
        volume: named_path(volume).display().to_string(),
        files,
        bytes,
        moved,
    };
    output.lines(&result, &lines);

    let unset = &result.moved.warnings;
    if unset.is_empty() {
        return Ok(());
    }
    Err(failed(format!("the files have moved, but some attributes were not set:{unset}"))
        .with_hint("keep the volume or a backend if you need them"))
}

/// Fails if the volume is adopting, or has left, a folder other than this one.
fn refuse_move_of_other_folder(folder: &Path, volume: &Path) -> Result<()> {
    for transition in [Transition::Adopting, Transition::Left] {
        if transition.folder(volume)?.is_some_and(|other| other != *folder) {
            transition.refuse(volume)?;
        }
    }
    Ok(())
}

/// Returns the lines that the user confirms before the files move out of the volume.
fn describe_plan(folder: &Path, volume: &Path, files: u64, bytes: u64) -> Result<Vec<String>> {
    let size = format!("{}, {}", counted(files, "file", "files"), ByteSize(bytes));
    let mut plan = vec![
        format!("Make {} a plain folder: {size}.", shown(folder)),
        "The folder cannot be listed until it is complete, and later changes to it are not protected."
            .into(),
        format!("The volume {} becomes read-only.", shown(volume)),
        "Its backends keep every protected file, snapshot and restore point.".into(),
    ];
    plan.extend(describe_users(folder)?);
    Ok(plan)
}

fn describe_result(folder: &Path, volume: &Path) -> Vec<String> {
    let adopt_command = Suggestion::cairn("adopt").path(folder).on(volume);
    vec![
        format!("{} is a plain folder again.", shown(folder)),
        format!("To protect it again with the same backends, run {adopt_command}."),
        format!("Delete {} and the backends when you no longer need their copies.", shown(volume)),
    ]
}

/// Makes the volume read-only. If that is refused, a volume that was mounted is mounted again.
fn make_read_only(
    request: &Leave,
    folder: &Path,
    volume: &Path,
    was_mounted: bool,
    output: &Output,
) -> Result<()> {
    let prepared = with_volume(volume, Intent::Own, output, |volume, progress| {
        move_out::prepare(volume, folder, request.force, progress)
    });
    let Err(failure) = prepared else { return Ok(()) };
    if was_mounted && let Err(error) = mount_existing(volume, folder, output) {
        output.note(&format!("cannot mount the volume again: {error}"));
    }

    if failure.code != ErrorCode::Degraded {
        return Err(failure);
    }

    let force_command = Suggestion::cairn("leave --force").path(folder).on(volume);
    Err(failure.with_hint(format!("to go on without the backends, run {force_command}")))
}
