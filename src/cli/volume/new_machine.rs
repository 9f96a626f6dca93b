//! The dialogue of `cairn recover`, which leads from a disk or a bucket to mounted folders.
//!
//! A user who has lost a machine may know no more than where the backends are, and thinks of each
//! volume as the *folder* at which it was mounted. At a terminal, the recovery lists the folders
//! that it finds, and offers to recover and mount each one. The result is laid out as `cairn adopt`
//! would leave it. Paths and schedules come from a backend and are not trusted, so the user
//! confirms them.

use std::io::IsTerminal;
use std::path::{Component, Path, PathBuf};

use cairnfs_archive::backup::schedule::ScheduleTask;
use cairnfs_backends::BackendSpec;
use cairnfs_base::runtime::{Directory, base_directory, is_closed};
use cairnfs_base::types::error::{Error, Result, failed, usage};
use cairnfs_base::types::{Suggestion, printable, readable_url};
use cairnfs_vfs::fuse::FileOwner;
use cairnfs_volume::config::{Config, FORMER_OWNER_KEY, Settings};
use cairnfs_volume::identity::Identity;
use cairnfs_volume::mountpoint::memory::{remember, remembered};
use cairnfs_volume::protocol::operations::settings::ConfirmSettings;
use cairnfs_volume::recovery::held_folders::HeldFolder;
use cairnfs_volume::recovery::wrong_source::unreadable_below;
use cairnfs_volume::settings::protections::Protections;
use cairnfs_volume::startup::Intent;

use super::recover::Recover;
use super::setup::volume_dir;
use crate::cli::adopt::offers::{
    describe_autostart, enable_autostart, schedule_snapshots, wants_autostart, wants_snapshots,
};
use crate::cli::args::path::expand_home;
use crate::cli::client::{Target, is_same_directory, mount_containing_literal};
use crate::cli::folders::{Folder, own_folders};
use crate::cli::mount::command::{check_mountpoint, mount_existing};
use crate::cli::mount::warnings::foreign_owner_advice;
use crate::cli::output::{
    Output, ask_for_text, is_interactive, line, print_stderr, propose, shown,
};

/// Directories whose files the system runs. A backend cannot propose a mountpoint in them.
const SYSTEM_DIRECTORIES: [&str; 10] =
    ["/bin", "/boot", "/dev", "/etc", "/lib", "/lib64", "/run", "/sbin", "/usr", "/var/spool"];

/// Returns whether the recovery may ask questions.
pub(super) fn may_prompt(output: &Output) -> bool {
    !output.is_json() && is_interactive() && std::io::stdout().is_terminal()
}

/// Returns the mountpoint that a backend has recorded, if it is safe to propose. Files in a system
/// directory, a `bin` directory or a hidden one could be run automatically, so those are refused.
fn proposed_path(recorded: Option<&str>) -> Option<PathBuf> {
    let recorded = recorded?;
    let path = expand_home(recorded.into()).ok()?;
    if !path.is_absolute() || path.file_name().is_none() {
        return None;
    }
    if SYSTEM_DIRECTORIES.iter().any(|directory| path.starts_with(directory)) {
        return None;
    }

    // Check the path as it was recorded, so that the home directory itself may have any name.
    let is_harmless = |part: Component<'_>| match part {
        Component::Normal(name) => name != "bin" && !name.as_encoded_bytes().starts_with(b"."),
        other => other == Component::RootDir,
    };
    let mut parts = Path::new(recorded.trim_start_matches('~')).components();
    parts.all(is_harmless).then_some(path)
}

/// Returns a name for the folder: that of its `recorded` mountpoint if that is safe to propose, or
/// else the last segment of the backend's URL if that is a plain word, or else the backend's id.
fn folder_name(url: &str, recorded: Option<&str>) -> Result<PathBuf> {
    if let Some(name) = proposed_path(recorded).as_deref().and_then(Path::file_name) {
        return Ok(name.into());
    }

    let spec = BackendSpec::parse(url, &[]).map_err(usage)?;
    let address = spec.url.split('?').next().unwrap_or_default().trim_end_matches('/');
    let last_segment = address.rsplit('/').next().unwrap_or_default();
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_".contains(letter);
    let is_plain_word = !last_segment.is_empty() && last_segment.chars().all(is_plain);
    let name = if is_plain_word { last_segment } else { spec.id.as_str() };
    Ok(name.into())
}

/// Returns a directory that holds no volume yet, in the place where `cairn adopt` creates volumes.
/// It is named after the folder, with a number appended if that name is taken.
pub(super) fn unused_volume_dir(url: &str, recorded: Option<&str>) -> Result<PathBuf> {
    let data_home = base_directory("XDG_DATA_HOME", ".local/share")?;
    let preferred = data_home.join("cairn").join(folder_name(url, recorded)?);
    let mut candidate = preferred.clone();
    let mut number = 1;
    // The directory of an interrupted recovery is used again.
    while Identity::exists(&candidate) {
        number += 1;
        candidate.clone_from(&preferred);
        candidate.as_mut_os_string().push(format!("-{number}"));
    }
    Ok(candidate)
}

fn describe(recoverable: &HeldFolder) -> Result<String> {
    let name = match &recoverable.folder {
        Some(folder) => folder.clone(),
        None => folder_name(&recoverable.url, None)?.display().to_string(),
    };
    Ok(printable(&format!("{name} ({})", recoverable.contents)))
}

/// Returns the folder of this user that has the backend `url`.
fn folder_using(url: &str) -> Option<PathBuf> {
    let spec = BackendSpec::parse(url, &[]).ok()?;
    let uses_backend = |folder: &Folder| {
        let settings = Settings::load(folder.target.volume());
        settings.is_ok_and(|settings| {
            settings.backends.iter().any(|backend| backend.is_same_location(&spec))
        })
    };
    own_folders().into_iter().find(uses_backend).map(|folder| folder.path)
}

/// Returns the command that recovers from `url`. A `file:` URL without settings is written as a
/// path.
fn recovery_command(url: &str) -> Suggestion {
    let command = Suggestion::cairn("recover --from");
    match BackendSpec::parse(url, &[]).ok().and_then(|spec| spec.path()) {
        Some(path) if url.starts_with("file:") && !url.contains('?') => command.path(path),
        _ => command.arg(readable_url(url)),
    }
}

/// Returns the directory into which the volume of `recoverable` is recovered.
fn volume_dir_for(request: &Recover, recoverable: &HeldFolder) -> Result<PathBuf> {
    if request.names_volume() {
        volume_dir(request.volume.as_ref())
    } else {
        unused_volume_dir(&recoverable.url, recoverable.folder.as_deref())
    }
}

/// Returns the lines that list `folders`. Without a terminal, each has the command that recovers
/// it.
fn list_folders(request: &Recover, folders: &[HeldFolder], output: &Output) -> Result<Vec<String>> {
    let source = printable(&readable_url(&request.from));
    let mut listing = vec![format!("{source} is not a backend itself, but holds these folders:")];
    for recoverable in folders {
        listing.push(format!("  {}", describe(recoverable)?));
        if !may_prompt(output) {
            let mut command = recovery_command(&recoverable.url);
            if let Some(id) = recoverable.volume {
                command = command.words("--volume-id").arg(id);
            }
            let command = command.on(volume_dir_for(request, recoverable)?);
            listing.push(format!("    to recover it, run {command}"));
        }
    }

    let source_dir = BackendSpec::parse(&request.from, &[]).ok().and_then(|spec| spec.path());
    listing.extend(source_dir.as_deref().and_then(unreadable_below));
    Ok(listing)
}

/// Lists the folders of a disk or a bucket. At a terminal, calls `recover` with each one that the
/// user wants, and the directory for its volume.
pub(super) fn choose_folders(
    request: &Recover,
    folders: &[HeldFolder],
    output: &Output,
    mut recover: impl FnMut(&HeldFolder, &Path) -> Result<()>,
) -> Result<()> {
    let listing = list_folders(request, folders, output)?;
    if !may_prompt(output) {
        return Err(failed(listing.join("\n")));
    }
    listing.iter().for_each(print_stderr);

    // The failure of one folder must not keep the user from the others. `outcome` stays `None` as
    // long as the user has declined every folder.
    let mut outcome = None;
    for recoverable in folders {
        if let Some(folder) = folder_using(&recoverable.url)
            && !request.names_volume()
        {
            print_stderr(format_args!("\n{} is on this machine already.", shown(&folder)));
            outcome.get_or_insert(Ok(()));
            continue;
        }
        if !propose(&format!("\nRecover {}?", describe(recoverable)?))? {
            continue;
        }

        let recovered = recover(recoverable, &volume_dir_for(request, recoverable)?);
        // A directory that the user has named can hold only one volume.
        if request.names_volume() {
            return recovered;
        }

        match recovered {
            Ok(()) => {
                outcome.get_or_insert(Ok(()));
            }
            Err(error) => {
                print_stderr(format_args!("cairn: {error}"));
                // The first failure determines the exit code.
                if !matches!(outcome, Some(Err(_))) {
                    outcome =
                        Some(Err(Error::new(error.code, "not every folder is back; see above")));
                }
            }
        }
    }

    outcome.unwrap_or_else(|| Err(failed("nothing was recovered")))
}

/// If the files belong to another account, makes the mount show them as this user's. That needs
/// `--map-owner` (`is_requested`) or consent at a terminal; without either, only advice is printed.
pub(super) fn offer_owner_mapping(
    owner: FileOwner,
    is_requested: bool,
    dir: &Path,
    output: &Output,
) -> Result<()> {
    if !owner.is_foreign() {
        return Ok(());
    }
    let question =
        format!("The files belong to uid {}, which is not yours. Take them over?", owner.uid);
    let should_map = is_requested || (may_prompt(output) && propose(&question)?);
    if !should_map {
        print_stderr(format_args!("cairn: {}", foreign_owner_advice(owner, dir)));
        return Ok(());
    }

    let values = [(FORMER_OWNER_KEY.to_owned(), owner.to_string())].into();
    Config::set(dir, &values).map(drop).map_err(failed)
}

/// Returns why `folder` cannot become the mountpoint of the volume `dir`.
fn mountpoint_obstacle(folder: &Path, dir: &Path) -> Option<&'static str> {
    if mount_containing_literal(folder).is_some() {
        return Some("is in a mounted volume");
    }
    if remembered(folder)
        .is_some_and(|other| Identity::exists(&other) && !is_same_directory(&other, dir))
    {
        return Some("belongs to another volume");
    }

    let metadata = folder.metadata().ok()?;
    let is_empty = || folder.read_dir().is_ok_and(|mut entries| entries.next().is_none());
    // A closed directory is one that only root can list, so it is accepted without a check.
    let is_usable = metadata.is_dir() && (is_closed(&metadata) || is_empty());
    if is_usable { None } else { Some("is not empty") }
}

/// Creates `folder` as the mountpoint of the volume `dir`, and returns its canonical path.
fn create_mountpoint(folder: &Path, dir: &Path) -> Result<PathBuf> {
    let created =
        Directory::create_all(folder, 0o777).and_then(|directory| directory.canonical_path())?;
    check_mountpoint(dir, &created)?;
    Ok(created)
}

/// Asks for a mountpoint until the user names a usable one, and creates it. `None` means no mount.
fn choose_mountpoint(mut folder: PathBuf, dir: &Path) -> Result<Option<PathBuf>> {
    let mut is_confirmed = false;
    loop {
        let mut problem = mountpoint_obstacle(&folder, dir).map(str::to_owned);
        if is_confirmed && problem.is_none() {
            match create_mountpoint(&folder, dir) {
                Ok(created) => return Ok(Some(created)),
                Err(error) => problem = Some(format!("cannot be used ({})", error.problem())),
            }
        }

        let question = match &problem {
            Some(problem) => {
                format!("{} {problem}. Where should it be mounted? [a path, or N]", shown(&folder))
            }
            None => format!("Mount it at {}? [Y/n, or another path]", shown(&folder)),
        };

        let Some(answer) = ask_for_text(&question)? else { return Ok(None) };
        is_confirmed = match answer.to_lowercase().as_str() {
            "" | "y" | "yes" if problem.is_none() => true,
            "" | "n" | "no" => return Ok(None),
            _ if answer.starts_with(['/', '~', '.']) => {
                folder = std::path::absolute(expand_home(answer.into()).map_err(usage)?)?;
                true
            }
            _ => {
                print_stderr("A path starts with /, ~ or a dot.");
                false
            }
        };
    }
}

/// Offers the schedules, hooks and tokens that the recovery has disabled, or else daily snapshots.
fn offer_schedules(target: &Target, output: &Output) -> Result<()> {
    let disabled = Protections::disabled(target.volume())?;
    let snapshot_schedules = disabled
        .schedules
        .iter()
        .filter(|schedule| schedule.task == ScheduleTask::Snapshot)
        .count();

    // Anything but a snapshot can run a program or send data, so its default answer is no.
    if disabled.len() > snapshot_schedules {
        let discard = false;
        if let Err(error) = super::confirm::confirm(target, discard, output) {
            output.note(&format!("{error}; to decide later, run `cairn config confirm`"));
        }
    } else if !disabled.schedules.is_empty() {
        let question = format!("Enable the {}?", disabled.names().join(" and the "));
        if propose(&question)? {
            target.call(&ConfirmSettings { discard: false, reviewed: None }, output)?;
        }
    } else if wants_snapshots(target.volume())? {
        schedule_snapshots(target.volume(), output)?;
    }

    Ok(())
}

/// Offers to mount the volume that was recovered from `url`, and then autostart and the schedules.
/// Returns whether the volume is mounted.
pub(super) fn offer_mount(
    url: &str,
    recorded: Option<&str>,
    dir: &Path,
    output: &Output,
) -> Result<bool> {
    let proposed = match proposed_path(recorded) {
        Some(path) => path,
        None => expand_home(Path::new("~").join(folder_name(url, None)?)).map_err(usage)?,
    };
    print_stderr(
        "A mount makes this machine the one that writes. Say no if another one still does.",
    );
    let Some(folder) = choose_mountpoint(proposed, dir)? else { return Ok(false) };
    let autostart = wants_autostart(&folder)?;

    // Take ownership in this process first, so that the user sees any wait for the previous owner,
    // or its refusal. A systemd unit would only log them.
    let target = Target::of_volume(Some(dir.to_owned()))?;
    output.set_volume(dir);
    target
        .open(Intent::Own)
        .map_err(|error| error.after("the volume was recovered, but not mounted"))?
        .close()?;

    remember(&folder, dir)?;
    if autostart {
        enable_autostart(&folder, dir)?;
    }
    mount_existing(dir, &folder, output)?;
    offer_schedules(&target, output)?;

    line(&format!(
        "{} is back. Keep its backends attached until {} says ok.",
        shown(&folder),
        Suggestion::cairn("status").path(&folder)
    ));
    output.note(&describe_autostart(&folder, dir)?);
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backend_cannot_propose_a_place_where_files_run() {
        assert_eq!(proposed_path(Some("/srv/data")), Some("/srv/data".into()));
        for path in ["/etc/cron.d", "/srv/../etc", "~/.config/autostart", "~/bin", "data", "/"] {
            assert_eq!(proposed_path(Some(path)), None, "{path}");
        }
    }
}
