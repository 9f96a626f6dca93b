//! The steps that `cairn adopt` and `cairn leave` share: checking the folder, confirming the plan,
//! opening the volume, and reporting the result.
//!
//! Both commands move a user's files, in opposite directions. They run in this process while the
//! volume is not mounted, and can be interrupted and continued at any point.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use cairnfs_admin::adopt::aside::SET_ASIDE;
use cairnfs_admin::adopt::folder::WORK_DIRECTORY;
use cairnfs_admin::adopt::report::Moved;
use cairnfs_base::runtime::{Directory, Worker, raise_descriptor_limit};
use cairnfs_base::types::Suggestion;
use cairnfs_base::types::error::{Result, failed, not_found, usage};
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::handler::Progress;
use cairnfs_volume::startup::Intent;

use crate::cli::args::path::expand_home;
use crate::cli::client::{Target, TargetPath};
use crate::cli::exit::on_termination;
use crate::cli::output::{Output, ask, is_interactive, print_stderr, shown};
use crate::daemon::has_joined;

/// Returns the canonical path of the folder, after detaching a dead mount from it.
pub(super) fn resolve_folder(argument: &Path) -> Result<PathBuf> {
    let path = std::path::absolute(expand_home(argument.to_owned()).map_err(usage)?)?;
    cairnfs_vfs::fuse::clear_dead(&path).map_err(failed)?;
    match Directory::open(&path).and_then(|folder| folder.canonical_path()) {
        Ok(folder) => Ok(folder),
        Err(error) if error.kind() == ErrorKind::NotADirectory => {
            Err(usage(format!("{} is not a directory", shown(&path))))
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Err(not_found(format!("{} does not exist", shown(&path))))
        }
        Err(error) => Err(failed(format!("{}: {error}", shown(&path)))),
    }
}

/// Returns the directory of the volume whose root is mounted at `folder`.
pub(super) fn mounted_at(folder: &Path) -> Result<Option<PathBuf>> {
    match Target::try_of_path(folder)? {
        Some(TargetPath { target, path }) if path.is_empty() => {
            Ok(Some(target.volume().to_owned()))
        }
        Some(TargetPath { target, .. }) => Err(usage(format!(
            "{} is a part of the volume {}, not its mountpoint",
            shown(folder),
            shown(target.volume())
        ))),
        None => Ok(None),
    }
}

/// Refuses a volume that other machines write to.
pub(super) fn refuse_shared(volume: &Path) -> Result<()> {
    if !has_joined(volume) && !volume.join("follow").exists() {
        return Ok(());
    }
    Err(usage(format!(
        "{} is a follower or a node of a cluster, so other machines can change its files",
        shown(volume)
    ))
    .with_hint("copy the files through the mount, with `rsync -aHAX`"))
}

/// Fails if the folder has the work directory of a move that the command does not know of.
pub(super) fn refuse_unknown_move(folder: &Path) -> Result<()> {
    let work = folder.join(WORK_DIRECTORY);
    if work.symlink_metadata().is_err() {
        return Ok(());
    }
    Err(usage("another move of this folder has not finished").with_hint(format!(
        "see README.txt in {}; if the folder had another path then, rename it back first",
        shown(&work)
    )))
}

/// Shows the plan, and fails unless the user agrees.
pub(super) fn confirm(plan: &[String], yes: bool) -> Result<()> {
    plan.iter().for_each(print_stderr);
    if yes {
        return Ok(());
    }
    if !is_interactive() {
        return Err(usage("nothing was changed; add --yes to carry out this plan"));
    }

    let is_confirmed = ask("Continue?")?;
    if is_confirmed { Ok(()) } else { Err(failed("nothing was changed")) }
}

/// Makes SIGINT and SIGTERM print `hint` and end the process.
///
/// A move briefly renames original files while it compares them, and holds [`SET_ASIDE`] meanwhile.
/// The first signal waits for that lock, so that every original has its name again. A move survives
/// being killed at any moment, so a second signal ends it at once.
pub(super) fn stop_on_signal(hint: String) -> Result<()> {
    fn exit(signal: i32, hint: &str) -> ! {
        print_stderr(format_args!("\ncairn: interrupted\nhint: {hint}"));
        // Shells report a death by a signal as 128 plus its number.
        std::process::exit(128 + signal)
    }

    let mut was_signalled = false;
    on_termination(move |signal| {
        let is_repeated = std::mem::replace(&mut was_signalled, true);
        let guard = SET_ASIDE.try_lock();
        if is_repeated || guard.is_some() {
            exit(signal, &hint);
        }

        print_stderr("\ncairn: stopping after the files that are being compared");
        let hint_for_worker = hint.clone();
        let stop = move || {
            let _guard = SET_ASIDE.lock();
            exit(signal, &hint_for_worker)
        };
        if Worker::new("cairn-stop").run(stop).is_err() {
            exit(signal, &hint);
        }
    })
}

/// Runs `work` on the volume in this process, with a progress display. The volume is closed
/// afterwards in any case, and an error of `work` takes precedence over one from closing.
pub(super) fn with_volume<T>(
    dir: &Path,
    intent: Intent,
    output: &Output,
    work: impl FnOnce(&Volume, Progress<'_>) -> Result<T>,
) -> Result<T> {
    raise_descriptor_limit();
    let volume = Target::of_volume(Some(dir.to_owned()))?.open(intent)?;
    let mut bar = output.progress();
    let result = work(&volume, &mut |report| bar.show(&report));
    let close_result = volume.close();

    let value = result?;
    close_result?;
    Ok(value)
}

/// Prints the entries that a move had to rename.
pub(super) fn report_exceptions(moved: &Moved, output: &Output) {
    if !moved.renamed.is_empty() {
        output.note(&format!(
            "the volume has other entries with these names, so both were kept:{}",
            moved.renamed
        ));
    }
}

/// Returns a note if the command was started inside the folder. The shell's working directory then
/// stays the former directory, which does not show the files.
pub(super) fn stale_directory_note(folder: &Path) -> Option<String> {
    let current = std::env::current_dir().ok().filter(|dir| dir.starts_with(folder))?;
    let command = Suggestion::program("cd").path(current);
    Some(format!("this shell is still in the former directory; run {command} to see the files"))
}
