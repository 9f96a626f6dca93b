//! The requests that a node sends to its leader: forwarded operations and uploads, and the long
//! poll by which a follower learns of new changes.
//!
//! A change is sent again only if it certainly was not executed. Otherwise the client is told that
//! the outcome is unknown.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body::{Body, Frame};
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::node::Node;
use super::peer::client::{Peer, PeerError};
use super::peer::messages::{PeerRequest, Reply, Uploaded};
pub(crate) use super::peer::messages::{Position, UploadTarget};
use cairnfs_base::types::error::{Error, Result, busy, failed};
use cairnfs_replication::Follower;
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::handler::{Upload, Written};
use cairnfs_volume::protocol::request::Message;

/// The time that a change waits for a leader, in addition to the lease.
const ELECTION_WAIT: Duration = Duration::from_secs(7);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The time in which a former leader may still respond after the election of the next one.
const LATE_REPLY_GRACE: Duration = Duration::from_secs(5);
/// Timeout for one long poll, and for copying an audit entry.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);
/// A follower reads the backends this often even if the leader reports no change.
const MAX_IDLE_WAIT: Duration = Duration::from_mins(1);
/// Chunks of an upload that may wait for the network.
const QUEUED_CHUNKS: usize = 4;
/// The time that a chunk of an upload may wait for space in the queue.
const CHUNK_TIMEOUT: Duration = Duration::from_mins(2);

/// Returns the error for a forwarded change that may or may not have been made.
fn unknown_outcome(cause: impl std::fmt::Display) -> Error {
    busy(cause.to_string())
        .with_hint("the change may or may not have been made; check before you retry")
}

/// The leader's response to a request.
pub(super) struct LeaderResponse {
    /// The node that executed the request.
    leader: Arc<Peer>,
    value: Value,
}

impl Node {
    /// Waits for a reply from the leader, unless another node is elected meanwhile.
    ///
    /// The outer error reports that election. The inner result is the outcome of the request.
    async fn await_reply(
        &self,
        leader: &Peer,
        reply: impl Future<Output = Result<Reply, PeerError>>,
    ) -> Result<Result<Reply, PeerError>> {
        let mut views = self.subscribe();
        let leader_replaced = async {
            drop(views.wait_for(|view| !view.is_led_by(&leader.id)).await);
            tokio::time::sleep(LATE_REPLY_GRACE).await;
        };
        tokio::select! {
            reply = reply => Ok(reply),
            () = leader_replaced => {
                let cause = format!("node \"{}\" is no longer the leader", leader.id);
                Err(unknown_outcome(cause))
            }
        }
    }

    /// Sends a request to the leader, and waits for an election if there is none. It is sent again
    /// only if it was certainly not executed.
    pub(super) fn send_to_leader(&self, request: &PeerRequest) -> Result<LeaderResponse> {
        let start = Instant::now();
        loop {
            let cause = if let Some(leader) = self.leader() {
                let reply = self.await_reply(&leader, leader.request(request, None));
                match self.bridge.block_on(reply)? {
                    Ok(Reply::Ok(value)) => return Ok(LeaderResponse { leader, value }),
                    Ok(Reply::Error(failure)) => return Err(failure),
                    Ok(Reply::NotLeader) => format!("node \"{}\" accepts no changes", leader.id),
                    Err(error) if error.is_unsent => error.to_string(),
                    Err(error) => return Err(unknown_outcome(error)),
                }
            } else {
                "the cluster has no leader".to_owned()
            };
            if start.elapsed() >= self.options.url.lease + ELECTION_WAIT {
                let cause = self.lease_error.lock().clone().unwrap_or(cause);
                return Err(busy(format!("nothing was changed: {cause}"))
                    .with_hint("see `cairn cluster status`"));
            }
            self.pause(RETRY_DELAY)?;
        }
    }

    /// Runs an operation on the leader, and returns its response.
    pub(crate) fn forward(&self, message: &Message) -> Result<Value> {
        Ok(self.send_to_leader(&PeerRequest::Call(message.to_wire()))?.value)
    }

    /// Has the leader give every changed file a CID, and tell the followers.
    pub(crate) fn request_publication(&self) -> Result<()> {
        self.send_to_leader(&PeerRequest::Publish).map(drop)
    }

    pub(crate) fn forward_removal(&self, target: UploadTarget) -> Result<()> {
        self.send_to_leader(&PeerRequest::Remove(target)).map(drop)
    }

    /// Starts an upload to the leader. `on_success` is called after it has succeeded.
    pub(crate) fn forward_upload(
        self: &Arc<Self>,
        target: UploadTarget,
        on_success: Box<dyn FnOnce() + Send>,
    ) -> Result<Box<dyn Upload>> {
        let leader = self.send_to_leader(&PeerRequest::CheckUpload(target.clone()))?.leader;
        let (chunks, receiver) = mpsc::channel(QUEUED_CHUNKS);
        let node = Arc::clone(self);
        let reply = self.bridge.spawn(async move {
            let upload = leader.upload(&target, reqwest::Body::wrap(ChunkBody { receiver }));
            let reply = node.await_reply(&leader, upload).await?.map_err(unknown_outcome)?;
            leader.accept(reply)
        });

        Ok(Box::new(ForwardedUpload {
            node: Arc::clone(self),
            chunks,
            reply: Some(reply),
            on_success,
        }))
    }

    /// Copies an audit entry to the leader, whose event log outlives this node's.
    pub(crate) fn forward_audit(&self, action: &str, detail: &str) {
        let Some(leader) = self.leader().filter(|leader| leader.id != self.id) else { return };
        let detail = format!("{detail} (through node {})", self.id);
        let request = PeerRequest::Audit { action: action.to_owned(), detail };
        if let Err(error) = self.bridge.block_on(leader.call::<()>(&request, CHANGE_TIMEOUT)) {
            tracing::warn!(%error, "cannot copy an audit entry to the leader");
        }
    }

    /// Returns the name of the leader, for a message.
    pub(crate) fn leader_name(&self) -> Option<String> {
        self.view().leader.as_ref().map(|leader| leader.node.clone())
    }

    /// Waits until the leader has published something since `last_position`, which is updated.
    /// Returns `false` if no leader responds.
    pub(crate) fn await_change(
        &self,
        last_position: &mut Option<Position>,
        follower: &Weak<Follower>,
    ) -> bool {
        let start = Instant::now();
        while start.elapsed() < MAX_IDLE_WAIT && !self.stop.is_triggered() {
            let Some(leader) = self.leader() else { return false };
            if self.has_left() {
                return false;
            }

            let request = PeerRequest::AwaitChange(*last_position);
            let Ok(position) = self.bridge.block_on(leader.call(&request, CHANGE_TIMEOUT)) else {
                return false;
            };
            let is_new = last_position.replace(position) != Some(position);
            match follower.upgrade() {
                Some(follower) if !is_new => follower.confirm_current(Instant::now()),
                // There is a change, or the follower is gone.
                _ => break,
            }
        }

        true
    }

    /// Applies the leader's changes to a follower's tree, and returns the result of
    /// [`Volume::catch_up`]. A deposed leader may still respond, so etcd is first asked who leads.
    pub(crate) fn catch_up(&self, volume: &Volume) -> Result<bool> {
        if volume.registry.voting.has_voters() && !self.has_left() {
            self.bridge.block_on(self.refresh())?;
        }
        volume.catch_up()
    }

    /// Returns whether this node was the leader at some moment during the call.
    pub(crate) fn confirm_leading(&self, volume: &Volume) -> Result<bool> {
        self.bridge.block_on(self.refresh())?;
        Ok(self.leading_epoch().is_some()
            && volume.follower.is_none()
            && !volume.shutdown.is_triggered())
    }
}

/// A message from a forwarded upload to its request body.
enum Chunk {
    Data(Bytes),
    End,
}

/// A request body that is complete only after [`Chunk::End`], so that a dropped upload is
/// discarded.
struct ChunkBody {
    receiver: mpsc::Receiver<Chunk>,
}

impl Body for ChunkBody {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<std::io::Result<Frame<Bytes>>>> {
        self.receiver.poll_recv(context).map(|next| match next {
            Some(Chunk::Data(data)) => Some(Ok(Frame::data(data))),
            Some(Chunk::End) => None,
            None => Some(Err(std::io::ErrorKind::ConnectionAborted.into())),
        })
    }
}

/// An upload whose data is streamed to the leader.
struct ForwardedUpload {
    node: Arc<Node>,
    chunks: mpsc::Sender<Chunk>,
    /// The task that runs the request. `None` once its result has been taken.
    reply: Option<JoinHandle<Result<Uploaded>>>,
    on_success: Box<dyn FnOnce() + Send>,
}

impl ForwardedUpload {
    fn await_reply(&mut self) -> Result<Uploaded> {
        let reply = self.reply.take().ok_or_else(|| failed("the upload has failed"))?;
        self.node.bridge.block_on(reply).map_err(failed)?
    }

    /// Queues a chunk. If the request has already ended, returns the leader's error.
    fn send(&mut self, chunk: Chunk) -> Result<()> {
        let sent = self.node.bridge.wait(CHUNK_TIMEOUT, self.chunks.send(chunk));
        let queued =
            sent.map_err(|timeout| failed(format!("cannot send to the leader: {timeout}")))?;
        if queued.is_ok() {
            return Ok(());
        }

        // The request has dropped its body, and its reply normally has the cause.
        self.await_reply()?;
        Err(failed("the leader ended the upload early"))
    }
}

impl Upload for ForwardedUpload {
    fn write(&mut self, data: &[u8]) -> Result<()> {
        self.send(Chunk::Data(Bytes::copy_from_slice(data)))
    }

    fn finish(mut self: Box<Self>) -> Result<Written> {
        self.send(Chunk::End)?;
        let Uploaded { info, tag, is_new } = self.await_reply()?;
        (self.on_success)();
        Ok(Written { info, tag, is_new })
    }
}
