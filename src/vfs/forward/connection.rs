//! A node's end of its connection to the leader.
//!
//! Many calls are in flight on one connection. Each gets an ID, by which its answer is matched to
//! the waiting caller. A call's *weight* estimates the memory that it and its answer need. The
//! total weight in flight is limited, which bounds the memory at both ends.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use cairnfs_base::runtime::Cancel;
use futures_util::Stream;
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::call::{Fault, MAX_WEIGHT, Outcome, Request};
use super::frame::{
    Decoder, FromLeader, HEARTBEAT, Outgoing, QueuedFrame, Sender, ToLeader, channel, encode,
    malformed,
};

/// Changes are held back after this many missed heartbeats, so that they can go to the next leader.
const MISSED_HEARTBEATS: u32 = 3;

/// A call that has been sent and not answered.
struct PendingCall {
    caller: oneshot::Sender<Outcome>,
    /// The call's share of `MAX_WEIGHT`, which is returned on drop.
    _weight: OwnedSemaphorePermit,
}

struct State {
    /// Sends frames to the leader. It is `None` once the connection has ended.
    frames: Option<Sender>,
    /// The unanswered calls by ID.
    pending: HashMap<u64, PendingCall>,
    last_received: Instant,
    /// The leader has made all changes durable, answered every call that it has run, and then ended
    /// the session; see [`FromLeader::Drained`].
    is_drained: bool,
}

/// A connection to a leader on another node.
pub struct Connection {
    state: Mutex<State>,
    /// Has one permit for each unit of weight that may still be sent.
    weight_limit: Arc<Semaphore>,
    next_id: AtomicU64,
    /// Cancelled when the connection ends. Cancelling it also ends the connection.
    pub(super) ended: Cancel,
}

/// Cancels a call whose caller has stopped waiting.
struct CallGuard<'c> {
    connection: &'c Connection,
    id: u64,
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        let state = self.connection.state.lock();
        if state.pending.contains_key(&self.id)
            && let Some(frames) = &state.frames
            && let Ok(frame) = encode(ToLeader::Cancel(self.id))
        {
            // Sending fails only if the connection is ending, which cancels the call too.
            drop(frames.send(QueuedFrame::unweighted(frame)));
        }
    }
}

impl Connection {
    /// Returns a connection, and the body of the HTTP request that carries its calls.
    pub fn new() -> (Arc<Self>, Outgoing) {
        let (frames, body) = channel();
        let state = State {
            frames: Some(frames),
            pending: HashMap::new(),
            last_received: Instant::now(),
            is_drained: false,
        };

        let connection = Self {
            state: Mutex::new(state),
            weight_limit: Arc::new(Semaphore::new(MAX_WEIGHT)),
            next_id: AtomicU64::default(),
            ended: Cancel::default(),
        };
        (Arc::new(connection), body)
    }

    pub(super) fn is_drained(&self) -> bool {
        self.state.lock().is_drained
    }

    fn is_leader_silent(&self) -> bool {
        self.state.lock().last_received.elapsed() > HEARTBEAT * MISSED_HEARTBEATS
    }

    /// Sends a request, and waits for its answer or for the end of the connection.
    pub(super) async fn call(&self, request: Request) -> Outcome {
        let Request { call, number } = request;
        let weight = Arc::clone(&self.weight_limit)
            .acquire_many_owned(call.weight())
            .await
            .map_err(|_| Fault::NotRun)?;
        if !call.is_repeatable() && self.is_leader_silent() {
            return Err(Fault::NotRun);
        }

        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let message = match number {
            Some(number) => ToLeader::Numbered(id, number, Box::new(call)),
            None => ToLeader::Call(id, Box::new(call)),
        };
        let frame = encode(message).map_err(|_| Errno::TOOBIG)?;
        let (sender, answer) = oneshot::channel();
        {
            let mut state = self.state.lock();
            let Some(frames) = &state.frames else { return Err(Fault::NotRun) };
            frames.send(QueuedFrame::unweighted(frame)).map_err(|_| Fault::NotRun)?;
            let previous =
                state.pending.insert(id, PendingCall { caller: sender, _weight: weight });
            debug_assert!(previous.is_none(), "two calls have one number");
        }

        let _guard = CallGuard { connection: self, id };
        match answer.await {
            Ok(outcome) => outcome,
            // A leader that ends the session in order answers every call that it has run.
            Err(_) if self.is_drained() => Err(Fault::NotRun),
            Err(_) => Err(Fault::Unknown),
        }
    }

    /// Reads the body of the HTTP response until the connection ends, and then fails the calls that
    /// are still unanswered.
    pub async fn receive(self: Arc<Self>, input: impl Stream<Item = io::Result<Bytes>> + Unpin) {
        tokio::select! {
            result = self.deliver(input) => if let Err(error) = result {
                tracing::warn!(%error, "closing the mount's connection to the leader");
            },
            () = self.ended.cancelled() => {}
        }
        self.ended.cancel();

        let mut state = self.state.lock();
        state.frames = None;
        state.pending.clear();
    }

    /// Passes each answer in `input` to the caller that waits for it.
    async fn deliver(
        &self,
        mut input: impl Stream<Item = io::Result<Bytes>> + Unpin,
    ) -> io::Result<()> {
        let mut decoder = Decoder::default();
        while decoder.fill(&mut input).await? {
            self.state.lock().last_received = Instant::now();
            while let Some(message) = decoder.take()? {
                let FromLeader::Reply(id, outcome) = message else {
                    self.state.lock().is_drained = true;
                    return Ok(());
                };

                let pending = self.state.lock().pending.remove(&id);
                let PendingCall { caller, .. } =
                    pending.ok_or_else(|| malformed("an answer to no call"))?;
                // The caller may have been interrupted.
                drop(caller.send(outcome));
            }
        }

        Ok(())
    }
}
