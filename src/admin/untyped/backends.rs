//! Temporary.
#![allow(warnings)]
use crate::admin::backend::migration::MigrationOptions;
use crate::admin::backend::{drain, heal, loss, membership, migration};
use crate::admin::files::upload::{ArchiveUpload, FileUpload, remove};
use crate::admin::operation::{Context, Registered, register};
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::released::command::Command;
use serde_json::{Value, json};

pub(crate) const GROUPS: &[&[Registered]] = &[];

pub(crate) fn execute(command: Command, context: Context<'_>) -> Result<Value, Failure> {
    let Context { volume, mountpoint, sql: sql_runner, client, progress, .. } = context;
    match command {
        Command::BackendAdd { url } => membership::add(volume, &url, mountpoint),
        Command::BackendSet { id, values } => membership::set(volume, &id, &values, mountpoint),
        Command::BackendTest { url, make } => {
            crate::admin::backend::self_test::test_backend(&url, make)
        }
        Command::BackendRemove { id, force } => membership::remove(volume, &id, force),
        Command::BackendDrain { id, stop, wait } => {
            drain::drain(volume, &id, (stop, wait), progress)
        }
        Command::BackendReadOnly { id, off } => heal::read_only(volume, &id, off),
        Command::BackendRecover { id, wait } => heal::recover(volume, &id, wait, progress),
        Command::BackendImport { id, folder, dry_run } => {
            membership::import(volume, &id, folder.as_deref(), dry_run, progress)
        }
        Command::BackendReplace { old, url, wait, stop } => {
            let options = MigrationOptions { wait, dry_run: false, stop };
            let (pair, at) = ((old.as_str(), url.as_deref()), mountpoint);
            migration::replace(volume, pair, at, options, progress)
        }
        Command::BackendRebalance { wait, dry_run, stop } => {
            migration::rebalance(volume, MigrationOptions { wait, dry_run, stop }, progress)
        }
        Command::Migrate { from, to, path, wait, dry_run, stop } => {
            let options = MigrationOptions { wait, dry_run, stop };
            migration::migrate(volume, (&from, &to), path.as_deref(), options, progress)
        }
        Command::SimulateLoss { ids } => loss::simulate(volume, &ids, progress),
        Command::Heal { backend, path, wait } => {
            heal::heal(volume, backend.as_deref(), path.as_deref(), wait, progress)
        }
        Command::Trim { wait } => heal::trim(volume, wait, progress),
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
