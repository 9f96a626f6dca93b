//! `cairn adopt`, which turns an existing folder into a mount at the same path.
//!
//! The command makes a [`Plan`], has the user confirm it, moves the files into a volume, and mounts
//! that volume on the emptied folder. After an interruption, the same command continues.
//!
//! While it is not mounted, an adopted folder is closed to everyone but root.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cairnfs_admin::adopt::move_in;
use cairnfs_admin::adopt::renew::renew;
use cairnfs_admin::adopt::report::Moved;
use cairnfs_admin::backend::membership::add_to_unmounted;
use cairnfs_admin::policy::ignore::shown_pattern;
use cairnfs_backends::BackendSpec;
use cairnfs_base::runtime::{Directory, Reopened, Shutdown, UseKind, failpoint, uses_below};
use cairnfs_base::types::error::{Error, ErrorCode, Result, failed, usage};
use cairnfs_base::types::{ByteSize, Suggestion, counted, named_path};
use cairnfs_volume::config::{AccessConfig, Config, LocalChange, MOUNT_FLAGS_KEY, Settings};
use cairnfs_volume::create::prepare_folder;
use cairnfs_volume::identity::Identity;
use cairnfs_volume::mountpoint::adopted::AdoptedFolder;
use cairnfs_volume::mountpoint::hidden::HiddenFiles;
use cairnfs_volume::mountpoint::memory::remember;
use cairnfs_volume::mountpoint::transition::Transition;
use cairnfs_volume::protocol::operations::policy::ignore::{ChangeIgnoreRules, ListIgnoreRules};
use cairnfs_volume::protocol::operations::settings::SetSettings;
use cairnfs_volume::protocol::operations::status::report::{GetStatus, VolumeState};
use cairnfs_volume::protocol::operations::status::volume::VolumeStatus;
use cairnfs_volume::startup::{Intent, StartOptions};
use cairnfs_volume::{CreateOptions, Volume, check_local};
use clap::Args;
use serde::Serialize;

use super::backends::{resolve_existing_part, url_with_id};
use super::dialogue::{
    confirm, mounted_at, report_exceptions, resolve_folder, stale_directory_note, stop_on_signal,
    with_volume,
};
use super::offers::{
    describe_autostart, enable_autostart, lacks_snapshots, schedule_snapshots, wants_autostart,
    wants_snapshots,
};
use super::plan::{Plan, alarm_bytes, choose_volume};
use super::rebuildable::propose_patterns;
use super::refusals::{check_mountable, refuse_other_folders_volume};
use crate::cli::args::local_store::Local;
use crate::cli::client::Target;
use crate::cli::key::plaintext::{check_backends, choose_encryption};
use crate::cli::key::setup::ensure_keys;
use crate::cli::mount::command::{check_mountpoint, mount_existing};
use crate::cli::mount::unit::{Unit, boot_or_login, check_program, has_systemd};
use crate::cli::mount::unmount::unmount_volume;
use crate::cli::output::{Output, is_interactive, shown};
use crate::cli::owner::enter_or_reserve;
use crate::cli::policy::ignore::{change_rules, collect_patterns};
use crate::cli::volume::setup::volume_dir;

/// Time for which a new mount's state may stay the same before it is reported as not `ok`.
const SETTLE_TIME: Duration = Duration::from_secs(30);
const STATUS_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn adopt ~/Pictures --backend /mnt/usb/pictures\n  \
        cairn adopt /srv/data --backend 's3://bucket/data?encrypt=1' --yes --autostart\n  \
        cairn adopt ~/Pictures     (continues after an interruption)\n\n\
        Without --volume, the volume is the one last mounted on the folder, the one that it has \
        left, or a new one on its filesystem.\n\
        At a terminal and without --yes, it proposes --autostart, daily snapshots, and ignoring \
        rebuildable folders. With --yes, it sets up the snapshots.")]
#[expect(clippy::struct_excessive_bools, reason = "each is a command-line flag")]
pub(crate) struct Adopt {
    /// The folder, which becomes the mountpoint.
    folder: PathBuf,
    /// Backend URL, as for `cairn init`. Repeat it for more copies.
    #[arg(long = "backend", value_name = "URL")]
    backends: Vec<String>,
    #[arg(from_global)]
    volume: Option<PathBuf>,
    #[command(flatten)]
    local: Local,
    /// Carry out the plan without asking.
    #[arg(long, short)]
    yes: bool,
    /// Mount the folder at each login, or for root at each boot, with a systemd unit.
    #[arg(long)]
    autostart: bool,
    /// Do not keep a snapshot of each day for 30 days.
    #[arg(long)]
    no_snapshots: bool,
    /// Keep what matches this gitignore pattern on this disk alone, as `cairn ignore add` does.
    #[arg(long, value_name = "PATTERN")]
    ignore: Vec<String>,
    /// Read such patterns from a file.
    #[arg(long, value_name = "FILE")]
    ignore_file: Option<PathBuf>,
    /// Move a folder that is encrypted at rest into a volume directory that is not.
    #[arg(long)]
    allow_plaintext: bool,
    /// Add the files to a volume that belongs to another folder. This folder then shows both.
    #[arg(long)]
    merge: bool,
}

/// The output of `cairn adopt`.
#[derive(Serialize)]
struct AdoptOutput<'a> {
    mountpoint: String,
    volume: String,
    files: u64,
    bytes: u64,
    state: VolumeState,
    #[serde(flatten)]
    moved: &'a Moved,
}

/// The optional set-up that follows the move: a mount at each login or boot, and daily snapshots.
struct Extras {
    autostart: bool,
    snapshots: bool,
}

impl Extras {
    /// Decides on the extras. Any question is asked before the move, which may take hours.
    fn choose(request: &Adopt, folder: &Path, volume: &Path) -> Result<Self> {
        let may_prompt = !request.yes && is_interactive();
        let autostart = request.autostart || (may_prompt && wants_autostart(folder)?);
        let snapshots = if request.no_snapshots {
            false
        } else if request.yes {
            lacks_snapshots(volume)?
        } else {
            may_prompt && wants_snapshots(volume)?
        };
        Ok(Self { autostart, snapshots })
    }
}

/// Runs `cairn adopt`. If the folder is a mount already, only the [`Extras`] are set up.
pub(crate) fn adopt(request: &Adopt, output: &Output) -> Result<()> {
    let folder = resolve_folder(&request.folder)?;
    if request.autostart {
        check_program()?;
    }

    let mut patterns = collect_patterns(&request.ignore, request.ignore_file.as_deref())?;
    if let Some(volume) = mounted_at(&folder)? {
        check_mounted(request, &folder, &volume)?;
        add_ignore_rules(request, patterns, &volume, output)?;
        return set_up_mounted(request, &folder, &volume, output);
    }

    let volume = enter_volume(request, &folder, output)?;
    let backends = if request.yes {
        check_backends(&volume, &request.backends)?;
        request.backends.clone()
    } else {
        choose_encryption(&volume, &request.backends)?
    };

    // An earlier adoption leaves its mountpoint closed, and files may lie hidden in it. This guard
    // makes the folder accessible while the files move.
    let reopened = Reopened::at(&folder)?;
    let plan = Plan::new(folder, volume, &backends, request.local.change(), output)?;
    let Plan { folder, volume, .. } = &plan;
    if !request.allow_plaintext {
        plan.refuse_decryption()?;
    }

    check_mountable(folder)?;
    let mut description = plan.describe()?;
    description.extend(describe_ignoring(&patterns, volume, output)?);
    confirm(&description, request.yes)?;
    let extras = Extras::choose(request, folder, volume)?;
    // An adoption that continues has asked before.
    if !request.yes && is_interactive() && Transition::Adopting.folder(volume)?.is_none() {
        patterns.extend(propose_patterns(folder, &patterns)?);
    }

    prepare_volume(&plan, output)?;
    add_ignore_rules(request, patterns, volume, output)?;
    let shell_note = stale_directory_note(folder);
    std::env::set_current_dir("/")?;

    let hint = format!(
        "no file is lost; continue with {}, or undo the adoption with {}",
        Suggestion::cairn("adopt").path(folder).on(volume),
        Suggestion::cairn("leave").path(folder).on(volume)
    );
    stop_on_signal(hint.clone())?;
    let moved = with_volume(volume, Intent::Own, output, |volume, progress| {
        move_in::adopt(volume, folder, progress).map_err(|failure| failure.with_hint(&hint))
    })?;
    report_exceptions(&moved, output);

    renew_or_warn(folder, output);
    drop(reopened);
    if let Err(error) =
        Directory::open(folder).and_then(|directory| AdoptedFolder::close(volume, &directory))
    {
        output.note(&format!("warning: the folder will look empty while unmounted: {error}"));
    }

    // The systemd unit is enabled first, so that the mount goes through it. If that fails, the
    // folder is still mounted, and the error is returned at the end.
    let autostart_result = if extras.autostart { enable_autostart(folder, volume) } else { Ok(()) };
    mount_existing(volume, folder, output).map_err(|failure| failure.with_hint(&hint))?;
    if let Some(note) = &shell_note {
        output.note(note);
    }
    finish_and_report(&extras, folder, volume, &moved, output).and(autostart_result)
}

/// Returns the line of the plan that names the new `patterns` and the volume's rules, if any.
fn describe_ignoring(
    patterns: &[String],
    volume: &Path,
    output: &Output,
) -> Result<Option<String>> {
    let mut patterns = patterns.to_vec();
    if Identity::exists(volume) {
        let listing =
            Target::of_volume(Some(volume.to_owned()))?.call(&ListIgnoreRules {}, output)?;
        patterns.extend(listing.rules.into_iter().map(|rule| rule.pattern));
    }
    patterns.sort();
    patterns.dedup();

    let list = shown_pattern(&patterns.join(" "));
    Ok((!patterns.is_empty())
        .then(|| format!("What these ignore rules match gets no copy on a backend: {list}")))
}

fn add_ignore_rules(
    request: &Adopt,
    add: Vec<String>,
    volume: &Path,
    output: &Output,
) -> Result<()> {
    if add.is_empty() {
        return Ok(());
    }
    let change = ChangeIgnoreRules { add, confirmed: request.yes, ..ChangeIgnoreRules::default() };
    change_rules(&Target::of_volume(Some(volume.to_owned()))?, change, output).map(drop)
}

/// Sets up the [`Extras`] for a folder on which `volume` is mounted already.
fn set_up_mounted(request: &Adopt, folder: &Path, volume: &Path, output: &Output) -> Result<()> {
    output.set_volume(volume);
    let extras = Extras::choose(request, folder, volume)?;
    if extras.autostart {
        enable_autostart(folder, volume)?;
        hand_over_to_unit(folder, volume, output)?;
    }
    finish_and_report(&extras, folder, volume, &Moved::default(), output)
}

/// Selects the directory of the volume that will receive `folder`. Without `--merge`, fails if
/// that volume belongs to another folder.
fn enter_volume(request: &Adopt, folder: &Path, output: &Output) -> Result<PathBuf> {
    let volume = match &request.volume {
        Some(named) => resolve_existing_part(&volume_dir(Some(named))?)?,
        None => choose_volume(folder, &request.backends)?,
    };
    output.set_volume(&volume);
    check_mountpoint(&volume, folder)?;

    let volume = enter_or_reserve(&volume)?;
    if !request.merge && Transition::Adopting.folder(&volume)?.is_none() {
        refuse_other_folders_volume(folder, &volume, output)?;
    }
    Ok(volume)
}

/// Replaces the emptied folder with a new directory, so that a program that is still inside it
/// cannot write files that the mount hides. If that fails, warns of each such program.
fn renew_or_warn(folder: &Path, output: &Output) {
    if renew(folder).is_ok() {
        return;
    }

    for user in uses_below(folder).iter().filter(|user| user.kind == UseKind::WorkingDirectory) {
        output.note(&format!(
            "warning: {user}; until it enters the folder again, its new files lie beneath the \
             mount, hidden and unprotected"
        ));
    }
}

/// Restarts the daemon of a mounted folder under its systemd unit, unless the folder is in use.
fn hand_over_to_unit(folder: &Path, volume: &Path, output: &Output) -> Result<()> {
    if !has_systemd() || Unit::of(folder)?.is_active() {
        return Ok(());
    }
    std::env::set_current_dir("/")?;

    match unmount_volume(volume, folder) {
        Ok(()) => mount_existing(volume, folder, output),
        Err(_) if mounted_at(folder)?.is_some() => {
            output.note(&format!(
                "the folder is in use, so its unit takes over at the next {}, or after {} and {}",
                boot_or_login(),
                Suggestion::cairn("umount").on(volume),
                Suggestion::cairn("mount").path(folder).on(volume)
            ));
            Ok(())
        }
        Err(error) => Err(error),
    }
}

/// Fails unless the existing mount already satisfies the request: it shows the requested volume,
/// has the requested backends, hides no files, and is not part of an unfinished move.
fn check_mounted(request: &Adopt, folder: &Path, volume: &Path) -> Result<()> {
    // The target is built only to check that the folder and `--volume` name the same volume.
    Target::of_volume_or_path(Some(folder.to_owned()), request.volume.clone())?;
    Transition::Left.refuse(volume)?;

    let busy = |hint: String| {
        let problem = format!("{} is already a mount", shown(folder));
        Err(Error::new(ErrorCode::Busy, problem).with_hint(hint))
    };
    if let Some(hidden) = HiddenFiles::of(volume) {
        return busy(format!("{} {}", hidden.problem(), hidden.remedy(volume)));
    } else if Transition::Adopting.folder(volume)?.is_some() {
        return busy(format!("first run {}", Suggestion::cairn("umount").on(volume)));
    }

    let config = Settings::load(volume).map_err(usage)?;
    for url in &request.backends {
        let spec = BackendSpec::parse(url, &[]).map_err(usage)?;
        if !config.backends.iter().any(|backend| backend.is_same_backend(&spec)) {
            let add = Suggestion::cairn("backend add").arg(&spec.url).on(volume);
            return busy(format!("to add the backend, run {add}"));
        }
    }
    Ok(())
}

/// Creates the volume, or gives the existing one the plan's backends, policy and local store role.
fn prepare_volume(plan: &Plan, output: &Output) -> Result<()> {
    let dir = &plan.volume;
    let local = plan.local;
    let urls: Vec<String> = plan.added.iter().map(url_with_id).collect();
    let exists = Identity::exists(dir);
    if !exists {
        prepare_folder(dir)?;
    }
    remember(&plan.folder, dir)
        .map_err(|error| failed(format!("cannot record the folder's volume: {error}")))?;
    failpoint::reach("adopt.remembered");

    if plan.is_return {
        // `cairn leave` made the local store a cache. Its role is restored before the return is
        // recorded, because an adoption that resumes after that point would not know to do it.
        Config::set_local(dir, &LocalChange { cache_bytes: None, ..local }).map_err(failed)?;
        Transition::begin_return(dir, &plan.folder)?;
    }

    ensure_keys(dir, &urls)?;
    if !exists {
        Volume::create(
            dir,
            &CreateOptions { policy: plan.policy.clone(), local, ..CreateOptions::new(urls) },
        )?;
    } else if !urls.is_empty() {
        add_to_unmounted(dir, &Vec::from_iter(&urls), &StartOptions::new(Intent::Own))?;
    }

    let config = Settings::load(dir).map_err(usage)?;
    if exists && local != LocalChange::default() {
        check_local(&local, config.store.role, config.backends.len())?;
        Config::set_local(dir, &local).map_err(failed)?;
    }

    if config.policy() != plan.policy {
        Config::set_policy(dir, &plan.policy).map_err(failed)?;
    }

    add_mount_flags(plan, &config)?;

    if exists { Ok(()) } else { raise_capacity_alarms(plan, &config, output) }
}

/// Adds the restrictions of the folder's filesystem, such as `nosuid`, to the volume's mount flags.
fn add_mount_flags(plan: &Plan, config: &Settings) -> Result<()> {
    let mut flags = config.access.mount_flags().unwrap_or_default();
    flags.retain(|flag| !plan.mount_flags.contains(flag));
    flags.extend(&plan.mount_flags);
    let values = [(MOUNT_FLAGS_KEY.to_owned(), AccessConfig::mount_flags_text(&flags))].into();
    Config::set(&plan.volume, &values).map_err(failed)?;
    Ok(())
}

/// Raises the capacity alarms of a new volume that are too low for the folder's size.
fn raise_capacity_alarms(plan: &Plan, config: &Settings, output: &Output) -> Result<()> {
    let min_alarm_bytes = alarm_bytes(&plan.survey);
    let alarms = [
        ("capacity.alarm_bytes", config.capacity.alarm_bytes),
        ("capacity.local_alarm_bytes", config.capacity.local_alarm_bytes),
    ];

    let mut values = BTreeMap::new();
    for (key, ByteSize(limit)) in alarms {
        if limit < min_alarm_bytes {
            values.insert(key.to_owned(), min_alarm_bytes.to_string());
        }
    }

    if !values.is_empty() {
        let request = SetSettings { values, policy: String::new() };
        Target::of_volume(Some(plan.volume.clone()))?.call(&request, output)?;
    }
    Ok(())
}

/// Returns whether the state is `ok`, apart from the schedules and backups. They are not the job of
/// an adoption.
fn is_protected(status: &VolumeStatus) -> bool {
    status.state == VolumeState::Ok || status.safety.backups_only
}

/// Returns the status once the files are protected, or once the replication queue has not shrunk
/// for [`SETTLE_TIME`].
fn settled_status(volume: &Path, output: &Output) -> Result<VolumeStatus> {
    let target = Target::of_volume(Some(volume.to_owned()))?;
    let mut least_pending = u64::MAX;
    let mut last_progress = Instant::now();
    loop {
        let status = target.call(&GetStatus {}, output)?;
        if status.queue.pending < least_pending {
            least_pending = status.queue.pending;
            last_progress = Instant::now();
        }

        if is_protected(&status)
            || last_progress.elapsed() >= SETTLE_TIME
            || Shutdown::default().wait(STATUS_INTERVAL)
        {
            return Ok(status);
        }
    }
}

/// Returns the backend to recover from if this machine is lost. One that has every file is
/// preferred, and then one that is not a fixed disk, which would likely be lost with the machine.
fn best_backend_for_recovery(backends: &[BackendSpec]) -> Option<&BackendSpec> {
    backends.iter().min_by_key(|spec| {
        let may_lack_files = spec.options().complete == Some(false) || spec.is_read_only();
        let is_fixed_disk = spec.path().is_some() && !spec.is_removable();
        (may_lack_files, is_fixed_disk)
    })
}

/// Returns the instructions for recovering the folder from the backend `url` on another machine.
fn recovery_lines(url: &str, folder: &Path, volume: &Path) -> Vec<String> {
    let recover = Suggestion::cairn("recover --from").arg(url);
    // At a terminal, the recovery goes on to mount.
    if is_interactive() {
        let heading = "If you lose this machine, this command brings the files back:";
        return vec![heading.to_owned(), format!("  {}", recover.line())];
    }

    let mount = Suggestion::cairn("mount --mkdir --take-over").path(folder).on(volume);
    vec![
        "If you lose this machine, these commands bring the files back:".to_owned(),
        format!("  {} &&", recover.on(volume).line()),
        format!("  {}", mount.line()),
    ]
}

/// Schedules the snapshots if they are wanted, and prints the result of the adoption. Fails if the
/// files do not become protected.
fn finish_and_report(
    extras: &Extras,
    folder: &Path,
    volume: &Path,
    moved: &Moved,
    output: &Output,
) -> Result<()> {
    if extras.snapshots {
        schedule_snapshots(volume, output)?;
    }

    let status = settled_status(volume, output)?;
    let is_done = is_protected(&status);
    let VolumeStatus {
        state, files, bytes, ignored_files, ignored_bytes, summary, next_step, ..
    } = status;
    let mut lines = vec![format!(
        "{} is a Cairn mount with {} ({}), not counting links.",
        shown(folder),
        counted(files, "regular file", "regular files"),
        ByteSize(bytes)
    )];
    if ignored_files > 0 {
        let files = counted(ignored_files, "ignored file", "ignored files");
        lines.push(format!("It also has {files} ({}), without copies.", ByteSize(ignored_bytes)));
    }
    if state == VolumeState::Ok {
        lines.push(format!("Its state is ok. {summary}"));
    } else if is_done {
        let step = next_step.as_deref().unwrap_or_default();
        lines.push(format!(
            "The files have their copies, but its state is degraded. {summary} {step}"
        ));
    }

    let config = Settings::load(volume).map_err(usage)?;
    if let Some(backend) = best_backend_for_recovery(&config.backends) {
        // Without `disk=`, the command also works with a disk that replaces this one.
        lines.extend(recovery_lines(&backend.unpinned().url, folder, volume));
    }

    let mountpoint = folder.display().to_string();
    let dir = named_path(volume).display().to_string();
    output.lines(&AdoptOutput { mountpoint, volume: dir, files, bytes, state, moved }, &lines);
    output.note(&describe_autostart(folder, volume)?);

    if is_done {
        return Ok(());
    }
    let problem = format!("the state is not ok: {summary}");
    Err(Error::new(ErrorCode::Degraded, problem).with_hint(next_step.unwrap_or_default()))
}
