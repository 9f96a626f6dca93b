//! A node's requests for locks. Locking revalidates the file, and unlocking flushes it.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::io::Errno;

use super::call::{Answer, Call, Fault, Outcome, extract, io_error};
use super::client::{Client, RETRY_DELAY};
use super::held_locks::Held;
use super::link::Link;
use super::lock_table::{Lock, LockMode};
use super::task::off_runtime;
use crate::runtime::Cancel;
use crate::vfs::error::Result;
use crate::vfs::handle::HandleId;

/// The requests that a signal may end, by the kernel's number for each.
pub(super) type Interruptible = Arc<Mutex<HashMap<u64, Cancel>>>;

/// It must run to its end, because the leader may have granted the lock.
pub(super) struct LockRequest {
    pub client: Arc<Client>,
    pub handle: HandleId,
    pub lock: Lock,
    pub ticket: Option<u64>,
    pub interrupted: Cancel,
}

impl LockRequest {
    pub async fn run(self) -> Result<()> {
        let Self { client, lock, .. } = &self;
        let held = client.held.on(lock.ino).into_iter().find(|held| held.has_owner_of(lock));
        let mut flushed = Ok(());
        if lock.mode == LockMode::Unlocked {
            let Some(held) = &held else { return Ok(()) };
            for (id, _) in client.files.dirty(lock.ino, &held.link) {
                // A handle that is released meanwhile was flushed by its close.
                let synced = client.sync(id, false).await;
                flushed = flushed.and(
                    synced.or_else(|error| client.files.get(id).map_or(Ok(()), |_| Err(error))),
                );
            }
            if *lock == lock.release() {
                return flushed.and(release(client, held.clone()).await);
            }
        }
        flushed.and(client.retry(true, |link| self.attempt(link, held.as_ref())).await)
    }

    async fn attempt(&self, link: Arc<Link>, held: Option<&Held>) -> Outcome<()> {
        let Self { handle, lock, ticket, .. } = *self;
        if held.is_some_and(|held| held.link.ended().is_cancelled()) {
            return Err(Errno::IO.into());
        }
        if link.ended().is_cancelled() {
            return Err(if self.interrupted.is_cancelled() {
                Errno::INTR.into()
            } else {
                Fault::NotRun
            });
        }
        // Without a leader, readers may go on, but nothing can exclude the other nodes.
        if !link.is_writable() && lock.mode == LockMode::Exclusive {
            return Err(Errno::NOLCK.into());
        }
        let answer = tokio::select! {
            biased;
            answer = link.call(Call::SetLock { lock, ticket }) => answer?,
            never = self.cancel_on_signal(&link) => match never {},
        };
        let (holds, order) =
            Ok(answer).and_then(extract!(Answer::Locked { holds, order } => (holds, order)))?;
        self.client.held.update(Held { lock, handle, link, order }, holds);
        self.client.invalidate_all();
        self.client.own.get().base.kernel.invalidate_attributes(lock.ino);
        Ok(())
    }

    async fn cancel_on_signal(&self, link: &Link) -> Infallible {
        let Some(ticket) = self.ticket else { return std::future::pending().await };
        self.interrupted.cancelled().await;
        // A cancellation may overtake its request, whose answer also reports a broken link.
        loop {
            drop(link.call(Call::CancelLock(ticket)).await);
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

async fn release(client: &Client, held: Held) -> Result<()> {
    let outcome = held.link.call(Call::SetLock { lock: held.lock.release(), ticket: None }).await;
    let order = if let Ok(Answer::Locked { order, .. }) = outcome { order } else { u64::MAX };
    client
        .held
        .update(Held { order, ..held }, matches!(outcome, Ok(Answer::Locked { holds: true, .. })));
    outcome.map(drop).map_err(|_| io_error("the lock was lost in a failover"))
}

/// The locks that end with a close. They are released even if a signal ends its flush.
pub(super) struct Closing {
    pub client: Arc<Client>,
    pub locks: Vec<Held>,
}

impl Closing {
    pub async fn release(mut self) -> Result<()> {
        let mut result = Ok(());
        while let Some(held) = self.locks.last().cloned() {
            result = result.and(release(&self.client, held).await);
            self.locks.pop();
        }
        result
    }
}

impl Drop for Closing {
    fn drop(&mut self) {
        let bridge = &self.client.bridge;
        for held in self.locks.drain(..) {
            let client = Arc::clone(&self.client);
            bridge.spawn(off_runtime(bridge.clone(), async move { release(&client, held).await }));
        }
    }
}
