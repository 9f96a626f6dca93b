//! `cairn adopt`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use serde::Serialize;

use super::autostart::{Unit, check_program, has_systemd, occasion};
use super::backends::{resolved, url_with_id};
use super::dialogue::{
    confirm, mounted_at, report_exceptions, resolve_folder, stale_directory_note, with_volume,
};
use super::plan::{Plan, alarm_bytes, choose_volume};
use super::refusals::{refuse_other_folders_volume, rehearse};
use crate::admin::adopt::move_in;
use crate::admin::adopt::renew::renew;
use crate::admin::adopt::report::Moved;
use crate::admin::backend::membership::add_to_unmounted;
use crate::backends::BackendSpec;
use crate::cli::args::local_store::Local;
use crate::cli::client::Target;
use crate::cli::key::plaintext::warn_of_plaintext;
use crate::cli::key::setup::ensure_keys;
use crate::cli::mount::command::{check_mountpoint, mount_existing};
use crate::cli::output::{Output, ask, is_interactive, shown};
use crate::cli::owner::enter_or_reserve;
use crate::cli::volume::setup::volume_dir;
use crate::config::{AccessConfig, Config, LocalChange, MOUNT_FLAGS_KEY, Settings};
use crate::protocol::operations::settings::SetSettings;
use crate::protocol::operations::status::report::{GetStatus, VolumeState};
use crate::protocol::operations::status::volume::VolumeStatus;
use crate::runtime::{Directory, Reopened, Shutdown, UseKind, failpoint, uses_below};
use crate::types::error::{Error, ErrorCode, Result, failed, usage};
use crate::types::{ByteSize, Suggestion, counted, named_path};
use crate::volume::create::prepare_folder;
use crate::volume::identity::Identity;
use crate::volume::mountpoint::adopted::AdoptedFolder;
use crate::volume::mountpoint::hidden::HiddenFiles;
use crate::volume::mountpoint::memory::remember;
use crate::volume::mountpoint::transition::Transition;
use crate::volume::startup::{Intent, StartOptions};
use crate::volume::{CreateOptions, Volume, check_local};

/// How long a new mount's state may stay the same before it is reported as not `ok`.
const SETTLE_TIME: Duration = Duration::from_secs(30);
const STATUS_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  cairn adopt ~/Pictures --backend /mnt/usb/pictures\n  cairn adopt /srv/data --backend 's3://bucket/data?encrypt=1' --yes --autostart\n  cairn adopt ~/Pictures     (continues after an interruption)\n\nWithout --volume, the volume is the one last mounted on the folder, or a new one on its filesystem."
)]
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
    /// Move a folder that is encrypted at rest into a volume directory that is not.
    #[arg(long)]
    allow_plaintext: bool,
    /// Add the files to a volume that belongs to another folder. This folder then shows both.
    #[arg(long)]
    merge: bool,
}

/// The output of `cairn adopt`.
#[derive(Serialize)]
struct Adopted<'a> {
    mountpoint: String,
    volume: String,
    files: u64,
    bytes: u64,
    state: VolumeState,
    #[serde(flatten)]
    moved: &'a Moved,
}

pub(crate) fn adopt(request: &Adopt, output: &Output) -> Result<()> {
    let folder = resolve_folder(&request.folder)?;
    if request.autostart {
        check_program()?;
    }
    if let Some(volume) = mounted_at(&folder)? {
        output.set_volume(&volume);
        check_mounted(request, &folder, &volume)?;
        return conclude(request, &folder, &volume, &Moved::default(), output);
    }
    let volume = match &request.volume {
        Some(named) => resolved(&volume_dir(Some(named))?)?,
        None => choose_volume(&folder)?,
    };
    output.set_volume(&volume);
    check_mountpoint(&volume, &folder)?;
    let volume = enter_or_reserve(&volume)?;
    if !request.merge && Transition::Adopting.folder(&volume)?.is_none() {
        refuse_other_folders_volume(&folder, &volume, output)?;
    }
    // The mountpoint of an earlier adoption may hide files.
    let reopened = Reopened::at(&folder).map_err(failed)?;
    let plan = Plan::new(folder, volume, &request.backends, request.local.change(), output)?;
    let Plan { folder, volume, .. } = &plan;
    if !request.allow_plaintext {
        plan.refuse_decryption()?;
    }
    rehearse(folder)?;
    confirm(&plan.describe()?, request.yes)?;
    set_up(&plan, request.local.change(), output)?;
    let shell_note = stale_directory_note(folder);
    std::env::set_current_dir("/").map_err(failed)?;
    let hint = format!(
        "no file is lost; continue with {}, or undo the adoption with {}",
        Suggestion::cairn("adopt").path(folder).on(volume),
        Suggestion::cairn("leave").path(folder).on(volume)
    );
    let moved = with_volume(volume, Intent::Own, output, |volume, progress| {
        move_in::adopt(volume, folder, progress).map_err(|failure| failure.with_hint(&hint))
    })?;
    report_exceptions(&moved, output);
    if renew(folder).is_err() {
        for user in uses_below(folder).iter().filter(|one| one.kind == UseKind::WorkingDirectory) {
            output.note(&format!(
                "warning: {user}; until it enters the folder again, its new files lie beneath the \
                 mount, hidden and unprotected"
            ));
        }
    }
    drop(reopened);
    if let Err(error) = Directory::open(folder).and_then(|at| AdoptedFolder::close(volume, &at)) {
        output.note(&format!("warning: the folder will look empty while unmounted: {error}"));
    }
    mount_existing(volume, folder, output).map_err(|failure| failure.with_hint(&hint))?;
    shell_note.iter().for_each(|note| output.note(note));
    conclude(request, folder, volume, &moved, output)
}

/// Fails unless the mount is the result that the request asks for.
fn check_mounted(request: &Adopt, folder: &Path, volume: &Path) -> Result<()> {
    Target::of_volume_or_path(Some(folder.to_owned()), request.volume.clone())?;
    Transition::Left.refuse(volume)?;
    let busy = |hint: String| {
        let text = format!("{} is already a mount\nhint: {hint}", shown(folder));
        Err(Error::new(ErrorCode::Busy, text))
    };
    if let Some(hidden) = HiddenFiles::of(volume) {
        return busy(format!("{} {}", hidden.problem(), hidden.remedy(volume)));
    } else if Transition::Adopting.folder(volume)?.is_some() {
        return busy(format!("first run {}", Suggestion::cairn("umount").on(volume)));
    }
    let config = Settings::load(volume).map_err(usage)?;
    for url in &request.backends {
        let spec = BackendSpec::parse(url, &[]).map_err(usage)?;
        if !config.backends.iter().any(|known| known.is_same_backend(&spec)) {
            let add = Suggestion::cairn("backend add").arg(&spec.url).on(volume);
            return busy(format!("to add the backend, run {add}"));
        }
    }
    Ok(())
}

/// Creates the volume, or adapts the existing one.
fn set_up(plan: &Plan, local: LocalChange, output: &Output) -> Result<()> {
    let dir = &plan.volume;
    let urls: Vec<String> = plan.added.iter().map(url_with_id).collect();
    warn_of_plaintext(dir, &urls)?;
    let exists = Identity::exists(dir);
    if !exists {
        prepare_folder(dir)?;
    }
    remember(&plan.folder, dir)
        .map_err(|error| failed(format!("cannot record the folder's volume: {error}")))?;
    failpoint::reach("adopt.remembered");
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

    let mut flags = config.access.mount_flags().unwrap_or_default();
    flags.retain(|flag| !plan.mount_flags.contains(flag));
    flags.extend(&plan.mount_flags);
    let values = [(MOUNT_FLAGS_KEY.to_owned(), AccessConfig::mount_flags_text(&flags))].into();
    Config::set(dir, &values).map_err(failed)?;

    let least = alarm_bytes(&plan.survey);
    let alarms = [
        ("capacity.alarm_bytes", config.capacity.alarm_bytes),
        ("capacity.local_alarm_bytes", config.capacity.local_alarm_bytes),
    ];
    let too_low = alarms.iter().filter(|(_, limit)| !exists && limit.0 < least);
    let values: BTreeMap<_, _> =
        too_low.map(|(key, _)| ((*key).into(), least.to_string())).collect();
    if !values.is_empty() {
        let request = SetSettings { values, policy: String::new() };
        Target::of_volume(Some(dir.clone()))?.call(&request, output)?;
    }
    Ok(())
}

/// Returns the status once it is `ok`, or the queue has stopped shrinking.
fn settled_status(volume: &Path, output: &Output) -> Result<VolumeStatus> {
    let target = Target::of_volume(Some(volume.to_owned()))?;
    let mut least_pending = u64::MAX;
    let mut since = Instant::now();
    loop {
        let status = target.call(&GetStatus {}, output)?;
        if status.queue.pending < least_pending {
            least_pending = status.queue.pending;
            since = Instant::now();
        }
        if status.state == VolumeState::Ok
            || since.elapsed() >= SETTLE_TIME
            || Shutdown::default().wait(STATUS_INTERVAL)
        {
            return Ok(status);
        }
    }
}

fn conclude(
    request: &Adopt,
    folder: &Path,
    volume: &Path,
    moved: &Moved,
    output: &Output,
) -> Result<()> {
    let VolumeStatus { state, files, bytes, summary, next_step, .. } =
        settled_status(volume, output)?;
    let mut lines = vec![format!(
        "{} is a Cairn mount with {} ({}), not counting links.",
        shown(folder),
        counted(files, "regular file", "regular files"),
        ByteSize(bytes)
    )];
    lines.extend((state == VolumeState::Ok).then(|| format!("Its state is ok. {summary}")));
    let config = Settings::load(volume).map_err(usage)?;
    // A disk that is always attached is likely to be lost with the machine.
    let is_attached = |spec: &&BackendSpec| spec.path().is_some() && !spec.is_removable();
    let is_share =
        |spec: &&BackendSpec| spec.options().complete == Some(false) || spec.is_read_only();
    if let Some(backend) =
        config.backends.iter().min_by_key(|spec| (is_share(spec), is_attached(spec)))
    {
        // Without `disk=`, the command also works with a disk that replaces this one.
        let recover = Suggestion::cairn("recover --from").arg(backend.unpinned().url).on(volume);
        let mount = Suggestion::cairn("mount --mkdir --take-over").path(folder).on(volume);
        lines.extend([
            "If you lose this machine, these commands bring the files back:".to_owned(),
            format!("  {} &&", recover.line()),
            format!("  {}", mount.line()),
        ]);
    }
    let mountpoint = folder.display().to_string();
    let dir = named_path(volume).display().to_string();
    output.lines(&Adopted { mountpoint, volume: dir, files, bytes, state, moved }, &lines);
    offer_autostart(request, folder, volume, output)
        .map_err(|error| failed(format!("cannot set up the mount at {}: {error}", occasion())))?;
    if state == VolumeState::Ok {
        return Ok(());
    }
    let text = format!("the state is not ok: {summary}\nhint: {}", next_step.unwrap_or_default());
    Err(Error::new(ErrorCode::Degraded, text))
}

fn offer_autostart(
    request: &Adopt,
    folder: &Path,
    volume: &Path,
    output: &Output,
) -> std::io::Result<()> {
    let unit = Unit::of(folder)?;
    let when = occasion();
    let can_start = has_systemd() && check_program().is_ok();
    let may_ask = !request.yes && !unit.is_enabled() && is_interactive() && can_start;
    if request.autostart || may_ask && ask(&format!("Mount it at every {when}?"))? {
        remember(folder, volume)?;
        unit.enable()?;
    }
    let mount = Suggestion::cairn("mount").path(folder).on(volume);
    output.note(&match (unit.is_enabled(), has_systemd()) {
        (true, true) => format!("{} mounts it at every {when}", unit.name),
        (true, false) => format!(
            "{} is enabled, but systemd is not running; without it, run {mount} after a restart",
            unit.name
        ),
        (false, _) => format!(
            "after a restart the folder is closed until you run {mount}; to mount it at every \
             {when}, run {}",
            Suggestion::cairn("adopt --autostart").path(folder)
        ),
    });
    Ok(())
}
