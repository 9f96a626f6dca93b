//! Temporary.
#![allow(warnings)]
use crate::admin::backup::transfer;
use crate::admin::checkpoint::{checkpoint, fetch_all};
use crate::admin::fsck::fsck;
use crate::admin::operation::{Context, Registered, register};
use crate::admin::{gc, settings, snapshot};
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::released::command::Command;
use serde_json::{Value, json};

pub(crate) const GROUPS: &[&[Registered]] = &[];

pub(crate) fn execute(command: Command, context: Context<'_>) -> Result<Value, Failure> {
    let Context { volume, mountpoint, sql: sql_runner, client, progress, .. } = context;
    match command {
        Command::BackendExport { id, fd, version } => {
            let out = transfer::client_file(client, fd, true)?;
            transfer::export_backend(volume, &id, out, version, progress)
        }
        Command::Snapshot { snapshot } => snapshot::execute(volume, &snapshot, progress),
        Command::Export { path, fd, version, metadata } => {
            let out = transfer::client_file(client, fd, true)?;
            transfer::export(volume, &path, out, version, metadata, progress)
        }
        Command::Import { path, fd } => {
            let input = transfer::client_file(client, fd, false)?;
            transfer::import(volume, &path, input, progress)
        }
        Command::Checkpoint { base, now } => {
            // An offline command closes the volume right away, so it cannot wait for the
            // interval.
            let at_once = now || base || !volume.is_served();
            checkpoint(volume, base, at_once, progress)
        }
        Command::Fsck { repair, deep } => fsck(volume, repair, deep, progress),
        Command::Gc { id, run, no_grace } => gc::gc(volume, id, (run, no_grace), progress),
        Command::TrashList { after, limit } => gc::trash_list(volume, after, limit),
        Command::TrashRestore { cid, path } => gc::trash_restore(volume, &cid, &path),
        Command::Fetch => fetch_all(volume, progress),
        other => Err(failed("unknown")),
    }
}
