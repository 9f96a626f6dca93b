//! The lifetime of one node's handles and locks on the leader.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use parking_lot::{Mutex, RwLock};
use rustix::io::Errno;

use super::call::{Call, Fault, Outcome};
use super::executor::Executor;
use super::lock_table::LockTable;
use crate::runtime::{Bridge, Cancel};
use crate::vfs::active::ActiveVfs;
use crate::vfs::error::Result;

/// Returns whether the leader's term and the node's lease still last.
pub(super) type Validity = Box<dyn Fn() -> bool + Send + Sync>;

pub(crate) struct Session {
    pub(super) node: String,
    pub(super) is_writable: bool,
    pub(super) bridge: Bridge,
    pub(super) ended: Cancel,
    pub(super) disconnected: Cancel,
    is_valid: Validity,
    executor: Executor,
    /// Shared during each step of a call, so that none overlaps the release of the locks.
    steps: RwLock<()>,
    /// Shared during each call that is not repeatable.
    changes: tokio::sync::RwLock<()>,
    is_drained: AtomicBool,
}

impl Session {
    pub(super) fn new(
        number: u64,
        node: &str,
        active: &Arc<ActiveVfs>,
        locks: &Arc<Mutex<LockTable>>,
        is_writable: bool,
        is_valid: Validity,
    ) -> Arc<Self> {
        Arc::new(Self {
            node: node.to_owned(),
            is_writable,
            bridge: active.get().bridge().clone(),
            ended: Cancel::default(),
            disconnected: Cancel::default(),
            is_valid,
            executor: Executor::new(number, active, locks),
            steps: RwLock::default(),
            changes: tokio::sync::RwLock::default(),
            is_drained: AtomicBool::default(),
        })
    }

    fn has_ended(&self) -> bool {
        if !(self.is_valid)() {
            self.ended.cancel();
        }
        self.ended.is_cancelled()
    }

    pub(super) fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::Acquire)
    }

    pub(super) async fn call(&self, call: Call) -> Outcome {
        let _change = (!call.is_repeatable())
            .then(|| self.changes.try_read())
            .transpose()
            .map_err(|_| Fault::NotRun)?;
        if !self.is_writable && call.changed().is_some() {
            return Err(Errno::ROFS.into());
        }
        let mut work = Box::pin(self.executor.run(call));
        let mut ended = std::pin::pin!(self.ended.cancelled());
        let mut fault = Fault::NotRun;
        let result = poll_fn(|context| {
            let _step = self.steps.read();
            if self.has_ended() || ended.as_mut().poll(context).is_ready() {
                return Poll::Ready(Err(fault));
            }
            fault = Fault::Unknown;
            // A step that outlasts the term may have synced a follower's tree, which always succeeds.
            work.as_mut().poll(context).map(|result| {
                if result.is_ok() && self.has_ended() { Err(fault) } else { Ok(result) }
            })
        });
        result.await?.map_err(|error| match error.errno().0 {
            libc::EROFS if self.is_writable && self.executor.is_fenced() => Fault::NotRun,
            libc::EIO => {
                tracing::error!(%error, node = self.node, "a forwarded call failed");
                error.into()
            }
            _ => error.into(),
        })
    }

    /// Lets the running changes finish. New ones do not run while the guard exists.
    pub(super) async fn pause(&self) -> tokio::sync::RwLockWriteGuard<'_, ()> {
        self.changes.write().await
    }

    /// Lets the running changes finish, makes all changes durable, and ends the session.
    pub(super) async fn drain(self: Arc<Self>) -> Result<()> {
        let _paused = self.pause().await;
        if self.is_writable && !self.has_ended() {
            self.executor.sync_all().await?;
            self.is_drained.store(!self.has_ended(), Ordering::Release);
        }
        self.ended.cancel();
        Ok(())
    }

    /// Frees what has expired. Returns true once the session has ended and holds nothing.
    pub(super) fn sweep(&self) -> bool {
        self.executor.expire_references();
        self.has_ended()
            && self.steps.try_write().inspect(|_| self.executor.release_all()).is_some()
    }
}
