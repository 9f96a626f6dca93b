//! Turns downloaded patches into staged files, which are then adopted like those of a crash.
//!
//! After a crash, a staging file is rebuilt from the journal too. Its own checksums cannot tell
//! damage from a later write in place.

use std::ops::Range;

use crate::metadata::{Chain, EventKind, StagedRecord};
use crate::replication::SavedPatches;
use crate::runtime::failpoint;
use crate::store::Staging;
use crate::types::Ino;
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;

impl Vfs {
    /// Stages every chain that has saved patches. Needs no backend, and can be repeated after a crash.
    pub(crate) fn replay_patches(&self) -> Result<(), VfsError> {
        let patches = SavedPatches::open(self.checkpointer.dir())?;
        let staged_chains =
            if patches.is_empty() { Vec::new() } else { self.namespace.staged_chains()? };
        for (ino, chain) in self.namespace.unreplayed_chains()? {
            if !patches.of(chain.id).is_empty() {
                let staging = self.replay_chain(ino, &chain, &patches)?;
                self.record_replayed(ino, &chain, &staging)?;
                failpoint::reach("journal.replay.staged");
            }
        }
        for (ino, chain, staged) in staged_chains {
            if self.can_rebuild(ino, &chain, &staged, &patches)?
                && let Err(error) = self.rebuild_staged(ino, &chain, &staged, &patches)
            {
                tracing::warn!(%error, %ino, "cannot rebuild a synced file from the journal; keeping the local copy");
            }
        }
        if !patches.is_empty() {
            self.namespace.engine().persist()?;
            failpoint::reach("journal.replay.persisted");
        }
        Ok(patches.remove()?)
    }

    /// Repairs the held files from the saved patches, and lets them be opened. `is_final` means that
    /// no further patches will turn up, so the others are adopted as they are.
    pub(crate) fn repair_held_files(&self, is_final: bool) -> Result<(), VfsError> {
        let patches = SavedPatches::open(self.checkpointer.dir())?;
        let staged_chains = self.namespace.staged_chains()?;
        for ino in self.stranded.held() {
            let is_rewritten = self.nodes.get(ino).is_some_and(|node| node.state.read().dirty);
            let found = staged_chains.iter().find(|(one, ..)| *one == ino && !is_rewritten);
            if let Some((_, chain, staged)) = found {
                if self.can_rebuild(ino, chain, staged, &patches)? {
                    self.rebuild_staged(ino, chain, staged, &patches)?;
                } else if !is_final {
                    continue;
                }
                for (_, staged) in self.namespace.staged()?.iter().filter(|(one, _)| *one == ino) {
                    self.adopt_record(ino, staged, false)?;
                }
                self.namespace.engine().persist()?;
                self.content_changed(ino)?;
                self.changed_behind(ino);
            }
            self.stranded.release(ino);
        }
        Ok(patches.remove()?)
    }

    /// Returns whether the journal has all recorded changes of a staging file. For a damaged one, it
    /// may lack the last, whose sync the crash has interrupted.
    fn can_rebuild(
        &self,
        ino: Ino,
        chain: &Chain,
        staged: &StagedRecord,
        patches: &SavedPatches,
    ) -> Result<bool, VfsError> {
        let saved = patches.of(chain.id).len() as u64;
        if Staging::has_bytes(&staged.pages) || saved == 0 || saved + 1 < chain.patches {
            return Ok(false);
        }
        if saved >= chain.patches {
            return Ok(saved == chain.patches);
        }
        let sizes = (staged.size, staged.base_size, self.namespace.inode(ino)?.size);
        let local = self.store.adopt(ino, sizes, &staged.pages, self.staging_options());
        Ok(!local.is_ok_and(|staging| staging.damage().is_none()))
    }

    /// Replaces a file's staged bytes by those of its whole chain, and reports a difference.
    fn rebuild_staged(
        &self,
        ino: Ino,
        chain: &Chain,
        staged: &StagedRecord,
        patches: &SavedPatches,
    ) -> Result<(), VfsError> {
        let replayed = self.replay_chain(ino, chain, patches)?;
        let ranges = patches.of(chain.id).iter().flat_map(|saved| &saved.edit.ranges);
        let difference = match self.is_staged_as(ino, staged, &replayed, ranges) {
            Ok(true) => None,
            Ok(false) => Some("was damaged, or had later writes that were never synced".to_owned()),
            Err(error) => Some(format!("was unreadable ({error})")),
        };
        self.record_replayed(ino, chain, &replayed)?;
        if let Some(difference) = difference {
            let detail =
                format!("rebuilt from the journal; after a crash, the local copy {difference}");
            self.replicator.events().emit(
                EventKind::CopyRepaired,
                &self.event_subject(ino),
                &detail,
            );
        }
        Ok(())
    }

    /// Returns whether the bytes that `staged` records equal those of `expected` in `ranges`.
    fn is_staged_as<'r>(
        &self,
        ino: Ino,
        staged: &StagedRecord,
        expected: &Staging,
        ranges: impl Iterator<Item = &'r Range<u64>>,
    ) -> Result<bool, VfsError> {
        let inode = self.namespace.inode(ino)?;
        let sizes = (staged.size, staged.base_size, inode.size);
        let local = self.store.adopt(ino, sizes, &staged.pages, self.staging_options())?;
        if local.damage().is_some() {
            return Ok(false);
        }
        let base = self.base_of(&inode, inode.size);
        let read = |staging: &Staging, range: &Range<u64>| {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            staging.read_at(range.start, &mut bytes, &base).map(|_| bytes)
        };
        for range in ranges {
            if read(&local, range)? != read(expected, range)? {
                return Ok(false);
            }
        }
        Ok(local.len() == expected.len())
    }

    fn replay_chain(
        &self,
        ino: Ino,
        chain: &Chain,
        patches: &SavedPatches,
    ) -> Result<Staging, VfsError> {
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
        Ok(staging)
    }

    fn record_replayed(&self, ino: Ino, chain: &Chain, staging: &Staging) -> Result<(), VfsError> {
        let staged = StagedRecord {
            size: staging.len(),
            base: self.namespace.inode(ino)?.content,
            base_size: staging.base_size(),
            mtime: chain.mtime,
            pages: staging.pages(),
        };
        Ok(self.namespace.put_staged(ino, &staged)?)
    }
}
