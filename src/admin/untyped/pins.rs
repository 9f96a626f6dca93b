//! Temporary.
#![allow(warnings)]
use crate::admin::files::info::{info, sync};
use crate::admin::files::listing;
use crate::admin::operation::{Context, Registered, register};
use crate::admin::pin::{self, queue};
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::released::command::Command;
use crate::volume::lookup::{resolve, vfs_failure};
use serde_json::{Value, json};

pub(crate) const GROUPS: &[&[Registered]] = &[];

pub(crate) fn execute(command: Command, context: Context<'_>) -> Result<Value, Failure> {
    let Context { volume, mountpoint, sql: sql_runner, client, progress, .. } = context;
    match command {
        Command::Info { path } => info(volume, &path),
        Command::List { path, name, limit, after } => {
            listing::list(volume, &path, name.as_deref(), limit, after.as_deref())
        }
        Command::Cid { path } => {
            let (ino, what) = resolve(volume, &path)?;
            let link = volume.vfs.link_of(ino).map_err(|e| vfs_failure(e, &what))?;
            Ok(json!({ "cid": link.cid.to_string() }))
        }
        Command::Sync { path } => sync(volume, &path, progress),
        Command::Pin { pin } => pin::execute(volume, &pin, progress),
        Command::Queue { queue } => queue::execute(volume, &queue, progress),
        other => super::backends::execute(
            other,
            Context {
                volume,
                mountpoint,
                sql: sql_runner,
                client,
                progress,
                name_editor: context.name_editor,
            },
        ),
    }
}
