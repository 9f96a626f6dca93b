//! Splits requests that may wait for backends into steps. Between steps a request holds no thread
//! and no lock; a step itself blocks only on local resources.

use std::sync::Arc;

use crate::replication::Policy;
use crate::runtime::{Bridge, Step};
use crate::types::Ino;
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::handle::HandleId;
use crate::vfs::read::fetched_blocks::Brought;

/// The next stage of a directory sync.
enum Stage {
    Begin,
    End,
}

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

    /// Makes the metadata as durable as the policy's level requires.
    pub(crate) fn checkpoint_names(&self, policy: &Policy) -> Result<Step<(), VfsError>, VfsError> {
        Ok(match self.persisting(|| Ok(self.checkpointer.record(policy)?))? {
            None => Step::Done(()),
            Some(sequence) => {
                let reached = self.checkpointer.reached(sequence, policy);
                // A checkpoint that is only queued is reported through the volume's status.
                Step::wait(async move { Ok(reached.await.map(drop)?) })
            }
        })
    }

    /// The steps of [`Vfs::sync_directory`].
    pub fn sync_directory_steps(
        self: &Arc<Self>,
        ino: Ino,
    ) -> impl FnMut() -> Result<Step<(), VfsError>, VfsError> + Send + use<> {
        let (vfs, mut stage) = (Arc::clone(self), Stage::Begin);
        move || match stage {
            Stage::Begin => {
                stage = Stage::End;
                vfs.checkpoint_names(&vfs.policy_of(ino)?)
            }
            Stage::End => Ok(Step::Done(())),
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
