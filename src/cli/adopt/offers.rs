//! The optional set-up that is offered for a folder: a systemd unit that mounts it at
//! each login or boot, and daily snapshots.

use std::path::Path;

use cairnfs_admin::schedule::daily::{self, RETENTION_DAYS};
use cairnfs_archive::backup::schedule::ScheduleTask;
use cairnfs_base::types::Suggestion;
use cairnfs_base::types::error::{Error, Result, failed};
use cairnfs_volume::config::Settings;
use cairnfs_volume::mountpoint::memory::remember;
use cairnfs_volume::protocol::operations::schedule::SetSchedule;
use cairnfs_volume::settings::protections::Protections;

use crate::cli::client::Target;
use crate::cli::mount::unit::{Unit, boot_or_login, check_program, has_systemd};
use crate::cli::output::{Output, propose};

fn autostart_error(error: std::io::Error) -> Error {
    failed(format!("cannot set up the mount at {}: {error}", boot_or_login()))
}

/// Asks whether to mount the folder automatically. Returns `false` without asking if its unit is
/// enabled already, or if it cannot have one.
pub(crate) fn wants_autostart(folder: &Path) -> Result<bool> {
    let is_enabled = Unit::of(folder).map_err(autostart_error)?.is_enabled();
    if is_enabled || !has_systemd() || check_program().is_err() {
        return Ok(false);
    }
    propose(&format!("Mount it at every {}, and again after a crash?", boot_or_login()))
        .map_err(failed)
}

/// Records which volume the folder has, and enables the systemd unit that mounts it.
pub(crate) fn enable_autostart(folder: &Path, volume: &Path) -> Result<()> {
    remember(folder, volume).and_then(|()| Unit::of(folder)?.enable()).map_err(autostart_error)
}

/// Returns the note that says how the folder is mounted again after a restart.
pub(crate) fn describe_autostart(folder: &Path, volume: &Path) -> Result<String> {
    let unit = Unit::of(folder).map_err(autostart_error)?;
    let when = boot_or_login();
    let mount = Suggestion::cairn("mount").path(folder).on(volume);
    Ok(match (unit.is_enabled(), has_systemd()) {
        (true, true) => format!("{} mounts it at every {when}", unit.name),
        (true, false) => format!(
            "{} is enabled, but systemd is not running; without it, run {mount} after a restart",
            unit.name
        ),
        (false, false) => format!("after a restart the folder is closed until you run {mount}"),
        (false, true) => format!(
            "after a restart the folder is closed until you run {mount}; to mount it at every \
             {when}, run {}",
            Suggestion::cairn("adopt --autostart").path(folder)
        ),
    })
}

/// Returns whether the volume has no schedule of snapshots, not even a disabled one. The volume need
/// not exist yet.
pub(super) fn lacks_snapshots(volume: &Path) -> Result<bool> {
    let schedules = Settings::load(volume).map(|settings| settings.schedules).unwrap_or_default();
    let disabled = Protections::disabled(volume)?.schedules;
    Ok(schedules
        .iter()
        .chain(&disabled)
        .all(|schedule| schedule.task != ScheduleTask::Snapshot && schedule.name != daily::NAME))
}

/// Asks whether to take daily snapshots. Returns `false` without asking if the volume has such a
/// schedule already.
pub(crate) fn wants_snapshots(volume: &Path) -> Result<bool> {
    if !lacks_snapshots(volume)? {
        return Ok(false);
    }
    propose(&format!("Keep a snapshot of each day for {RETENTION_DAYS} days?")).map_err(failed)
}

/// Adds a schedule that takes a snapshot every day, and keeps `RETENTION_DAYS` of them.
pub(crate) fn schedule_snapshots(volume: &Path, output: &Output) -> Result<()> {
    let request = SetSchedule { schedule: daily::spec(), replace: false };
    Target::of_volume(Some(volume.to_owned()))?.call(&request, output)?;
    daily::mark(volume)?;

    let name = daily::NAME;
    output.note(&format!("the schedule \"{name}\" keeps snapshots for {RETENTION_DAYS} days"));
    Ok(())
}
