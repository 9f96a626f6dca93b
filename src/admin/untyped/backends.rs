//! Temporary.
#![allow(warnings)]
use crate::admin::backend::{drain, heal, loss, membership, migration, self_test};
use crate::admin::files::upload::{ArchiveUpload, FileUpload, remove};
use crate::admin::operation::{Context, Registered, register};
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::released::command::Command;
use serde_json::{Value, json};

pub(crate) const GROUPS: &[&[Registered]] = &[
    drain::OPERATIONS,
    heal::OPERATIONS,
    loss::OPERATIONS,
    membership::OPERATIONS,
    migration::OPERATIONS,
    self_test::OPERATIONS,
];

pub(crate) fn execute(command: Command, context: Context<'_>) -> Result<Value, Failure> {
    let Context { volume, mountpoint, sql: sql_runner, client, progress, .. } = context;
    match command {
        other => super::maintenance::execute(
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
