//! The leader's end of the connection over which another node of the cluster forwards the
//! filesystem calls of its mount.
//!
//! It decodes the calls, runs them concurrently in the node's session, and sends each answer when
//! it is ready. The session holds the node's open files, and ends with the connection. No further
//! call is read while the total weight of the calls is at its limit.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use cairnfs_base::runtime::Cancel;
use futures_util::Stream;
use rustix::io::Errno;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::call::{Fault, MAX_WEIGHT, Request};
use super::frame::{
    Decoder, FromLeader, Outgoing, QueuedFrame, Sender, ToLeader, channel, encode, malformed,
};
use super::session::Session;
use super::task::off_runtime;

/// Serves one connection.
struct Server {
    session: Arc<Session>,
    /// Queues frames for the node.
    sender: Sender,
    /// Limits the total weight of the calls that are running, or whose answers are unsent.
    weight_limit: Arc<Semaphore>,
    /// The signal that cancels each running call, by the call's ID.
    running: HashMap<u64, Cancel>,
    /// One task for each call, which returns the call's ID.
    tasks: JoinSet<io::Result<u64>>,
}

/// Spawns a task that runs the calls in `input`, and returns the stream of their answers.
pub fn serve(
    session: Arc<Session>,
    input: impl Stream<Item = io::Result<Bytes>> + Unpin + Send + 'static,
) -> Outgoing {
    let (sender, body) = channel();
    let mut server = Server {
        session,
        sender,
        weight_limit: Arc::new(Semaphore::new(MAX_WEIGHT)),
        running: HashMap::new(),
        tasks: JoinSet::new(),
    };

    tokio::spawn(async move {
        if let Err(error) = server.run(input).await {
            tracing::warn!(%error, node = server.session.node, "closing the connection of a node's mount");
        }
        server.session.ended.cancel();
        server.session.disconnected.cancel();
    });
    body
}

impl Server {
    /// Serves calls until the node disconnects or the session ends. If the session has ended with
    /// all of its changes durable, the node is notified of that after the last answer.
    async fn run(
        &mut self,
        mut input: impl Stream<Item = io::Result<Bytes>> + Unpin,
    ) -> io::Result<()> {
        let session = Arc::clone(&self.session);
        tokio::select! {
            result = self.receive(&mut input) => return result,
            () = session.ended.cancelled() => {}
        }

        while let Some(finished) = self.tasks.join_next().await {
            finished??;
        }

        if session.is_drained()
            && self.sender.send(QueuedFrame::unweighted(encode(FromLeader::Drained)?)).is_ok()
        {
            // Closing with unread input would reset the connection, and could discard that frame.
            while matches!(Decoder::default().fill(&mut input).await, Ok(true)) {}
        }
        Ok(())
    }

    /// Starts or cancels a call for each message, until the input ends.
    async fn receive(
        &mut self,
        input: &mut (impl Stream<Item = io::Result<Bytes>> + Unpin),
    ) -> io::Result<()> {
        let mut decoder = Decoder::default();
        while decoder.fill(input).await? {
            loop {
                while let Some(finished) = self.tasks.try_join_next() {
                    self.running.remove(&finished??);
                }

                match decoder.take()? {
                    Some(ToLeader::Call(id, call)) => self.start(id, Request::from(*call)).await?,
                    // The number lets a later leader recognise a change that is sent again.
                    Some(ToLeader::Numbered(id, number, call)) => {
                        self.start(id, Request { call: *call, number: Some(number) }).await?;
                    }
                    Some(ToLeader::Cancel(id)) => self.cancel(id).await?,
                    None => break,
                }
            }
        }

        Ok(())
    }

    /// Cancels a call, and waits until it has ended.
    async fn cancel(&mut self, id: u64) -> io::Result<()> {
        while let Some(cancel) = self.running.get(&id) {
            cancel.cancel();
            let Some(finished) = self.tasks.join_next().await else { break };
            self.running.remove(&finished??);
        }
        Ok(())
    }

    /// Waits until the weight limit admits the call, then spawns a task that runs and answers it.
    async fn start(&mut self, id: u64, request: Request) -> io::Result<()> {
        let permit = Arc::clone(&self.weight_limit)
            .acquire_many_owned(request.call.weight())
            .await
            .map_err(io::Error::other)?;
        let cancel = Cancel::default();
        if self.running.insert(id, cancel.clone()).is_some() {
            return Err(malformed("two calls have one number"));
        }

        let session = Arc::clone(&self.session);
        let work = off_runtime(
            session.bridge.clone(),
            Box::pin(async move {
                tokio::select! {
                    biased;
                    outcome = session.call(request) => outcome,
                    () = cancel.cancelled() => Err(Fault::Unknown),
                }
            }),
        );

        let sender = self.sender.clone();
        self.tasks.spawn(async move {
            let outcome = work.await.unwrap_or(Err(Fault::Unknown));
            // An answer that cannot be encoded is replaced by `E2BIG`.
            let frame = encode(FromLeader::Reply(id, outcome))
                .or_else(|_| encode(FromLeader::Reply(id, Err(Errno::TOOBIG.into()))))?;
            sender
                .send(QueuedFrame::weighted(frame, permit))
                .map_err(|_| io::ErrorKind::BrokenPipe)?;
            Ok(id)
        });
        Ok(())
    }
}
