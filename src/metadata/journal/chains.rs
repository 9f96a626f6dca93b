//! Starts, lists and releases the patch chains of files.
//!
//! A [`Chain`] describes the acknowledged writes to a file that are in journal records and not yet
//! in replicated blocks. The rows are mirrored in memory, so most lookups need no engine read.
//!
//! On the machine that wrote them, the same bytes are staged until the file is committed.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Ino, Timestamp};

use super::chain::{CHAINS, Chain};
use super::chain_rows::{chain_of, set_chain, supersede_chain};
use crate::catalog::notes::Note;
use crate::catalog::staged::StagedRows;
use crate::database::Database;
use crate::engine::scan::Scan;
use crate::error::Result;
use crate::keys;
use crate::namespace::directory::Tree;
use crate::records::{StagedRecord, encode};

component! {
    /// The files' chains of patches.
    pub struct Chains(
        db: &Arc<Database>,
        tree: &Arc<Tree>,
        staging: &Arc<StagedRows>,
    ) {
        db: Arc<Database> = Arc::clone(db),
        tree: Arc<Tree> = Arc::clone(tree),
        staging: Arc<StagedRows> = Arc::clone(staging),
    }
}

/// A file's chain, and the staged record that a crash left at the end of that chain.
pub struct StagedChain {
    pub ino: Ino,
    pub chain: Chain,
    pub staged: StagedRecord,
}

impl Chains {
    /// Initializes the journal's state in memory: the chains, and whether a record or checkpoint
    /// already contains every file change ([`Note::Covered`]).
    pub(crate) fn open_journal(&self) -> Result<()> {
        let mut rows = Vec::new();
        self.db.snapshot()?.each(CHAINS, |key, value| {
            if let Some(ino) = Chain::ino_of(key) {
                rows.push(Chain::decode(key, value).map(|chain| (ino, chain)));
            }
        })?;

        let chains = rows.into_iter().collect::<Result<_, _>>()?;
        let is_covered = self.db.engine().get(&Note::Covered.key())?.is_some();
        self.db.journal().load(chains, is_covered);
        Ok(())
    }

    pub fn all(&self) -> BTreeMap<Ino, Chain> {
        self.db.journal().chains().clone()
    }

    pub fn get(&self, ino: Ino) -> Option<Chain> {
        self.db.journal().chains().get(&ino).cloned()
    }

    pub fn count(&self) -> usize {
        self.db.journal().chains().len()
    }

    /// Returns the sequence number after which this session's journal records must be kept for
    /// their patches, on a backend whose metadata ends at the record or checkpoint `copied`.
    /// Returns `None` if a recovery from that metadata needs none of those patches.
    pub fn oldest_in(&self, copied: u64) -> Option<u64> {
        self.db.journal().patches_needed_after_for(copied)
    }

    /// Returns the chains of earlier sessions whose bytes are neither committed nor staged here.
    pub fn unreplayed_chains(&self) -> Result<BTreeMap<Ino, Chain>> {
        let own_stream = self.db.journal().stream();
        let mut found = BTreeMap::new();
        for (ino, chain) in self.all() {
            // A commit removes the staged record and seals the chain in one transaction. The staged
            // record is read first, so that one of the two lookups sees a concurrent commit.
            if Some(chain.stream) != own_stream
                && self.db.engine().get(&keys::number(keys::STAGED, ino.0))?.is_none()
                && self.tree.linked_inode(ino)?.is_some_and(|inode| !chain.is_sealed(&inode))
            {
                found.insert(ino, chain);
            }
        }

        Ok(found)
    }

    /// Returns the linked files whose staged record, left by a crash, has the size and modification
    /// time at which the file's chain ends. Files whose chain is already sealed are left out.
    pub fn staged_chains(&self) -> Result<Vec<StagedChain>> {
        let mut found = Vec::new();
        if self.count() == 0 {
            return Ok(found);
        }

        for (ino, staged) in self.staging.staged()? {
            if let Some(chain) = self.get(ino)
                && chain.ends_at(staged.size, staged.mtime)
                && self.tree.linked_inode(ino)?.is_some_and(|inode| !chain.is_sealed(&inode))
            {
                found.push(StagedChain { ino, chain, staged });
            }
        }
        Ok(found)
    }

    /// Starts or extends a file's chain.
    pub fn put(&self, ino: Ino, chain: &Chain) -> Result<()> {
        self.db.run(|tx| {
            if let Some(old) = chain_of(tx, ino)?
                && old.id != chain.id
            {
                supersede_chain(tx, ino, &old)?;
            }
            set_chain(tx, ino, Some(chain.clone()))
        })
    }

    /// Sets the modification time in a file's staged record and in its chain, where these exist, so
    /// that a file that is rebuilt from either gets this time.
    pub fn set_mtime(&self, ino: Ino, mtime: Timestamp) -> Result<()> {
        self.db.run(|tx| {
            let key = keys::number(keys::STAGED, ino.0);
            if let Some(staged) = tx.get::<StagedRecord>(&key)? {
                tx.inner.put(&key, &encode(&StagedRecord { mtime, ..staged }));
            }
            if let Some(chain) = chain_of(tx, ino)? {
                set_chain(tx, ino, Some(Chain { mtime, ..chain }))?;
            }
            Ok(())
        })
    }

    /// Removes the given chains, unless they were replaced or extended meanwhile.
    pub fn release(&self, chains: &BTreeMap<Ino, Chain>) -> Result<()> {
        if chains.is_empty() {
            return Ok(());
        }

        self.db.run(|tx| {
            for (ino, chain) in chains {
                if chain_of(tx, *ino)?.as_ref() == Some(chain) {
                    supersede_chain(tx, *ino, chain)?;
                    set_chain(tx, *ino, None)?;
                }
            }
            Ok(())
        })
    }
}
