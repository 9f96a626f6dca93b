//! The HTTP routes that the other nodes of a cluster call.
//!
//! Every request carries a member's bearer token. If this node has a store, those routes also admit
//! guests that have registered a token in etcd.
//!
//! Most calls are a JSON [`PeerRequest`]. Journal records, uploads, blocks and forwarded mounts
//! have routes of their own. A node that cannot execute a request because it does not lead replies
//! [`Reply::NotLeader`], which tells the caller that it is safe to retry.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Path, Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use bytes::Bytes;
use cairnfs_admin::remote::admit_forwarded;
use cairnfs_backends::ErrorKind;
use cairnfs_backends::node::auth::credentials::bearer_token;
use cairnfs_backends::peer::members::STORE_PATH;
use cairnfs_backends::peer::wire::ErrorBody;
use cairnfs_base::types::Ino;
use cairnfs_base::types::error::{Error, ErrorCode, Result, failed, usage};
use cairnfs_metadata::EventKind;
use cairnfs_replication::voting::await_backlog;
use cairnfs_vfs::forward::{PROTOCOL_VERSION, serve};
use cairnfs_volume::protocol::handler::Written;
use cairnfs_volume::protocol::request::{Message, encode};
use cairnfs_volume::record_event;
use cairnfs_volume::settings::credentials::open_backends;
use cid::multibase::Base;
use futures_util::StreamExt;
use serde_json::Value;
use tokio::sync::Semaphore;

use super::client::chunks_of;
use super::messages::{
    BLOCK_PATH, MOUNT_PATH, PeerRequest, Position, RECORD_PATH, REQUEST_PATH, Reply, TARGET_HEADER,
    UPLOAD_PATH, UploadTarget, Uploaded,
};
use crate::daemon::cluster::elector::Elector;
use crate::daemon::placement::may_be_forwarded;

/// The time for which the leader holds a request for changes while there are none.
const CHANGE_WAIT: Duration = Duration::from_secs(1);
/// An upload fails after this long without data.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_mins(2);
const MAX_BODY_BYTES: usize = 256 << 20;
/// Maximum number of forwarded requests at a time. Threads must remain for records and blocks.
const MAX_FORWARDED: usize = 20;

#[derive(Clone)]
struct Server {
    elector: Arc<Elector>,
    /// Limits the forwarded requests to [`MAX_FORWARDED`].
    forward_permits: Arc<Semaphore>,
}

/// Returns the routes of the peer server, and those of this node's store if it has one.
pub(crate) fn router(elector: Arc<Elector>, store: Option<Router>) -> Router {
    let server = Server { elector, forward_permits: Arc::new(Semaphore::new(MAX_FORWARDED)) };
    let store =
        store.map(|routes| routes.layer(from_fn_with_state(server.clone(), admit_to_store)));
    let peers = Router::new()
        .route(REQUEST_PATH, post(handle_request))
        .route(RECORD_PATH, post(handle_record))
        .route(UPLOAD_PATH, post(handle_upload))
        .route(&format!("{BLOCK_PATH}{{cid}}"), get(handle_block))
        .route(&format!("{MOUNT_PATH}{{version}}"), post(handle_mount))
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(from_fn_with_state(server.clone(), authenticate))
        .with_state(server);
    match store {
        Some(store) => peers.nest_service(STORE_PATH, store),
        None => peers,
    }
}

/// Admits members and guests to the store's routes.
async fn admit_to_store(State(server): State<Server>, request: Request, next: Next) -> Response {
    let node = &server.elector.node;
    if bearer_token(request.headers()).is_some_and(|token| node.access.admits(token, &node.view()))
    {
        return next.run(request).await;
    }

    // This node may be about to learn the token from etcd. So the error is `Unavailable`: after
    // `Denied`, the client would take the store for read-only.
    let message = "it does not know the caller as a node of its cluster".to_owned();
    let body = ErrorBody { kind: ErrorKind::Unavailable.as_str().to_owned(), message };
    (StatusCode::UNAUTHORIZED, Json(body)).into_response()
}

/// Admits only members to the peer routes.
async fn authenticate(State(server): State<Server>, request: Request, next: Next) -> Response {
    if bearer_token(request.headers()).is_some_and(|token| server.elector.node.is_member(token)) {
        return next.run(request).await;
    }
    StatusCode::UNAUTHORIZED.into_response()
}

impl Server {
    /// Runs `work` on a thread that may block.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Elector) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let elector = Arc::clone(&self.elector);
        tokio::task::spawn_blocking(move || work(&elector)).await.map_err(failed)?
    }

    /// Waits briefly for a change after `last_seen`, and returns the leader's position. Returns
    /// `None` unless this node leads throughout.
    async fn await_change(&self, last_seen: Option<Position>) -> Option<Position> {
        let epoch = self.elector.node.leading_epoch()?;
        let vfs = Arc::clone(&self.elector.state.volume().ok()?.vfs);
        if let Some(last_seen) = last_seen
            && last_seen.epoch == epoch
        {
            let published = vfs.journal().await_published(last_seen.published);
            // After a timeout, the caller gets the unchanged position.
            drop(tokio::time::timeout(CHANGE_WAIT, published).await);
        }

        if self.elector.node.leading_epoch() != Some(epoch) {
            return None;
        }
        Some(Position { epoch, published: vfs.journal().published() })
    }

    /// Returns the journal's *watermark*, the position that all in-sync stores have reached, if
    /// this node is the active leader.
    fn watermark(&self) -> Reply {
        if self.elector.node.leading_epoch().is_none() {
            return Reply::NotLeader;
        }
        match self.elector.state.volume() {
            Ok(volume) if !volume.registry.is_passive() => {
                encode(&volume.vfs.journal().watermark()).into()
            }
            _ => Reply::NotLeader,
        }
    }

    /// Runs a request for the leader once a permit is free.
    async fn run_forwarded(&self, request: PeerRequest) -> Reply {
        let permit = Arc::clone(&self.forward_permits).acquire_owned().await;
        if !self.elector.accepts_changes() {
            return Reply::NotLeader;
        }
        let run = move |elector: &Elector| {
            let _permit = permit;
            run_on_leader(elector, request)
        };
        self.blocking(run).await.into()
    }

    /// Writes a request body to the target that its headers name.
    async fn receive_upload(&self, headers: &HeaderMap, body: Body) -> Result<Value> {
        let target = upload_target(headers)?;
        let mut upload = self.blocking(move |elector| elector.state.upload_here(&target)).await?;
        let mut chunks = body.into_data_stream();
        loop {
            let next_chunk = match tokio::time::timeout(UPLOAD_IDLE_TIMEOUT, chunks.next()).await {
                Ok(chunk) => chunk.transpose().map_err(failed),
                Err(elapsed) => Err(failed(elapsed)),
            };

            // Even a failed upload is dropped on a blocking thread, because that removes a file.
            let step = self.blocking(move |_| match next_chunk? {
                Some(chunk) => {
                    upload.write(&chunk)?;
                    Ok(ControlFlow::Continue(upload))
                }
                None => Ok(ControlFlow::Break(upload.finish()?)),
            });
            match step.await? {
                ControlFlow::Break(Written { info, tag, is_new }) => {
                    return encode(&Uploaded { info, tag, is_new });
                }
                ControlFlow::Continue(unfinished) => upload = unfinished,
            }
        }
    }
}

/// Decodes the target of an upload, which is JSON in base64.
fn upload_target(headers: &HeaderMap) -> Result<UploadTarget> {
    let header = headers.get(TARGET_HEADER).and_then(|value| value.to_str().ok());
    let decoded = Base::Base64Url.decode(header.unwrap_or_default());
    let json = decoded.map_err(|error| usage(error.to_string()))?;
    serde_json::from_slice(&json).map_err(usage)
}

/// Fails unless this node could lead, and the backends accept its writes.
fn check_writes(elector: &Elector) -> Result<Value> {
    let force = false;
    elector.check_candidate(force)?;
    encode(&elector.state.volume()?.probe_writes()?)
}

/// Runs a request that changes the volume.
fn run_on_leader(elector: &Elector, request: PeerRequest) -> Result<Value> {
    let state = &elector.state;
    match request {
        PeerRequest::Call(request) => {
            let message = Message::from_wire(request)?;
            if !may_be_forwarded(&message) {
                return Err(Error::new(ErrorCode::Denied, "this operation cannot be forwarded"));
            }
            let node = &elector.node;
            admit_forwarded(&*state.volume()?, &message, &node.id, node.exposure.trusts_members())?;
            // The request comes from no local process.
            let client = 0;
            state.call_here(&message, client, &mut |_| {})
        }
        PeerRequest::Remove(target) => encode(&state.remove_here(&target)?),
        PeerRequest::CheckUpload(target) => state.upload_here(&target).map(|_| Value::Null),
        PeerRequest::Audit { action, detail } => {
            record_event(&*state.volume()?, EventKind::HttpChange, &action, &detail);
            Ok(Value::Null)
        }
        PeerRequest::Repair(damage) => {
            state.volume()?.replicator.repair_reported(&damage);
            Ok(Value::Null)
        }
        PeerRequest::Publish => {
            let volume = state.volume()?;
            volume.await_replay()?;
            volume.vfs.commit_all()?;
            await_backlog(&volume.replicator)?;
            encode(&volume.vfs.sync_directory(Ino::ROOT)?)
        }
        PeerRequest::HandOver(successor) => encode(&elector.hand_over(&successor)?),
        _ => Err(usage("this request is not for the leader")),
    }
}

/// Dispatches a [`PeerRequest`].
async fn handle_request(State(server): State<Server>, body: Bytes) -> Json<Reply> {
    let result = match serde_json::from_slice(&body) {
        Err(error) => Err(usage(format!("{error}; do all nodes run the same version of cairn?"))),
        Ok(PeerRequest::State) => server.blocking(|elector| encode(&elector.describe()?)).await,
        Ok(PeerRequest::CheckCandidate { force }) => {
            server.blocking(move |elector| encode(&elector.check_candidate(force)?)).await
        }
        Ok(PeerRequest::CheckWrites) => server.blocking(check_writes).await,
        Ok(PeerRequest::Settings { known }) => {
            let offer = move |elector: &Elector| {
                let volume = elector.state.volume()?;
                encode(&elector.settings.offer(&elector.node, &volume, known.as_deref())?)
            };
            server.blocking(offer).await
        }
        Ok(PeerRequest::FetchSettings) => {
            server.blocking(|elector| encode(&elector.fetch_settings()?)).await
        }
        Ok(PeerRequest::OpenBackends) => {
            server.blocking(|elector| encode(&open_backends(&*elector.state.volume()?))).await
        }
        Ok(PeerRequest::Leave) => server.blocking(|elector| encode(&elector.leave()?)).await,
        Ok(PeerRequest::Keyring { known }) => {
            server.blocking(move |elector| encode(&elector.keyring_unless(known.as_deref())?)).await
        }
        Ok(PeerRequest::FetchKeys) => {
            server.blocking(|elector| encode(&elector.fetch_keys()?)).await
        }
        Ok(PeerRequest::Watermark) => return Json(server.watermark()),
        Ok(PeerRequest::AwaitChange(last_seen)) => match server.await_change(last_seen).await {
            Some(position) => encode(&position),
            None => return Json(Reply::NotLeader),
        },
        Ok(request) => return Json(server.run_forwarded(request).await),
    };
    Json(result.into())
}

/// Stores a journal record that the leader has sent to this follower.
async fn handle_record(State(server): State<Server>, record: Bytes) -> Json<Reply> {
    let store = move |elector: &Elector| {
        let follower = elector.state.volume()?.follower.clone();
        let follower = follower.ok_or_else(|| failed("the node is not following"))?;
        encode(&follower.receive(&record)?)
    };
    Json(server.blocking(store).await.into())
}

/// Receives the data of an upload that a follower has forwarded to this node.
async fn handle_upload(
    State(server): State<Server>,
    headers: HeaderMap,
    body: Body,
) -> Json<Reply> {
    if !server.elector.accepts_changes() {
        return Json(Reply::NotLeader);
    }
    Json(server.receive_upload(&headers, body).await.into())
}

/// Fails unless a mount speaks this node's version of the forwarding protocol. The mount's node
/// shows the message, so that is worded for its operator.
fn check_protocol_version(version: u32) -> Result<()> {
    if version == PROTOCOL_VERSION {
        return Ok(());
    }

    let outdated = if version < PROTOCOL_VERSION { "this node" } else { "the leader" };
    Err(usage(format!(
        "this node speaks forwarding protocol {version}, and the leader only {PROTOCOL_VERSION}; \
         upgrade cairn on {outdated}, and mount it again"
    )))
}

/// Serves the filesystem calls of another node's mount with `writes=forward`.
async fn handle_mount(
    State(server): State<Server>,
    Path(version): Path<u32>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let admit = move |elector: &Elector| {
        check_protocol_version(version)?;
        let mount = elector
            .mount
            .upgrade()
            .ok_or_else(|| usage("the leader has no mount with writes=forward"))?;
        let member = bearer_token(&headers).and_then(|token| elector.node.member_with_token(token));
        mount.admit(&member.unwrap_or_default())
    };

    match server.blocking(admit).await {
        Ok(session) => Body::new(serve(session, chunks_of(body))).into_response(),
        Err(error) => (StatusCode::CONFLICT, error.to_string()).into_response(),
    }
}

/// Returns a block, if this node has it locally.
async fn handle_block(State(server): State<Server>, Path(id): Path<String>) -> Response {
    let read = move |elector: &Elector| {
        elector.state.volume()?.replicator.here(&id.parse().map_err(usage)?).map_err(failed)
    };
    match server.blocking(read).await {
        Ok(Some(data)) => data.into_response(),
        Ok(None) => StatusCode::NOT_FOUND.into_response(),
        Err(failure) => (StatusCode::INTERNAL_SERVER_ERROR, failure.to_string()).into_response(),
    }
}
