//! Routes each request to the operation that implements it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde_json::{Value, json};

use super::gateway::GatewayRequest;
use super::state::DaemonState;
use super::unmount::{remount, umount};
use crate::admin::backend::migration::MigrationOptions;
use crate::admin::backend::{drain, heal, loss, membership, migration};
use crate::admin::backup::transfer;
use crate::admin::checkpoint::{checkpoint, fetch_all};
use crate::admin::files::access::may_reach;
use crate::admin::files::info::{info, sync};
use crate::admin::files::listing;
use crate::admin::files::upload::{ArchiveUpload, FileUpload, remove};
use crate::admin::fsck::fsck;
use crate::admin::pin::{self, queue};
use crate::admin::policy::{preview, rules};
use crate::admin::status::report::status_json;
use crate::admin::status::stats::stats;
use crate::admin::status::{events, history};
use crate::admin::{as_user, conflict, gc, quota, settings, snapshot};
use crate::metadata::EventKind;
use crate::protocol::auth::Access;
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::handler::{Expected, Handler, Progress, Seen, Upload};
use crate::protocol::released::command::Command;
use crate::volume::lookup::{resolve, vfs_failure};
use crate::volume::record_event;
use crate::volume::workers::hooks;

impl DaemonState {
    fn execute(
        &self,
        command: Command,
        client: i32,
        progress: Progress<'_>,
    ) -> Result<Value, Failure> {
        let volume = self.volume()?;
        match command {
            Command::Status => Ok(status_json(&volume)),
            Command::Info { path } => info(&volume, &path),
            Command::List { path, name, limit, after } => {
                listing::list(&volume, &path, name.as_deref(), limit, after.as_deref())
            }
            Command::Cid { path } => {
                let (ino, what) = resolve(&volume, &path)?;
                let link = volume.vfs.link_of(ino).map_err(|e| vfs_failure(e, &what))?;
                Ok(json!({ "cid": link.cid.to_string() }))
            }
            Command::Sync { path } => sync(&volume, &path, progress),
            Command::BackendAdd { url } => {
                membership::add(&volume, &url, self.mountpoint.as_deref())
            }
            Command::BackendSet { id, values } => {
                membership::set(&volume, &id, &values, self.mountpoint.as_deref())
            }
            Command::BackendTest { url, make } => {
                crate::admin::backend::self_test::test_backend(&url, make)
            }
            Command::BackendList => Ok(status_json(&volume)["backends"].take()),
            Command::BackendRemove { id, force } => membership::remove(&volume, &id, force),
            Command::BackendDrain { id, stop, wait } => {
                drain::drain(&volume, &id, (stop, wait), progress)
            }
            Command::BackendReadOnly { id, off } => heal::read_only(&volume, &id, off),
            Command::BackendRecover { id, wait } => heal::recover(&volume, &id, wait, progress),
            Command::BackendImport { id, folder, dry_run } => {
                membership::import(&volume, &id, folder.as_deref(), dry_run, progress)
            }
            Command::BackendExport { id, fd, version } => {
                let out = transfer::client_file(client, fd, true)?;
                transfer::export_backend(&volume, &id, out, version, progress)
            }
            Command::BackendReplace { old, url, wait, stop } => {
                let options = MigrationOptions { wait, dry_run: false, stop };
                let (pair, at) = ((old.as_str(), url.as_deref()), self.mountpoint.as_deref());
                migration::replace(&volume, pair, at, options, progress)
            }
            Command::BackendRebalance { wait, dry_run, stop } => {
                migration::rebalance(&volume, MigrationOptions { wait, dry_run, stop }, progress)
            }
            Command::Migrate { from, to, path, wait, dry_run, stop } => {
                let options = MigrationOptions { wait, dry_run, stop };
                migration::migrate(&volume, (&from, &to), path.as_deref(), options, progress)
            }
            Command::Query { sql, limit, seconds } => {
                self.sql.query(&volume, &sql, (limit, seconds), client)
            }
            Command::SimulateLoss { ids } => loss::simulate(&volume, &ids, progress),
            Command::Heal { backend, path, wait } => {
                heal::heal(&volume, backend.as_deref(), path.as_deref(), wait, progress)
            }
            Command::Trim { wait } => heal::trim(&volume, wait, progress),
            Command::Settings => Ok(settings::show(&volume)),
            Command::Set { values, policy } => settings::set(&volume, &values, &policy, progress),
            Command::PolicyShow { name: Some(name), .. } => rules::show(&volume, &name),
            Command::PolicyDefine { name, text } => rules::define(&volume, &name, &text),
            Command::PolicyList => Ok(rules::list(&volume)),
            Command::PolicyRemove { name } => rules::remove(&volume, &name),
            Command::PolicyExplain { path } => rules::explain(&volume, &path),
            Command::PolicyShow { path, .. } => {
                let (ino, what) = resolve(&volume, path.as_deref().unwrap_or_default())?;
                let policy = volume.vfs.policy_of(ino).map_err(|e| vfs_failure(e, &what))?;
                Ok(json!({ "policy": policy.to_string(), "values": policy }))
            }
            Command::PolicySet { path: None, text, dry_run: true } => {
                preview::preview(&volume, &text, progress)
            }
            Command::PolicySet { dry_run: true, .. } => Err(Failure::new(
                ErrorCode::Usage,
                "only a change of the volume's own policy can be looked at before it is made",
            )),
            Command::PolicySet { path: Some(path), text, .. } => {
                rules::set_path(&volume, &path, &text, progress)
            }
            Command::PolicySet { path: None, text, .. } => {
                rules::set_volume(&volume, &text, progress)
            }
            Command::Pin { pin } => pin::execute(&volume, &pin, progress),
            Command::Queue { queue } => queue::execute(&volume, &queue, progress),
            Command::Requests { request } => {
                self.requests.execute(&volume, &self.name_editor, request)
            }
            Command::Snapshot { snapshot } => snapshot::execute(&volume, &snapshot, progress),
            Command::QuotaSet { path, bytes, inodes } => quota::set(&volume, &path, bytes, inodes),
            Command::QuotaShow { path } => quota::show(&volume, &path),
            Command::QuotaList { path } => quota::list(&volume, &path),
            Command::QuotaRemove { path } => quota::remove(&volume, &path),
            Command::Export { path, fd, version, metadata } => {
                let out = transfer::client_file(client, fd, true)?;
                transfer::export(&volume, &path, out, version, metadata, progress)
            }
            Command::Import { path, fd } => {
                let input = transfer::client_file(client, fd, false)?;
                transfer::import(&volume, &path, input, progress)
            }
            Command::Checkpoint { base, now } => {
                // An offline command closes the volume right away, so it cannot wait for the
                // interval.
                let at_once = now || base || !volume.is_served();
                checkpoint(&volume, base, at_once, progress)
            }
            Command::Fsck { repair, deep } => fsck(&volume, repair, deep, progress),
            Command::Events { query, .. } => events::page(&volume, &query),
            Command::History { metrics, from, to, points } => {
                history::query(&volume, &metrics, (from, to), points)
            }
            // Handled by `stream`.
            Command::Gateway { .. } | Command::Http { .. } => {
                Err(failed("what serves is answered by a stream"))
            }
            Command::Gc { id, run, no_grace } => gc::gc(&volume, id, (run, no_grace), progress),
            Command::TrashList { after, limit } => gc::trash_list(&volume, after, limit),
            Command::TrashRestore { cid, path } => gc::trash_restore(&volume, &cid, &path),
            Command::HooksTest => Ok(hooks::test(&volume)),
            Command::Token { token } => self.token(&volume, token),
            Command::Open => self.open(),
            Command::Stats => Ok(json!({ "text": stats(&volume) })),
            Command::Fetch => fetch_all(&volume, progress),
            Command::Remount { read_only, access_times } => {
                remount(&volume, self.mountpoint.is_some(), read_only, access_times)
            }
            Command::Umount { force, timeout_s } => {
                let mountpoint = self.mountpoint.as_deref();
                let answer = umount(&volume, mountpoint, force, timeout_s, progress)?;
                self.stop_signal.begin();
                Ok(answer)
            }
        }
    }
}

impl Handler for DaemonState {
    fn handle(
        &self,
        command: Command,
        client: i32,
        progress: Progress<'_>,
    ) -> Result<Value, Failure> {
        let is_status = command == Command::Status;
        let answer = self.execute(command, client, progress);
        if !is_status {
            self.completed_commands.fetch_add(1, Ordering::Release);
        }
        answer
    }

    fn extension(&self, request: Value) -> Result<Value, Failure> {
        if request.get("as_user").is_some() {
            let request =
                serde_json::from_value(request).map_err(crate::protocol::failure::usage)?;
            let run = |command| self.handle(command, 0, &mut |_| {});
            return as_user::execute(self.volume()?.as_ref(), request, run);
        }
        let request = serde_json::from_value(request).map_err(crate::protocol::failure::usage)?;
        let answer = conflict::handle(self.volume()?.as_ref(), request);
        self.completed_commands.fetch_add(1, Ordering::Release);
        answer
    }

    fn seen(&self) -> Option<Seen> {
        let volume = self.volume().ok()?;
        let completed_commands = self.completed_commands.load(Ordering::Acquire);
        Some([completed_commands, volume.namespace.commits(), volume.vfs.changes()])
    }

    fn stream(
        &self,
        command: &Command,
        item: &mut dyn FnMut(Option<Value>) -> bool,
    ) -> Option<Result<Value, Failure>> {
        match command {
            Command::Events { query, follow: true } => Some(self.follow(query, item)),
            Command::Http { listen } => Some(self.http(*listen, item)),
            Command::Gateway { listen, tokens, tls, insecure, all } => {
                let tls = tls.as_ref().map(|(cert, key)| (cert, key));
                let (tokens, insecure, all) = (tokens.as_ref(), *insecure, *all);
                let wanted = GatewayRequest { listen, tokens, tls, insecure, all };
                Some(self.gateway(&wanted, item))
            }
            _ => None,
        }
    }

    fn upload(
        &self,
        path: &[u8],
        expected: Expected,
        access: &Access,
    ) -> Result<Box<dyn Upload>, Failure> {
        let volume = self.volume()?;
        may_reach(&volume, access, path)?;
        FileUpload::begin(volume, Arc::clone(&self.name_editor), (path, access), expected)
    }

    fn unpack(&self, path: &[u8]) -> Result<Box<dyn Upload>, Failure> {
        ArchiveUpload::begin(self.volume()?, path)
    }

    fn remove(&self, path: &[u8], expected: &Expected, access: &Access) -> Result<(), Failure> {
        let volume = self.volume()?;
        may_reach(&volume, access, path)?;
        remove(&volume, &self.name_editor, (path, access), expected)
    }

    fn audit(&self, who: &str, what: &str, outcome: &str) {
        let volume = self.volume.lock().clone();
        if let Some(volume) = volume {
            record_event(&volume, EventKind::HttpChange, what, &format!("{who}: {outcome}"));
        }
    }
}
