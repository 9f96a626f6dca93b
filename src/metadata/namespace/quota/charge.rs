//! Charges the changes of a transaction to the quotas that they affect.

use std::sync::Arc;

use super::ledger::{Amount, QuotaChain};
use super::records::orphan_row;
use crate::metadata::database::Tx;
use crate::metadata::error::Result;
use crate::metadata::keys;
use crate::metadata::records::InodeRecord;
use crate::types::{FileKind, Ino};

impl Tx<'_> {
    fn counts(&self) -> bool {
        self.db.quotas.generation() > 0
    }

    fn chain_or_stale(&mut self, chain: Option<QuotaChain>, directory: Ino) -> QuotaChain {
        chain.unwrap_or_else(|| {
            self.charges.stale = Some(directory);
            Arc::clone(&self.db.quotas.none)
        })
    }

    /// Returns the quotas that apply inside a directory.
    pub(crate) fn quotas_in(&mut self, directory: Ino) -> Result<QuotaChain> {
        let db = self.db;
        let chain = db.quotas.chain(&|key| db.engine.get(key), directory)?;
        Ok(self.chain_or_stale(chain, directory))
    }

    /// Returns the quotas that an inode is charged to.
    pub(crate) fn quotas_of(&mut self, ino: Ino, inode: &InodeRecord) -> Result<QuotaChain> {
        let db = self.db;
        let chain = db.quotas.chain_of(&|key| db.engine.get(key), ino, inode)?;
        Ok(self.chain_or_stale(chain, inode.parent))
    }

    /// Charges a new inode to the quotas of `directory`.
    pub(crate) fn charge_new(&mut self, directory: Ino, inode: &InodeRecord) -> Result<()> {
        if self.counts() {
            let chain = self.quotas_in(directory)?;
            self.charges.charge(&chain, Amount::of(inode), 1);
        }
        Ok(())
    }

    /// Charges a committed size change, which replaces the file's staged growth.
    pub(crate) fn charge_resize(
        &mut self,
        ino: Ino,
        before: &InodeRecord,
        after: &InodeRecord,
    ) -> Result<()> {
        if self.counts() {
            let chain = self.quotas_of(ino, before)?;
            let bytes = after.size.cast_signed() - before.size.cast_signed();
            self.charges.charge(&chain, Amount { bytes, inodes: 0 }, 1);
            self.charges.settled.push(ino);
        }
        Ok(())
    }

    /// Moves an inode's charge from the chain of its `stored` record to `chain`. If `forced`,
    /// limits are not enforced.
    pub(crate) fn charge_move(
        &mut self,
        ino: Ino,
        stored: &InodeRecord,
        chain: QuotaChain,
        forced: bool,
    ) -> Result<()> {
        let old = self.quotas_of(ino, stored)?;
        if old != chain {
            self.charges.charge(&old, Amount::of(stored), -1);
            self.charges.charge(&chain, Amount::of(stored), 1);
            self.charges.forced |= forced;
            self.charges.moved.push((ino, chain));
        }
        Ok(())
    }

    /// Writes the orphan row of an inode that lost its last link. The row records the quotas that
    /// it stays charged to.
    pub(crate) fn charge_orphan(&mut self, ino: Ino, stored: &InodeRecord) -> Result<()> {
        let chain = if self.counts() { self.quotas_of(ino, stored)?.to_vec() } else { Vec::new() };
        self.inner.put(&keys::number(keys::ORPHAN, ino.0), &orphan_row(&chain));
        Ok(())
    }

    /// Releases the charge of a reaped orphan, and removes its own quota if it is a directory.
    pub(crate) fn charge_reap(&mut self, ino: Ino, stored: &InodeRecord) -> Result<()> {
        if self.counts() {
            let chain = self.quotas_of(ino, stored)?;
            self.charges.charge(&chain, Amount::of(stored), -1);
            self.charges.settled.push(ino);
            if stored.kind == FileKind::Directory {
                self.inner.delete(&keys::number(keys::USAGE, ino.0));
                self.charges.gone.push(ino);
            }
        }
        Ok(())
    }
}
