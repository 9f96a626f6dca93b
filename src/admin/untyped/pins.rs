//! Temporary.
#![allow(warnings)]
use crate::admin::files::{info, listing};
use crate::admin::operation::{Context, Registered};
use crate::admin::pin::{list, map, queue, replicate, status, unpin, verify};
use crate::protocol::failure::Failure;
use crate::protocol::released::command::Command;
use serde_json::Value;

pub(crate) const GROUPS: &[&[Registered]] = &[
    info::OPERATIONS,
    listing::OPERATIONS,
    list::OPERATIONS,
    map::OPERATIONS,
    queue::OPERATIONS,
    replicate::OPERATIONS,
    status::OPERATIONS,
    unpin::OPERATIONS,
    verify::OPERATIONS,
];

pub(crate) fn execute(command: Command, context: Context<'_>) -> Result<Value, Failure> {
    let Context { volume, mountpoint, sql: sql_runner, client, progress, .. } = context;
    match command {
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
