//! Gets the status of a volume, and judges it for `--check`.
//!
//! The volume reports its own state. Only a client can see a dead mount, which is a mountpoint
//! whose daemon has exited, so that condition is added here.

use std::path::Path;

use cairnfs_base::types::Suggestion;
use cairnfs_base::types::error::{ErrorCode, Result};
use cairnfs_volume::protocol::operations::status::report::{GetStatus, VolumeState};
use cairnfs_volume::protocol::operations::status::volume::VolumeStatus;

use crate::cli::client::Target;
use crate::cli::output::{Output, shown};

/// Requests the volume's status, and adds a dead mount to it if there is one.
pub(super) fn query(target: &Target, output: &Output) -> Result<VolumeStatus> {
    let dead_mount = target.dead_mount();
    let mut status = target.call(&GetStatus {}, output)?;
    if let Some(mountpoint) = dead_mount {
        report_dead_mount(&mut status, &mountpoint, target.volume());
    }
    Ok(status)
}

/// Puts a dead mount first in the summary, and makes mounting again the next step.
fn report_dead_mount(status: &mut VolumeStatus, mountpoint: &Path, volume: &Path) {
    let problem =
        format!("The daemon of {} has exited, so no file opens there.", shown(mountpoint));
    if status.state == VolumeState::Ok {
        status.state = VolumeState::Degraded;
        status.summary = problem;
    } else {
        status.summary = format!("{problem} {}", status.summary);
    }

    status.safety.awaits_disk = false;
    let mount = Suggestion::cairn("mount").path(mountpoint).on(volume);
    status.next_step = Some(format!("Run {mount}; daemon.log in the volume may have the cause."));
}

/// Returns the error code with which `--check` fails, or `None` if it passes.
pub(super) fn check_failure_code(status: &VolumeStatus) -> Option<ErrorCode> {
    if status.state == VolumeState::Ok {
        return None;
    }

    let mut conditions = status.safety.conditions.iter();
    let needs_operator = conditions.any(|condition| condition.kind.needs_operator());
    let code = if needs_operator { ErrorCode::Damaged } else { ErrorCode::Degraded };
    Some(code)
}

/// Returns the state as text output shows it. A volume that only waits for a removable disk, as on
/// a laptop, gets a label that does not read as an emergency.
pub(super) fn state_label(status: &VolumeStatus) -> &'static str {
    if status.awaits_disk() { "waiting for a disk" } else { status.state.as_str() }
}
