//! Temporary.
#![allow(warnings)]
use crate::admin::backup::transfer;
use crate::admin::operation::{Context, Registered, register};
use crate::admin::{checkpoint, conflict, fsck, gc, snapshot};
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::released::command::Command;
use serde_json::{Value, json};

pub(crate) const GROUPS: &[&[Registered]] = &[
    checkpoint::OPERATIONS,
    conflict::OPERATIONS,
    fsck::OPERATIONS,
    gc::OPERATIONS,
    snapshot::OPERATIONS,
    transfer::OPERATIONS,
];

pub(crate) fn execute(command: Command, context: Context<'_>) -> Result<Value, Failure> {
    let Context { volume, mountpoint, sql: sql_runner, client, progress, .. } = context;
    match command {
        other => Err(failed("unknown")),
    }
}
