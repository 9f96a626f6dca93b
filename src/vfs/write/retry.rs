//! Recovery from failed commits. They are retried with backoff; at shutdown, data that is still
//! uncommitted is recorded so that the next mount adopts it.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::committer::{CommitRequest, notify_waiters};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::node::Node;

impl Vfs {
    /// Periodically drops unused nodes.
    pub(crate) fn sweep_due(&self) {
        self.retries.sweep_if_due(|| self.nodes.sweep());
    }

    /// Latches a commit failure for the file's open handles and schedules a retry. The caller
    /// notifies the waiters directly.
    pub(crate) fn commit_failed(&self, node: &Node, error: &VfsError) {
        tracing::error!(ino = %node.ino, %error, "cannot commit a file; keeping its data and retrying");
        node.failures.lock().add(error.errno(), error.to_string());
        self.retries.failed(node.ino);
    }

    pub(crate) fn retry_due(&self) {
        for ino in self.retries.due() {
            match self.nodes.get(ino) {
                Some(node) => self.commit_later(&node),
                None => self.retries.ended(ino),
            }
        }
    }

    /// Syncs and records the staged data that could not be committed at shutdown.
    ///
    /// # Errors
    /// Returns the first failure, after trying every file.
    pub(crate) fn record_uncommitted(&self) -> Result<(), VfsError> {
        let mut first = Ok(());
        for node in self.nodes.all() {
            let kept = self.record_node(&node);
            if let Err(error) = &kept {
                tracing::error!(ino = %node.ino, %error, "cannot save a file at shutdown; its uncommitted writes are lost");
            }
            first = first.and(kept);
        }
        first
    }

    fn record_node(&self, node: &Arc<Node>) -> Result<(), VfsError> {
        let mut state = node.state.write();
        if !state.dirty || state.record.nlink == 0 {
            return Ok(());
        }
        let Some(staging) = &mut state.staging else { return Ok(()) };
        staging.sync()?;
        self.record_staged(node, &mut state)?;
        tracing::warn!(ino = %node.ino, "cannot commit a file; the next mount will retry");
        Ok(())
    }

    /// Fetches the blocks that a file's commit is missing, then queues the commit again. Other
    /// files are committed meanwhile.
    pub(super) fn commit_after_fetch(
        self: &Arc<Self>,
        wait: BoxFuture<'static, Result<(), VfsError>>,
        mut request: CommitRequest,
    ) {
        let ino = request.node.ino;
        if !self.blocked_commits.register(ino, &mut request.waiters) {
            return;
        }
        let (vfs, permits) = (Arc::downgrade(self), self.blocked_commits.permits());
        self.replicator.bridge().spawn(async move {
            let permit = permits.acquire().await;
            let fetched = wait.await;
            drop(permit);
            // If the volume is gone, the waiters see their channels close.
            let Some(vfs) = vfs.upgrade() else { return };
            request.waiters = vfs.blocked_commits.take_waiters(ino);
            let Err(error) = fetched else { return vfs.committer.push_request(request) };
            vfs.commit_failed(&request.node, &error);
            notify_waiters(request.waiters, &Err((error.errno(), error.to_string())));
        });
    }
}
