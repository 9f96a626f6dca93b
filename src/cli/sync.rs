//! `cairn sync`: waits until a path has the replicas that its policy requires.

use std::path::PathBuf;

use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::protocol::failure::{ErrorCode, Failure};
use crate::protocol::released::command::Command;

pub(crate) fn sync(
    path: Option<PathBuf>,
    volume: Option<PathBuf>,
    output: &Output,
) -> Result<(), Failure> {
    let (target, path) = match (path, volume) {
        (Some(path), _) => Target::of_path(&path)?,
        (None, volume) => (Target::of_volume(volume)?, Vec::new()),
    };
    let value = target.send(&Command::Sync { path }, output)?;
    output.fields(&value, &["path", "result"]);
    match value["waits"].as_str() {
        Some(text) => Err(Failure::new(ErrorCode::Degraded, text)),
        None => Ok(()),
    }
}
