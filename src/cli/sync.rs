//! `cairn sync`: waits until a path has the replicas that its policy requires.

use std::path::{Path, PathBuf};

use cairnfs_base::types::error::{Error, ErrorCode, Result};
use cairnfs_replication::WriteResult;
use cairnfs_volume::file_names::printable_once;
use cairnfs_volume::protocol::operations::files::SyncPath;

use crate::cli::client::{Target, TargetPath};
use crate::cli::output::Output;

pub(crate) fn sync(path: Option<&Path>, volume: Option<PathBuf>, output: &Output) -> Result<()> {
    let TargetPath { target, path } = Target::of_path_or_root(path, volume)?;
    let synced = target.call(&SyncPath { path }, output)?;
    // `waits` explains why the required copies could not be made.
    if let Some(text) = &synced.waits {
        output.printed_json(&synced);
        return Err(Error::new(ErrorCode::Degraded, text.clone()));
    }

    let subject = match synced.path.trim_start_matches('/') {
        "" => "the volume".to_owned(),
        path => format!("/{}", printable_once(path)),
    };

    let outcome = match synced.result {
        WriteResult::TargetAchieved => "it has the target number of copies",
        WriteResult::QuorumAchieved => {
            "it has the copies that the durability level requires, but may be below the target \
             (`cairn status`)"
        }
        WriteResult::BelowQuorum | WriteResult::NoReplication => {
            "it is saved on this disk, and the durability level waits for no other copy"
        }
    };
    output.sentence(&synced, &format!("Synced {subject}: {outcome}."));
    Ok(())
}
