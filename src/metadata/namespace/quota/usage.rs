//! Reports quota usage, and reserves quota for writes that are not committed yet.

use std::sync::Arc;

use super::ledger::{Getter, detached_directory_error, find_quota_chain, getter};
use super::records::QuotaUsage;
use crate::metadata::database::Namespace;
use crate::metadata::error::MetadataError;
use crate::metadata::keys;
use crate::metadata::records::{InodeRecord, decode};
use crate::types::{FileKind, Ino};

impl Namespace {
    /// Whether any quota is set: else nothing need be staged.
    pub fn has_quotas(&self) -> bool {
        self.quotas.generation() > 0
    }

    /// A file is so much longer (or shorter) than its row says, by bytes that are
    /// not committed. `forced`: it happened already.
    ///
    /// # Errors
    /// `QuotaExceeded`, then it is as it was; `Damaged` when it hangs in a
    /// directory that is gone; `Storage`.
    pub fn stage_growth(&self, ino: Ino, growth: i64, forced: bool) -> Result<(), MetadataError> {
        if !self.has_quotas() {
            return Ok(());
        }
        loop {
            let moves = {
                let mut table = self.quotas.table();
                if let Some(entry) = table.staged.get(&ino) {
                    let (chain, old) = (Arc::clone(&entry.chain), entry.growth);
                    return table.stage(ino, chain, growth - old, growth, forced);
                }
                table.moves
            };
            if growth == 0 {
                return Ok(());
            }
            let inode = match self.inode(ino) {
                Err(MetadataError::NotFound) if forced => return Ok(()),
                other => other?,
            };
            let chain = self.quotas.chain_of(&|key| self.engine.get(key), ino, &inode)?;
            let Some(chain) = chain else {
                // What moves between the looks is found at the next.
                self.ensure_attached(ino)?;
                continue;
            };
            let mut table = self.quotas.table();
            // Else another chain may be its own by now.
            if table.moves == moves {
                return table.stage(ino, chain, growth, growth, forced);
            }
        }
    }

    /// Fails for what hangs, at one moment, in a directory that does not exist.
    fn ensure_attached(&self, ino: Ino) -> Result<(), MetadataError> {
        let snapshot = self.engine.snapshot()?;
        let (get, key) = (getter(snapshot.as_ref()), keys::inode(ino));
        let Some(row) = get(&key)? else { return Ok(()) };
        let inode: InodeRecord = decode(&key, &row)?;
        if inode.nlink > 0 && find_quota_chain(&get, inode.parent, &|_| false)?.is_none() {
            return Err(detached_directory_error(inode.parent));
        }
        Ok(())
    }

    /// The quotas that hold at an inode, the nearest first.
    ///
    /// # Errors
    /// `NotFound`, `Storage`.
    pub fn quotas_at(&self, ino: Ino) -> Result<Vec<QuotaUsage>, MetadataError> {
        if !self.has_quotas() {
            return Ok(Vec::new());
        }
        let inode = self.inode(ino)?;
        let get: Getter<'_> = &|key| self.engine.get(key);
        let chain = match inode.kind {
            FileKind::Directory => self.quotas.chain(get, ino)?,
            _ => self.quotas.chain_of(get, ino, &inode)?,
        };
        let table = self.quotas.table();
        let usage = |at: &Ino| table.quotas.get(at).map(|quota| quota.usage(*at));
        Ok(chain.iter().flat_map(|chain| chain.iter()).filter_map(usage).collect())
    }

    /// All quotas at and below a directory.
    ///
    /// # Errors
    /// `Storage`.
    pub fn quotas_below(&self, ino: Ino) -> Result<Vec<QuotaUsage>, MetadataError> {
        let mut all: Vec<QuotaUsage> =
            self.quotas.table().quotas.iter().map(|(at, quota)| quota.usage(*at)).collect();
        all.sort_by_key(|quota| quota.ino);
        let mut below = Vec::new();
        for quota in all {
            let get: Getter<'_> = &|key| self.engine.get(key);
            let path = find_quota_chain(get, quota.ino, &|at| at == ino)?;
            if path.is_some_and(|path| !path.is_empty()) {
                below.push(quota);
            }
        }
        Ok(below)
    }
}
