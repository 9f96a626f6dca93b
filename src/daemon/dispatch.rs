//! Routes each request to the operation that implements it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde_json::Value;

use super::gateway::GatewayRequest;
use super::state::DaemonState;
use super::unmount::{remount, umount};
use crate::admin::as_user;
use crate::admin::dispatch::dispatch;
use crate::admin::files::access::may_reach;
use crate::admin::files::upload::{ArchiveUpload, FileUpload, remove};
use crate::admin::operation::Context;
use crate::metadata::EventKind;
use crate::protocol::auth::Access;
use crate::protocol::failure::{Failure, failed};
use crate::protocol::handler::{Expected, Handler, Progress, Seen, Upload};
use crate::protocol::operations::status::report::GetStatus;
use crate::protocol::released::adapter::to_command;
use crate::protocol::released::command::Command;
use crate::protocol::request::{IntoMessage, Message, Request};
use crate::volume::record_event;

impl DaemonState {
    fn execute(
        &self,
        message: &Message,
        client: i32,
        progress: Progress<'_>,
    ) -> Result<Value, Failure> {
        let volume = self.volume()?;
        if let Ok(command) = to_command(message) {
            match command {
                Command::Requests { request } => {
                    return { self.requests.execute(&volume, &self.name_editor, request) };
                }
                Command::Gateway { .. } | Command::Http { .. } => {
                    return { Err(failed("what serves is answered by a stream")) };
                }
                Command::Token { token } => return self.token(&volume, token),
                Command::Open => return self.open(),
                Command::Remount { read_only, access_times } => {
                    return { remount(&volume, self.mountpoint.is_some(), read_only, access_times) };
                }
                Command::Umount { force, timeout_s } => {
                    return {
                        let mountpoint = self.mountpoint.as_deref();
                        let answer = umount(&volume, mountpoint, force, timeout_s, progress)?;
                        self.stop_signal.begin();
                        Ok(answer)
                    };
                }
                _ => {}
            }
        }
        let context = Context {
            volume: &volume,
            mountpoint: self.mountpoint.as_deref(),
            name_editor: &self.name_editor,
            sql: &self.sql,
            client,
            progress,
        };
        dispatch(message, context)
    }
}

impl Handler for DaemonState {
    fn handle(
        &self,
        command: Command,
        client: i32,
        progress: Progress<'_>,
    ) -> Result<Value, Failure> {
        self.call(&command.into_message()?, client, progress)
    }

    fn call(
        &self,
        message: &Message,
        client: i32,
        progress: Progress<'_>,
    ) -> Result<Value, Failure> {
        if let Some(user) = message.user() {
            let run = || self.call(&message.clone().with_user(None), client, progress);
            return as_user::execute(self.volume()?.as_ref(), user, message, run);
        }
        let response = self.execute(message, client, progress);
        if message.name() != GetStatus::NAME {
            self.completed_commands.fetch_add(1, Ordering::Release);
        }
        response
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
