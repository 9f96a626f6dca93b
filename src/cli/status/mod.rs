//! `cairn status`, and its exit code for monitoring.

pub(super) mod events;
pub(super) mod history;

use super::client::Target;
use super::output::Output;
use super::verbs::MountOrVolume;
use crate::api::answers::{StatusReport, VolumeState};
use crate::api::{Command, ErrorCode, Failure};

pub(super) fn status(target: MountOrVolume, check: bool, output: &Output) -> Result<(), Failure> {
    let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
    let value = target.send(&Command::Status, output)?;
    output.status(&value);
    if !check {
        return Ok(());
    }
    let StatusReport { status, safety } = serde_json::from_value(value).map_err(super::failed)?;
    if status.state == VolumeState::Ok {
        return Ok(());
    }
    let stuck = safety.conditions.iter().any(|condition| condition.kind.needs_operator());
    Err(Failure::new(if stuck { ErrorCode::Damaged } else { ErrorCode::Degraded }, status.summary))
}
