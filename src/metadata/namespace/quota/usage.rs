//! Reports quota usage, and reserves quota for writes that are not committed yet.
//!
//! A write must fail at once if it exceeds a quota, but its file is committed only later. Its
//! growth is therefore staged until the commit turns it into stored usage.
//!
//! A quota is set on a directory. An inode's growth is charged to all quotas of its chain, which
//! lists them nearest first.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{FileKind, Ino};

use super::ledger::{
    Getter, GrowthChange, Quota, detached_directory_error, find_quota_chain, getter,
};
use super::manage::count_quotas;
use super::records::QuotaUsage;
use crate::database::Database;
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::namespace::directory::Tree;
use crate::records::{InodeRecord, decode};

component! {
    /// Reports the usage of quotas, and charges uncommitted writes to them.
    pub struct QuotaMeter(db: &Arc<Database>, tree: &Arc<Tree>) {
        db: Arc<Database> = Arc::clone(db),
        tree: Arc<Tree> = Arc::clone(tree),
    }
}

impl QuotaMeter {
    /// Records that uncommitted writes make a file `growth` bytes longer (or shorter) than its
    /// stored size. Set `forced` if the growth has already happened and cannot be refused.
    pub fn stage_growth(&self, ino: Ino, growth: i64, forced: bool) -> Result<()> {
        if !self.db.has_quotas() {
            return Ok(());
        }

        loop {
            // A file that already has staged growth has its chain in the table. For any other file,
            // the chain is looked up without the lock, and the change counter validates it.
            let chain_changes_before = {
                let mut table = self.db.quotas().table();
                if let Some(entry) = table.staged.get(&ino) {
                    let chain = Arc::clone(&entry.chain);
                    let change = GrowthChange { previous: entry.growth, growth };
                    return table.stage(ino, chain, change, forced);
                }
                table.chain_changes
            };

            if growth == 0 {
                return Ok(());
            }

            let inode = match self.tree.inode(ino) {
                Err(MetadataError::NotFound) if forced => return Ok(()),
                result => result?,
            };
            let chain =
                self.db.quotas().inode_chain(&|key| self.db.engine().get(key), ino, &inode)?;
            let Some(chain) = chain else {
                // The inode may have moved between the reads. If so, the retry finds it.
                self.ensure_attached(ino)?;
                continue;
            };

            let mut table = self.db.quotas().table();
            // If any inode has moved, the chain may be outdated, so retry.
            if table.chain_changes == chain_changes_before {
                return table.stage(ino, chain, GrowthChange { previous: 0, growth }, forced);
            }
        }
    }

    /// Fails if, within one snapshot, the inode is linked below a directory that does not exist.
    fn ensure_attached(&self, ino: Ino) -> Result<()> {
        let snapshot = self.db.snapshot()?;
        let get = getter(snapshot.as_ref());
        let key = keys::inode(ino);
        let Some(row) = get(&key)? else { return Ok(()) };
        let inode: InodeRecord = decode(&key, &row)?;
        if inode.nlink > 0 && find_quota_chain(&get, inode.parent, &|_| false)?.is_none() {
            return Err(detached_directory_error(inode.parent));
        }
        Ok(())
    }

    /// Returns the quotas that apply to an inode, nearest first.
    pub fn quotas_at(&self, ino: Ino) -> Result<Vec<QuotaUsage>> {
        if !self.db.has_quotas() {
            return Ok(Vec::new());
        }

        let inode = self.tree.inode(ino)?;
        let get: Getter<'_> = &|key| self.db.engine().get(key);
        let chain = match inode.kind {
            FileKind::Directory => self.db.quotas().directory_chain(get, ino)?,
            _ => self.db.quotas().inode_chain(get, ino, &inode)?,
        };
        let table = self.db.quotas().table();
        let mut usages = Vec::new();
        for directory in chain.as_deref().unwrap_or_default() {
            if let Some(quota) = table.quotas.get(directory) {
                usages.push(quota.usage(*directory));
            }
        }
        Ok(usages)
    }

    /// Like [`Self::quotas_at`], for a follower: a read-only mount of a volume that is written
    /// elsewhere. A follower does not track usage, so this counts it from the tree.
    pub fn count_quotas_at(&self, ino: Ino) -> Result<Vec<QuotaUsage>> {
        let quotas = self.count_all()?;
        let get: Getter<'_> = &|key| self.db.engine().get(key);
        let ancestors = find_quota_chain(get, ino, &|_| true)?.unwrap_or_default();
        Ok(ancestors
            .iter()
            .filter_map(|directory| quotas.get(directory).map(|quota| quota.usage(*directory)))
            .collect())
    }

    /// Like [`Self::quotas_below`], for a follower.
    pub fn count_quotas_below(&self, ino: Ino) -> Result<Vec<QuotaUsage>> {
        let quotas = self.count_all()?;
        let usages = quotas.iter().map(|(directory, quota)| quota.usage(*directory)).collect();
        self.filter_below(ino, usages)
    }

    /// Counts the usage of every quota from a snapshot of the tree.
    fn count_all(&self) -> Result<BTreeMap<Ino, Quota>> {
        count_quotas(self.db.snapshot()?.as_ref())
    }

    /// Returns all quotas at and below a directory.
    pub fn quotas_below(&self, ino: Ino) -> Result<Vec<QuotaUsage>> {
        let mut quotas: Vec<QuotaUsage> = self
            .db
            .quotas()
            .table()
            .quotas
            .iter()
            .map(|(directory, quota)| quota.usage(*directory))
            .collect();
        quotas.sort_by_key(|quota| quota.ino);
        self.filter_below(ino, quotas)
    }

    /// Returns those of `quotas` whose directory is `ino` or a descendant of it.
    fn filter_below(&self, ino: Ino, quotas: Vec<QuotaUsage>) -> Result<Vec<QuotaUsage>> {
        let mut matching = Vec::new();
        for quota in quotas {
            let get: Getter<'_> = &|key| self.db.engine().get(key);
            // Only `ino` can match, so the chain is empty unless the path to the root includes it.
            let chain = find_quota_chain(get, quota.ino, &|directory| directory == ino)?;
            if chain.is_some_and(|chain| !chain.is_empty()) {
                matching.push(quota);
            }
        }
        Ok(matching)
    }
}
