//! `cairn sync`: waits until a path has the replicas that its policy requires.

use std::path::PathBuf;

use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::protocol::failure::{ErrorCode, Failure};
use crate::protocol::operations::files::SyncPath;

pub(crate) fn sync(
    path: Option<PathBuf>,
    volume: Option<PathBuf>,
    output: &Output,
) -> Result<(), Failure> {
    let (target, path) = match (path, volume) {
        (Some(path), _) => Target::of_path(&path)?,
        (None, volume) => (Target::of_volume(volume)?, Vec::new()),
    };
    let synced = target.call(&SyncPath { path }, output)?;
    output.fields(&synced, &["path", "result"]);
    match synced.waits {
        Some(text) => Err(Failure::new(ErrorCode::Degraded, text)),
        None => Ok(()),
    }
}
