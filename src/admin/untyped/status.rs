//! Temporary.
#![allow(warnings)]
use crate::admin::files::upload::{ArchiveUpload, FileUpload, remove};
use crate::admin::operation::{Context, Registered, register};
use crate::admin::policy::{preview, rules};
use crate::admin::status::report::status_json;
use crate::admin::status::stats::stats;
use crate::admin::status::{events, history};
use crate::admin::{gc, settings, snapshot};
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::released::command::Command;
use crate::volume::lookup::{resolve, vfs_failure};
use crate::volume::workers::hooks;
use serde_json::{Value, json};

pub(crate) const GROUPS: &[&[Registered]] = &[];

pub(crate) fn execute(command: Command, context: Context<'_>) -> Result<Value, Failure> {
    let Context { volume, mountpoint, sql: sql_runner, client, progress, .. } = context;
    match command {
        Command::Status => Ok(status_json(volume)),
        Command::BackendList => Ok(status_json(volume)["backends"].take()),
        Command::Query { sql, limit, seconds } => {
            sql_runner.query(volume, &sql, (limit, seconds), client)
        }
        Command::Settings => Ok(settings::show(volume)),
        Command::Set { values, policy } => settings::set(volume, &values, &policy, progress),
        Command::PolicyShow { name: Some(name), .. } => rules::show(volume, &name),
        Command::PolicyDefine { name, text } => rules::define(volume, &name, &text),
        Command::PolicyList => Ok(rules::list(volume)),
        Command::PolicyRemove { name } => rules::remove(volume, &name),
        Command::PolicyExplain { path } => rules::explain(volume, &path),
        Command::PolicyShow { path, .. } => {
            let (ino, what) = resolve(volume, path.as_deref().unwrap_or_default())?;
            let policy = volume.vfs.policy_of(ino).map_err(|e| vfs_failure(e, &what))?;
            Ok(json!({ "policy": policy.to_string(), "values": policy }))
        }
        Command::PolicySet { path: None, text, dry_run: true } => {
            preview::preview(volume, &text, progress)
        }
        Command::PolicySet { dry_run: true, .. } => Err(Failure::new(
            ErrorCode::Usage,
            "only a change of the volume's own policy can be looked at before it is made",
        )),
        Command::PolicySet { path: Some(path), text, .. } => {
            rules::set_path(volume, &path, &text, progress)
        }
        Command::PolicySet { path: None, text, .. } => rules::set_volume(volume, &text, progress),
        Command::Events { query, .. } => events::page(volume, &query),
        Command::History { metrics, from, to, points } => {
            history::query(volume, &metrics, (from, to), points)
        }
        // Handled by `stream`.
        Command::HooksTest => Ok(hooks::test(volume)),
        Command::Stats => Ok(json!({ "text": stats(volume) })),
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
