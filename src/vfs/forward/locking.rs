//! Sends a node's lock requests to the leader.
//!
//! Programs use locks to hand a file from one machine to another. Taking a lock therefore
//! invalidates this node's cached data, and releasing one first flushes the file's writes.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;

use cairnfs_base::runtime::Cancel;
use cairnfs_base::types::Ino;
use parking_lot::Mutex;
use rustix::io::Errno;

use super::call::{Call, Fault, Outcome, Query, Reply, io_error, unexpected_reply};
use super::client::{Client, RETRY_DELAY, Repetition, SyncKind};
use super::files::DirtyHandle;
use super::held_locks::LockHolder;
use super::link::Link;
use super::lock_table::{Lock, LockMode};
use super::task::off_runtime;
use crate::active::SHARED_TTL;
use crate::error::Result;
use crate::handle::HandleId;

/// The lock requests that a signal may interrupt, by the kernel's ID for each request.
pub(super) type Interruptible = Arc<Mutex<HashMap<u64, Cancel>>>;

/// A request to take or release a lock. Its future must not be dropped early: the leader may have
/// granted the lock, and this node has to record that.
pub(super) struct LockRequest {
    pub client: Arc<Client>,
    pub handle: HandleId,
    pub lock: Lock,
    /// Set if the request waits while it is blocked. A cancellation names this number.
    pub ticket: Option<u64>,
    /// Cancelled when the calling program receives a signal.
    pub interrupted: Cancel,
}

impl LockRequest {
    /// Takes or releases the lock, on whichever leader accepts the request.
    pub async fn run(self) -> Result<()> {
        let Self { client, lock, .. } = &self;
        client.held_locks.await_earlier_closes(lock, self.handle).await;

        let mut flushed = Ok(());
        if lock.mode == LockMode::Unlocked {
            let Some(holder) = client.held_locks.owner_of(lock) else { return Ok(()) };
            flushed = self.flush_file().await;
            if *lock == lock.to_full_unlock() {
                let released = release_all(client, holder).await;
                return flushed.and(released);
            }
        }

        // An unlock is sent even if the flush has failed.
        let result = client.retry(Repetition::Harmless, |link, _| self.send_once(link)).await;
        flushed.and(result)
    }

    /// Flushes every dirty handle of the locked file, so that the next holder of the lock sees its
    /// writes. Returns the first failure.
    async fn flush_file(&self) -> Result<()> {
        let client = &self.client;
        let mut flushed = Ok(());
        for DirtyHandle { file, .. } in client.files.dirty_handles(self.lock.ino) {
            // A handle that is released meanwhile was flushed by its close.
            let synced = client.sync(file.id, SyncKind::Flush).await;
            if client.files.get(file.id).is_ok() {
                flushed = flushed.and(synced);
            }
        }
        flushed
    }

    /// Sends the request once, and records the lock if the leader grants it.
    async fn send_once(&self, link: Arc<Link>) -> Outcome<()> {
        let Self { handle, lock, ticket, .. } = *self;
        if self.client.held_locks.owner_of(&lock).is_some_and(|holder| holder.is_lost) {
            return Err(Errno::IO.into());
        }
        if link.ended().is_cancelled() {
            if self.interrupted.is_cancelled() {
                return Err(Errno::INTR.into());
            }
            return Err(Fault::NotRun);
        }
        // Without a leader, a shared lock is granted locally so that readers can go on. An
        // exclusive one is refused, because it could not exclude the other nodes.
        if !link.is_writable() && lock.mode == LockMode::Exclusive {
            return Err(Errno::NOLCK.into());
        }

        self.client.held_locks.forget_released_ranges(lock, ticket.is_some());
        let answer = tokio::select! {
            biased;
            answer = link.call(Call::SetLock { lock, ticket }) => answer?,
            never = self.cancel_on_signal(&link) => match never {},
        };
        let Reply::Locked { holds, order } = answer else {
            return Err(unexpected_reply().into());
        };

        self.client.held_locks.update(LockHolder { lock, handle, order, is_lost: false }, holds);
        self.client.invalidate_all();
        self.client.own_vfs.get().base.kernel.invalidate_attributes(lock.ino);
        if lock.mode != LockMode::Unlocked {
            self.drop_stale_pages(&link).await;
        }
        Ok(())
    }

    /// Has the kernel drop its pages of the locked file, unless they are known to be current.
    ///
    /// The kernel also checks the mtime before the next read. But it discards that reply if another
    /// one or an invalidation overtakes it (`fuse_change_attributes`), and then reads its old pages.
    async fn drop_stale_pages(&self, link: &Link) {
        let client = &self.client;
        let ino = self.lock.ino;
        if !client.files.uses_page_cache(ino) {
            return;
        }

        if let Ok(Reply::Entry(entry)) = link.call(Call::Query(Query::Attributes(ino))).await
            && !client.pages.has_changed_since_open(ino, &entry.record)
        {
            return;
        }

        let invalidation = client.own_vfs.get().base.kernel.invalidate_data(ino);
        let Some(invalidation) = invalidation else { return };
        // Other programs' reads postpone the invalidation, and must not hold up the lock for long.
        if tokio::time::timeout(SHARED_TTL, invalidation.completed()).await.is_err() {
            tracing::debug!(ino = ino.0, "the pages of a locked file are still being read");
        }
    }

    /// Once the caller is signalled, keeps asking the leader to end the wait. Never returns.
    async fn cancel_on_signal(&self, link: &Link) -> Infallible {
        let Some(ticket) = self.ticket else { return std::future::pending().await };
        self.interrupted.cancelled().await;
        // The cancellation is repeated because it may overtake the lock request. Its errors can be
        // ignored, since the lock request itself fails if the link is broken.
        loop {
            drop(link.call(Call::CancelLock(ticket)).await);
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Releases all locks of an owner on a file. Fails if a failover may have ended them earlier.
async fn release_all(client: &Client, holder: LockHolder) -> Result<()> {
    let unresumed_sessions = client.unresumed_sessions();
    let was_lost = client.held_locks.remove(&holder.lock);

    let lock = holder.lock.to_full_unlock();
    let unlock = |link: Arc<Link>, _| async move {
        if link.ended().is_cancelled() {
            return Err(Fault::NotRun);
        }
        link.call(Call::SetLock { lock, ticket: None }).await
    };
    client.retry(Repetition::Harmless, unlock).await?;

    if was_lost || client.unresumed_sessions() != unresumed_sessions {
        return Err(io_error("the lock was lost in a failover"));
    }
    Ok(())
}

/// The locks of one owner that a close has yet to release. Its new requests wait until this is
/// dropped.
struct ClosingOwner {
    client: Arc<Client>,
    holder: LockHolder,
}

impl ClosingOwner {
    async fn release(&self) -> Result<()> {
        release_all(&self.client, self.holder.clone()).await
    }
}

impl Drop for ClosingOwner {
    fn drop(&mut self) {
        self.client.held_locks.end_close(&self.holder.lock);
    }
}

/// The locks that a close has to release. If this is dropped first, as when a signal interrupts
/// the close's flush, they are released in the background.
pub(super) struct PendingUnlocks {
    owners: Vec<ClosingOwner>,
}

impl PendingUnlocks {
    /// Collects the owners on `ino` for which `is_ended` holds. Their new requests wait until their
    /// locks are released.
    pub fn begin(client: &Arc<Client>, ino: Ino, is_ended: impl Fn(&LockHolder) -> bool) -> Self {
        let ended = client.held_locks.begin_close(ino, is_ended).into_iter();
        let owners =
            ended.map(|holder| ClosingOwner { client: Arc::clone(client), holder }).collect();
        Self { owners }
    }

    /// Releases the locks of every owner, and returns the first failure.
    pub async fn release(mut self) -> Result<()> {
        let mut result = Ok(());
        // An owner is removed only after its release, so that `drop` still has it if this future is
        // cancelled.
        while let Some(owner) = self.owners.last() {
            result = result.and(owner.release().await);
            self.owners.pop();
        }
        result
    }
}

impl Drop for PendingUnlocks {
    fn drop(&mut self) {
        for owner in self.owners.drain(..) {
            let bridge = owner.client.bridge.clone();
            bridge.spawn(off_runtime(bridge.clone(), async move { owner.release().await }));
        }
    }
}
