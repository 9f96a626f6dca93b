//! Turns downloaded patches into staged files, which are then adopted like those of a crash.

use crate::metadata::{Chain, StagedRecord};
use crate::replication::SavedPatches;
use crate::runtime::failpoint;
use crate::types::Ino;
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;

impl Vfs {
    /// Stages every chain that has saved patches. Needs no backend, and can be repeated after a crash.
    pub(crate) fn replay_patches(&self) -> Result<(), VfsError> {
        let patches = SavedPatches::open(self.checkpointer.dir())?;
        for (ino, chain) in self.namespace.unreplayed_chains()? {
            if !patches.of(chain.id).is_empty() {
                self.replay_chain(ino, &chain, &patches)?;
                failpoint::reach("journal.replay.staged");
            }
        }
        if !patches.is_empty() {
            self.namespace.engine().persist()?;
            failpoint::reach("journal.replay.persisted");
        }
        Ok(patches.remove()?)
    }

    fn replay_chain(
        &self,
        ino: Ino,
        chain: &Chain,
        patches: &SavedPatches,
    ) -> Result<(), VfsError> {
        let inode = self.namespace.inode(ino)?;
        let mut staging = self.store.stage(ino, inode.size, self.staging_options());
        let base = self.base_of(&inode, inode.size);
        if inode.content.is_some() {
            // A staging in memory would read its base.
            staging.spill()?;
        }
        for saved in patches.of(chain.id) {
            staging.set_len(saved.edit.keep.min(staging.len()), &base)?;
            staging.set_len(saved.edit.size, &base)?;
            let data = patches.data(saved)?;
            let mut rest = data.as_slice();
            for range in &saved.edit.ranges {
                let part;
                (part, rest) = rest.split_at((range.end - range.start) as usize);
                staging.write_at(range.start, part, &base)?;
            }
        }
        if !staging.is_row() {
            staging.sync()?;
        }
        let staged = StagedRecord {
            size: staging.len(),
            base: inode.content,
            base_size: staging.base_size(),
            mtime: chain.mtime,
            pages: staging.pages(),
        };
        Ok(self.namespace.put_staged(ino, &staged)?)
    }
}
