//! Routes a `cairn pin` request to its operation.

use std::time::Duration;

use serde_json::Value;

use super::format::with_paths;
use super::list::list;
use super::replicate::replicate;
use super::status::{status, totals};
use super::verify::verify;
use crate::protocol::failure::Failure;
use crate::protocol::handler::Progress;
use crate::protocol::released::pins::PinCommand;
use crate::volume::Volume;

/// Executes a `cairn pin` command.
pub(crate) fn execute(
    volume: &Volume,
    command: &PinCommand,
    progress: Progress<'_>,
) -> Result<Value, Failure> {
    // An offline command always waits, because no daemon would continue the work.
    let waits = |wait: &bool| *wait || !volume.is_served();
    match command {
        PinCommand::List { .. } => with_paths(volume, list(volume, command)?),
        PinCommand::Map { path } => super::map::map(volume, path, progress),
        PinCommand::Status { of } if of.is_empty() => Ok(totals(volume)),
        PinCommand::Status { of } => with_paths(volume, status(volume, of)?),
        PinCommand::Verify { of, backend, audit, older_s, wait } => {
            let which = (backend.as_deref(), older_s.map(Duration::from_secs));
            verify(volume, of, which, (*audit, waits(wait)), progress)
        }
        PinCommand::Replicate { of, to: Some(to), wait } => {
            super::replicate_to::replicate_to(volume, of, to, waits(wait), progress)
        }
        PinCommand::Replicate { of, wait, .. } => replicate(volume, of, waits(wait), progress),
        PinCommand::Unpin { of, files, dry_run } => {
            super::unpin::unpin(volume, of, (*files, *dry_run), progress)
        }
    }
}
