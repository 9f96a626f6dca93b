//! The file data of a downloaded journal, kept beside its checkpoint until it is replayed.
//!
//! A recovery saves the journal records that have patches in one file, which this module indexes.
//!
//! A chain is replayed only with all of its patches. If some are missing, the replay of its file is
//! postponed, because another backend may have them. Once the journal of every backend has been
//! read, the chain is *settled*: it is shortened to the patches that exist.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::if_exists;
use cairnfs_base::types::Ino;
use cairnfs_metadata::{Chain, Chains, MetadataError};

use super::record::{Edit, PREFIX_LEN, Prefix, Record};
use crate::error::Result;

/// The name of the file in a checkpoint folder. It is a concatenation of records.
pub const PATCH_FILE: &str = "patches";

/// An edit, and the offset of its data in the patch file.
pub struct SavedEdit {
    pub edit: Edit,
    offset: u64,
}

/// An index of the patch file, which lists the edits of each chain by the chain's id.
pub struct SavedPatches {
    path: PathBuf,
    chains: HashMap<u64, Vec<SavedEdit>>,
}

impl SavedPatches {
    /// Indexes the patches in a checkpoint folder, which need not have any.
    pub fn open(checkpoints: &Path) -> Result<Self> {
        let mut saved = Self { path: checkpoints.join(PATCH_FILE), chains: HashMap::new() };
        let Some(file) = if_exists(File::open(&saved.path))? else { return Ok(saved) };
        let damaged = || {
            let path = saved.path.display();
            std::io::Error::other(format!(
                "{path} is damaged; delete it, and the next mount downloads it again"
            ))
        };

        let mut position = 0;
        let end = file.metadata()?.len();
        while position < end {
            let mut bytes = vec![0; PREFIX_LEN];
            file.read_exact_at(&mut bytes, position)?;
            let record_len = Prefix::parse(&bytes).ok_or_else(damaged)?.record_len();
            if record_len as u64 > end - position {
                return Err(damaged().into());
            }

            bytes.resize(record_len, 0);
            file.read_exact_at(&mut bytes, position)?;
            position += bytes.len() as u64;

            let record = Record::decode(&bytes.into())?.ok_or_else(damaged)?;
            // The data of the patches is the last part of a record.
            let mut offset = position - record.data.len() as u64;
            for patch in record.header.patches {
                let chain = saved.chains.entry(patch.chain).or_default();
                let len = patch.edit.bytes();
                // The patches after a gap in their chain cannot be applied.
                if patch.index == chain.len() as u64 {
                    chain.push(SavedEdit { edit: patch.edit, offset });
                }
                offset += len;
            }
        }

        Ok(saved)
    }

    pub fn is_empty(&self) -> bool {
        self.chains.is_empty()
    }

    /// Returns the edits of a chain, up to the first one that is missing.
    pub fn of(&self, chain: u64) -> &[SavedEdit] {
        self.chains.get(&chain).map_or(&[], Vec::as_slice)
    }

    /// Returns whether every patch of `chain` was saved.
    pub fn has_all_of(&self, chain: &Chain) -> bool {
        self.of(chain.id).len() as u64 >= chain.patches.max(1)
    }

    /// Returns the bytes of an edit's ranges, in order.
    pub fn data(&self, saved: &SavedEdit) -> Result<Vec<u8>> {
        let mut data = vec![0; saved.edit.bytes() as usize];
        File::open(&self.path)?.read_exact_at(&mut data, saved.offset)?;
        Ok(data)
    }

    /// Returns the files whose unreplayed chains lack some patches.
    pub fn awaiting_files(&self, chains: &Chains) -> Result<BTreeSet<Ino>, MetadataError> {
        let unreplayed = chains.unreplayed_chains()?.into_iter();
        Ok(unreplayed.filter(|(_, chain)| !self.has_all_of(chain)).map(|(ino, _)| ino).collect())
    }

    /// Shortens a file's chain to the patches that were saved, and returns the new chain. If none
    /// was saved, removes the chain and returns `None`. If patches are missing, the caller must
    /// know that no backend has them.
    pub fn settle(
        &self,
        chains: &Chains,
        ino: Ino,
        chain: &Chain,
    ) -> Result<Option<Chain>, MetadataError> {
        let edits = self.of(chain.id);
        let Some(last) = edits.last() else {
            chains.release(&[(ino, chain.clone())].into())?;
            return Ok(None);
        };

        let patches = chain.patches.min(edits.len() as u64);
        let settled = Chain { size: last.edit.size, patches, ..chain.clone() };
        chains.put(ino, &settled)?;
        Ok(Some(settled))
    }

    /// Settles every unreplayed chain that lacks patches, and returns their number.
    pub fn settle_incomplete(&self, chains: &Chains) -> Result<usize, MetadataError> {
        let mut incomplete = chains.unreplayed_chains()?;
        incomplete.retain(|_, chain| !self.has_all_of(chain));
        for (ino, chain) in &incomplete {
            self.settle(chains, *ino, chain)?;
        }
        Ok(incomplete.len())
    }

    /// Deletes the patch file.
    pub fn remove(self) -> Result<()> {
        Ok(if_exists(std::fs::remove_file(&self.path)).map(drop)?)
    }
}
