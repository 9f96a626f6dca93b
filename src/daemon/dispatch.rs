//! Routes each request to the operation that implements it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde_json::Value;

use super::state::DaemonState;
use super::unmount::{remount, umount};
use crate::admin::as_user;
use crate::admin::dispatch::dispatch;
use crate::admin::files::access::may_reach;
use crate::admin::files::edit::edit;
use crate::admin::files::upload::{ArchiveUpload, FileUpload, remove};
use crate::admin::operation::Context;
use crate::metadata::EventKind;
use crate::protocol::auth::{Access, CreateToken, DelegateToken, ListTokens, RevokeToken};
use crate::protocol::failure::{Failure, failed};
use crate::protocol::handler::{Expected, Handler, Progress, Seen, Upload};
use crate::protocol::operations::daemon::{
    OpenDashboard, Remount, ServeGateway, ServeHttp, Unmount,
};
use crate::protocol::operations::files::EditFiles;
use crate::protocol::operations::pin_requests::{
    AddPinRequest, AddPinRequests, GetPinRequest, ListPinRequests, RemovePinRequest,
};
use crate::protocol::operations::status::events::ListEvents;
use crate::protocol::operations::status::report::GetStatus;
use crate::protocol::released::command::Command;
use crate::protocol::request::{IntoMessage, Message, Request};
use crate::volume::record_event;

impl DaemonState {
    /// Runs the operations that need the daemon's state, and passes all others to [`dispatch`].
    fn execute(
        &self,
        message: &Message,
        client: i32,
        progress: Progress<'_>,
    ) -> Result<Value, Failure> {
        let volume = self.volume()?;
        let (mountpoint, name_editor) = (self.mountpoint.as_deref(), &self.name_editor);
        let requests = &self.requests;
        match message.name() {
            ListPinRequests::NAME => message.serve(|request| requests.list(&volume, &request)),
            GetPinRequest::NAME => message.serve(|request| requests.get(&volume, &request)),
            AddPinRequest::NAME => {
                message.serve(|request| requests.add_one(&volume, name_editor, request))
            }
            AddPinRequests::NAME => message.serve(|request| requests.add_all(&volume, request)),
            RemovePinRequest::NAME => {
                message.serve(|RemovePinRequest { id }| requests.remove(&volume, name_editor, &id))
            }
            EditFiles::NAME => {
                message.serve(|request| edit(&volume, name_editor, request, progress))
            }
            ServeGateway::NAME | ServeHttp::NAME => {
                Err(failed("this request must be sent as a stream"))
            }
            CreateToken::NAME => message.serve(|request| self.create_token(&volume, request, None)),
            DelegateToken::NAME => message.serve(|request| self.delegate_token(&volume, request)),
            ListTokens::NAME => message.serve(|ListTokens {}| self.list_tokens()),
            RevokeToken::NAME => message.serve(|request| self.revoke_token(&volume, request)),
            OpenDashboard::NAME => message.serve(|OpenDashboard {}| self.sign_in_url()),
            Remount::NAME => {
                message.serve(|request| remount(&volume, mountpoint.is_some(), &request))
            }
            Unmount::NAME => message.serve(|request| {
                umount(&volume, mountpoint, &request, progress)
                    .inspect(|_| self.stop_signal.begin())
            }),
            _ => {
                let context =
                    Context { volume: &volume, mountpoint, sql: &self.sql, client, progress };
                dispatch(message, context)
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
        match command.clone().into_message() {
            Ok(message) => self.call_stream(&message, item),
            Err(failure) => Some(Err(failure)),
        }
    }

    fn call_stream(
        &self,
        message: &Message,
        item: &mut dyn FnMut(Option<Value>) -> bool,
    ) -> Option<Result<Value, Failure>> {
        // Streams run with the owner's permissions, so they are closed to a restricted request.
        if message.user().is_some() {
            return None;
        }
        match message.name() {
            ListEvents::NAME => {
                // `call` reports a request that does not decode.
                let ListEvents { follow, .. } = message.decode().ok()?;
                follow
                    .then(|| message.serve_stream(item, |request, sink| self.follow(request, sink)))
            }
            ServeHttp::NAME => Some(message.serve_stream(item, |ServeHttp { listen }, sink| {
                self.http(listen, sink).map(Some)
            })),
            ServeGateway::NAME => {
                Some(message.serve_stream(item, |request: ServeGateway, sink| {
                    self.gateway(&request, sink).map(Some)
                }))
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

    fn audit(&self, caller: &str, action: &str, outcome: &str) {
        let volume = self.volume.lock().clone();
        if let Some(volume) = volume {
            record_event(&volume, EventKind::HttpChange, action, &format!("{caller}: {outcome}"));
        }
    }
}
