//! `cairn status`, and its exit code for monitoring.

pub(super) mod events;
pub(super) mod history;

use super::args::target::MountOrVolume;
use super::client::Target;
use super::output::Output;
use crate::protocol::failure::failed;
use crate::protocol::failure::{ErrorCode, Failure};
use crate::protocol::released::command::Command;
use crate::protocol::safety::StatusReport;
use crate::protocol::status::VolumeState;

pub(super) fn status(target: MountOrVolume, check: bool, output: &Output) -> Result<(), Failure> {
    let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
    let value = target.send(&Command::Status, output)?;
    output.status(&value);
    if !check {
        return Ok(());
    }
    let StatusReport { status, safety } = serde_json::from_value(value).map_err(failed)?;
    if status.state == VolumeState::Ok {
        return Ok(());
    }
    let stuck = safety.conditions.iter().any(|condition| condition.kind.needs_operator());
    Err(Failure::new(if stuck { ErrorCode::Damaged } else { ErrorCode::Degraded }, status.summary))
}
