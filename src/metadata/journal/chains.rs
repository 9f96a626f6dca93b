//! Reads and writes the rows of patch chains.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::chain::{CHAINS, Chain};
use crate::metadata::catalog::notes::{Note, Notes};
use crate::metadata::catalog::staged::StagedRows;
use crate::metadata::database::{Database, Tx};
use crate::metadata::engine::scan::Scan;
use crate::metadata::error::Result;
use crate::metadata::keys;
use crate::metadata::namespace::directory::Tree;
use crate::metadata::records::{InodeRecord, StagedRecord, damaged, encode};
use crate::types::macros::component;
use crate::types::{FileKind, Ino, Timestamp, cid};

impl Tx<'_> {
    pub(in crate::metadata) fn chain(&self, ino: Ino) -> Result<Option<Chain>> {
        // Most files have no chain, and need no lookup in the engine.
        if !self.db.journal.lock().chains.contains_key(&ino) {
            return Ok(None);
        }
        let key = Chain::key(ino);
        self.inner.get(&key)?.map(|value| Chain::decode(&key, &value)).transpose()
    }

    fn set_chain(&mut self, ino: Ino, chain: Option<Chain>) -> Result<()> {
        let key = Chain::key(ino);
        match chain.as_ref().map(serde_json::to_vec) {
            Some(json) => self.inner.put(&key, &json.map_err(|e| damaged(&key, e.to_string()))?),
            None => self.inner.delete(&key),
        }
        self.marked.push(key);
        self.journal.chains.push((ino, chain));
        Ok(())
    }

    /// Lets recovery fall back on the chain of a file that `ino` replaces by rename.
    pub(in crate::metadata) fn inherit_chain(&mut self, ino: Ino, replaced: Ino) -> Result<()> {
        let Some(chain) = self.chain(replaced)? else { return Ok(()) };
        let inode = self.inode(ino)?;
        if inode.kind == FileKind::File
            && self.chain(ino)?.is_none()
            && self.settled_content(&inode)?.is_none()
        {
            self.set_chain(ino, Some(Chain { version: None, ..chain }))?;
        }
        Ok(())
    }

    /// Keeps recovery from falling back on content that is older than a chain that is ending. A
    /// newer content does that by itself once it is replicated, but an empty file does not.
    fn supersede_chain(&mut self, ino: Ino, chain: &Chain) -> Result<()> {
        let inode = self.get::<InodeRecord>(&keys::inode(ino))?;
        if let Some(inode) = inode.filter(|one| one.content.is_none() && chain.is_sealed(one)) {
            self.put_inode(ino, &InodeRecord { former: Some(cid::of_nothing()), ..inode });
            self.journal.unchanged.insert(ino.0);
        }
        Ok(())
    }
}

component! {
    /// The files' chains of patches, and the changes that the next journal record takes.
    pub(crate) struct Chains(
        db: &Arc<Database>,
        tree: &Arc<Tree>,
        notes: &Arc<Notes>,
        staging: &Arc<StagedRows>,
    ) {
        pub(super) db: Arc<Database> = Arc::clone(db),
        tree: Arc<Tree> = Arc::clone(tree),
        pub(super) notes: Arc<Notes> = Arc::clone(notes),
        staging: Arc<StagedRows> = Arc::clone(staging),
    }
}

impl Chains {
    pub fn open_journal(&self) -> Result<()> {
        let mut rows = Vec::new();
        self.db.engine.snapshot()?.each(CHAINS, |key, value| {
            rows.extend(
                Chain::ino_of(key).map(|ino| Chain::decode(key, value).map(|row| (ino, row))),
            );
        })?;
        let chains = rows.into_iter().collect::<Result<_, _>>()?;
        let is_covered = self.db.engine.get(&Note::Covered.key())?.is_some();
        let mut journal = self.db.journal.lock();
        (journal.chains, journal.is_covered) = (chains, is_covered);
        Ok(())
    }

    pub fn all(&self) -> BTreeMap<Ino, Chain> {
        self.db.journal.lock().chains.clone()
    }

    pub fn get(&self, ino: Ino) -> Option<Chain> {
        self.db.journal.lock().chains.get(&ino).cloned()
    }

    pub fn count(&self) -> usize {
        self.db.journal.lock().chains.len()
    }

    /// Returns the record after which the oldest chain of this session begins.
    pub fn oldest(&self) -> Option<u64> {
        self.db.journal.lock().oldest_chain()
    }

    /// Returns the chains of earlier sessions whose bytes are neither committed nor staged here.
    pub fn unreplayed_chains(&self) -> Result<BTreeMap<Ino, Chain>> {
        let (own, mut found) = (self.db.journal.lock().stream, BTreeMap::new());
        for (ino, chain) in self.all() {
            // In this order, a concurrent commit is seen by one of the two lookups.
            if Some(chain.stream) != own
                && self.db.engine.get(&keys::number(keys::STAGED, ino.0))?.is_none()
                && self.tree.linked_inode(ino)?.is_some_and(|inode| !chain.is_sealed(&inode))
            {
                found.insert(ino, chain);
            }
        }
        Ok(found)
    }

    /// Returns the staged records that a crash left, whose chains end in the same state.
    pub fn staged_chains(&self) -> Result<Vec<(Ino, Chain, StagedRecord)>> {
        let mut found = Vec::new();
        if self.count() == 0 {
            return Ok(found);
        }
        for (ino, staged) in self.staging.staged()? {
            if let Some(chain) = self.get(ino).filter(|one| one.ends_at(staged.size, staged.mtime))
                && self.tree.linked_inode(ino)?.is_some_and(|inode| !chain.is_sealed(&inode))
            {
                found.push((ino, chain, staged));
            }
        }
        Ok(found)
    }

    /// Starts or extends a file's chain.
    pub fn put(&self, ino: Ino, chain: &Chain) -> Result<()> {
        self.db.run(|tx| {
            if let Some(old) = tx.chain(ino)?.filter(|old| old.id != chain.id) {
                tx.supersede_chain(ino, &old)?;
            }
            tx.set_chain(ino, Some(chain.clone()))
        })
    }

    /// Changes the modification time that a replay or an adoption gives a journaled file.
    pub fn set_mtime(&self, ino: Ino, mtime: Timestamp) -> Result<()> {
        self.db.run(|tx| {
            let key = keys::number(keys::STAGED, ino.0);
            if let Some(staged) = tx.get::<StagedRecord>(&key)? {
                tx.inner.put(&key, &encode(&StagedRecord { mtime, ..staged }));
            }
            tx.chain(ino)?.map_or(Ok(()), |chain| tx.set_chain(ino, Some(Chain { mtime, ..chain })))
        })
    }

    /// Removes the given chains, unless they were replaced or extended meanwhile.
    pub fn release(&self, chains: &BTreeMap<Ino, Chain>) -> Result<()> {
        if chains.is_empty() {
            return Ok(());
        }
        self.db.run(|tx| {
            for (ino, chain) in chains {
                if tx.chain(*ino)?.as_ref() == Some(chain) {
                    tx.supersede_chain(*ino, chain)?;
                    tx.set_chain(*ino, None)?;
                }
            }
            Ok(())
        })
    }
}
