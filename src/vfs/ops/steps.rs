//! Splits requests that may wait for backends into steps. Between steps a request holds no thread
//! and no lock; a step itself blocks only on local resources.

use std::sync::Arc;

use super::acknowledge::NameSync;
use crate::replication::Quorum;
use crate::runtime::{Bridge, Step};
use crate::types::Ino;
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::handle::HandleId;
use crate::vfs::read::fetched_blocks::Brought;

impl Vfs {
    /// Returns the bridge to the async runtime, where requests wait without a thread.
    pub fn bridge(&self) -> &Bridge {
        self.replicator.bridge()
    }

    /// Runs the steps to completion, blocking the current thread.
    pub(crate) fn finish<T>(
        &self,
        mut step: impl FnMut() -> Result<Step<T, VfsError>, VfsError>,
    ) -> Result<T, VfsError> {
        loop {
            match step()? {
                Step::Done(value) => return Ok(value),
                Step::Wait(wait) => self.replicator.block_on(wait)?,
            }
        }
    }

    /// The steps of [`Vfs::sync_directory`].
    pub fn sync_directory_steps(
        self: &Arc<Self>,
        ino: Ino,
    ) -> impl FnMut() -> Result<Step<(), VfsError>, VfsError> + Send + use<> {
        let (vfs, mut names, mut quorum) = (Arc::clone(self), NameSync::Begin, None);
        move || {
            if vfs.is_following() {
                return Ok(Step::Done(()));
            }
            let quorum = match &mut quorum {
                Some(quorum) => quorum,
                none => none.insert(Quorum { policy: vfs.policy_of(ino)?, with_metadata: true }),
            };
            names.step(&vfs, quorum)
        }
    }

    /// The steps of a copy between files; see [`Vfs::copy_range`].
    pub fn copy_steps(
        self: &Arc<Self>,
        (from, from_offset): (HandleId, u64),
        (to, to_offset): (HandleId, u64),
        len: u64,
    ) -> impl FnMut() -> Result<Step<u64, VfsError>, VfsError> + Send + use<> {
        let (vfs, fetched) = (Arc::clone(self), Brought::default());
        move || {
            let (from, to) = ((from, from_offset), (to, to_offset));
            vfs.near(&fetched, || vfs.copy_part(from, to, len))
        }
    }
}
