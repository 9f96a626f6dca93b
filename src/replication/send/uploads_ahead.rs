//! Tracks the uploads that began ahead of their commit, so that the regular upload of the same
//! content can wait for them.

use std::collections::VecDeque;

use cairnfs_base::runtime::Cancel;
use cairnfs_base::types::{BackendId, Cid};
use parking_lot::Mutex;

/// The most uploads that run at once on one backend. Further contents share the batches of the
/// regular uploads.
const MAX_RUNNING: usize = 4;
/// The most uploads that are remembered after their end.
const MAX_ENDED: usize = 64;

struct Upload {
    backend: BackendId,
    root: Cid,
    /// Cancelled when the upload ends, however that happens.
    ended: Cancel,
}

/// The running and the recent uploads, oldest first.
#[derive(Default)]
pub(crate) struct UploadsAhead(Mutex<VecDeque<Upload>>);

impl UploadsAhead {
    /// Registers an upload, unless too many are running.
    pub(super) fn begin(&self, backend: &BackendId, root: Cid) -> Option<EndGuard> {
        let mut uploads = self.0.lock();
        let is_running =
            |upload: &&Upload| upload.backend == *backend && !upload.ended.is_cancelled();
        if uploads.iter().filter(is_running).count() >= MAX_RUNNING {
            return None;
        }

        if uploads.len() >= MAX_ENDED
            && let Some(oldest) = uploads.iter().position(|upload| upload.ended.is_cancelled())
        {
            uploads.remove(oldest);
        }
        let ended = Cancel::default();
        uploads.push_back(Upload { backend: backend.clone(), root, ended: ended.clone() });
        Some(EndGuard(ended))
    }

    /// Returns the signal of the end of a recent upload of `root`, if there is one.
    pub(super) fn end_of(&self, backend: &BackendId, root: &Cid) -> Option<Cancel> {
        let uploads = self.0.lock();
        let is_wanted = |upload: &&Upload| upload.backend == *backend && upload.root == *root;
        uploads.iter().rfind(is_wanted).map(|upload| upload.ended.clone())
    }
}

/// Signals the end of an upload when it is dropped.
pub(super) struct EndGuard(Cancel);

impl Drop for EndGuard {
    fn drop(&mut self) {
        self.0.cancel();
    }
}
