//! Files whose commit failed: tried again by and by, and put on record at the
//! end, so that the next opening takes their bytes up.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::committer::{CommitRequest, notify_waiters};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::node::Node;

impl Vfs {
    /// Drops nodes that nobody needs, now and then.
    pub(crate) fn sweep_due(&self) {
        self.retries.sweep_if_due(|| self.nodes.sweep());
    }

    /// Who waits is told at once; other handles have the file open, too.
    pub(crate) fn commit_failed(&self, node: &Node, error: &VfsError) {
        tracing::error!(ino = %node.ino, %error, "a file could not be committed; its bytes are kept");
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

    /// At the end: what could not be committed is synced and put on record.
    ///
    /// # Errors
    /// The first failure; the others are tried all the same.
    pub(crate) fn record_uncommitted(&self) -> Result<(), VfsError> {
        let mut first = Ok(());
        for node in self.nodes.all() {
            let kept = self.record_node(&node);
            if let Err(error) = &kept {
                tracing::error!(ino = %node.ino, %error, "what was written to a file is lost with this end");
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
        tracing::warn!(ino = %node.ino, "a file could not be committed: the next mount goes on with it");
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
