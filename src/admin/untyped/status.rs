//! Temporary.
#![allow(warnings)]
use crate::admin::operation::{Context, Registered};
use crate::admin::status::{events, history, report, stats};
use crate::admin::{policy, settings, sql};
use crate::protocol::failure::Failure;
use crate::protocol::released::command::Command;
use serde_json::Value;

pub(crate) const GROUPS: &[&[Registered]] = &[
    report::OPERATIONS,
    events::OPERATIONS,
    history::OPERATIONS,
    stats::OPERATIONS,
    sql::OPERATIONS,
    settings::OPERATIONS,
    policy::rules::OPERATIONS,
    policy::explain::OPERATIONS,
];

pub(crate) fn execute(command: Command, context: Context<'_>) -> Result<Value, Failure> {
    let Context { volume, mountpoint, sql: sql_runner, client, progress, .. } = context;
    match command {
        other => super::pins::execute(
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
