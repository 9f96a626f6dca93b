//! The in-memory quota table, and the check of a transaction's charges against the limits.
//!
//! [`Quotas`] holds the limits and usage of every quota. A transaction collects its [`Charges`],
//! and its commit applies them in two steps: [`Quotas::prepare`] checks them and writes the usage
//! rows, and [`PendingCharges::apply`] updates the table once the commit has succeeded.
//!
//! An inode is charged to all quotas of its chain. A file's staged growth counts against the
//! limits, but exists only in memory.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cairnfs_base::types::{FileKind, Ino};
use parking_lot::{Mutex, MutexGuard};
use quick_cache::sync::Cache;

use super::records::{QuotaLimits, QuotaUsage, UsageRecord, orphan_quotas, orphan_row};
use crate::engine::traits::Reader;
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::namespace::limits::MAX_DEPTH;
use crate::records::{InodeRecord, damaged, decode, encode};

/// Maximum number of quotas per volume. Each uses about 200 bytes of memory.
pub(super) const MAX_QUOTAS: usize = 16_384;
/// Number of directories whose quota chains are cached.
const CACHED_CHAINS: usize = 16_384;

/// The quotas that an inode is charged to. A lookup lists the nearest first, but
/// [`QuotaTable::adopt_staged`] appends to the chains of staged growth regardless of depth.
pub(crate) type QuotaChain = Arc<[Ino]>;

/// A number of bytes and inodes, or a change in them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Amount {
    pub bytes: i64,
    pub inodes: i64,
}

impl Amount {
    /// Returns what an inode is charged: one inode, and its size if it is a regular file.
    pub fn of(inode: &InodeRecord) -> Self {
        let is_file = inode.kind == FileKind::File;
        Self { bytes: if is_file { inode.size.cast_signed() } else { 0 }, inodes: 1 }
    }

    pub fn add(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.inodes += other.inodes;
    }
}

/// The limits and the current usage of one directory's quota.
#[derive(Debug, Clone, Copy)]
pub struct Quota {
    pub limits: QuotaLimits,
    pub used: Amount,
    /// Uncommitted growth of files, in bytes. Negative if they shrank.
    pub staged: i64,
    /// Whether the initial count of the usage has finished. The quota is not enforced before that.
    pub counted: bool,
}

impl Quota {
    /// Encodes the usage as a stored [`UsageRecord`].
    pub(crate) fn encode_usage(&self) -> Vec<u8> {
        let bytes = at_least_zero(self.used.bytes);
        let inodes = at_least_zero(self.used.inodes);
        encode(&UsageRecord { bytes, inodes, counted: self.counted })
    }

    /// Returns whether adding `bytes` and `inodes` would exceed a limit. Only growth is refused.
    fn would_exceed(&self, bytes: i64, inodes: i64) -> bool {
        let exceeds = |limit: Option<u64>, used: i64, added: i64| {
            added > 0
                && limit.is_some_and(|limit| i128::from(used) + i128::from(added) > limit.into())
        };

        self.counted
            && (exceeds(self.limits.bytes, self.used.bytes + self.staged, bytes)
                || exceeds(self.limits.inodes, self.used.inodes, inodes))
    }

    /// Reports this quota, which is set on `ino`. The bytes include staged growth.
    pub(super) fn usage(&self, ino: Ino) -> QuotaUsage {
        QuotaUsage {
            ino,
            limits: self.limits,
            bytes: at_least_zero(self.used.bytes + self.staged),
            inodes: at_least_zero(self.used.inodes),
        }
    }
}

fn at_least_zero(amount: i64) -> u64 {
    amount.max(0).cast_unsigned()
}

/// Uncommitted growth of one file.
pub(super) struct StagedGrowth {
    pub(super) growth: i64,
    pub(super) chain: QuotaChain,
}

/// A file's staged growth before and after a change of its size, in bytes.
#[derive(Clone, Copy)]
pub(super) struct GrowthChange {
    pub previous: i64,
    pub growth: i64,
}

/// The quotas by directory, and the uncommitted growth by file.
#[derive(Default)]
pub(crate) struct QuotaTable {
    pub quotas: HashMap<Ino, Quota>,
    pub(super) staged: HashMap<Ino, StagedGrowth>,
    /// Incremented whenever an inode's chain may have changed: a file has moved to other quotas, or
    /// a quota was set or removed. Staging looks up a chain without the table lock, and retries if
    /// this has changed meanwhile. [`Quotas::generation`], in contrast, does not count moves.
    pub(super) chain_changes: u64,
}

/// The chain of a directory, which is valid only in the generation in which it was looked up.
#[derive(Clone)]
struct CachedChain {
    generation: u64,
    chain: QuotaChain,
}

/// The quotas of a volume. Lock order: the commit lock, then this table's.
pub(crate) struct Quotas {
    pub(super) table: Mutex<QuotaTable>,
    /// Incremented under the commit lock whenever a quota is set or removed. Zero means that there
    /// have been no quotas. A cached chain or a transaction of an older generation is outdated.
    pub(super) generation: AtomicU64,
    /// The chains of recently used directories.
    chain_cache: Cache<Ino, CachedChain>,
    /// The empty chain, shared to avoid an allocation.
    pub(super) empty_chain: QuotaChain,
    /// Serializes setting, counting and removing quotas.
    pub change_lock: Mutex<()>,
}

impl Default for Quotas {
    fn default() -> Self {
        Self {
            table: Mutex::default(),
            generation: AtomicU64::new(0),
            chain_cache: Cache::new(CACHED_CHAINS),
            empty_chain: Arc::from([]),
            change_lock: Mutex::default(),
        }
    }
}

impl Quotas {
    pub fn table(&self) -> MutexGuard<'_, QuotaTable> {
        self.table.lock()
    }

    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Invalidates all cached chains. The caller must hold the commit lock and the table lock.
    pub fn invalidate_chains(&self, table: &mut QuotaTable) {
        debug_assert!(self.table.is_locked(), "the caller does not hold the table lock");
        table.chain_changes += 1;
        self.generation.fetch_add(1, Ordering::AcqRel);
        self.chain_cache.clear();
    }

    /// Returns the quotas at and above a directory, or `None` if it was deleted.
    pub(super) fn directory_chain(
        &self,
        get: Getter<'_>,
        directory: Ino,
    ) -> Result<Option<QuotaChain>> {
        let generation = self.generation();
        if generation == 0 {
            return Ok(Some(Arc::clone(&self.empty_chain)));
        }
        if let Some(cached) = self.chain_cache.get(&directory)
            && cached.generation == generation
        {
            return Ok(Some(cached.chain));
        }

        let is_quota = |ino: Ino| self.table.lock().quotas.contains_key(&ino);
        let chain = find_quota_chain(get, directory, &is_quota)?;
        if let Some(chain) = &chain {
            self.chain_cache
                .insert(directory, CachedChain { generation, chain: Arc::clone(chain) });
        }
        Ok(chain)
    }

    /// Returns the quotas that an inode is charged to, or `None` if its parent directory was
    /// deleted.
    pub fn inode_chain(
        &self,
        get: Getter<'_>,
        ino: Ino,
        inode: &InodeRecord,
    ) -> Result<Option<QuotaChain>> {
        if ino == Ino::ROOT || self.generation() == 0 {
            return Ok(Some(Arc::clone(&self.empty_chain)));
        }
        if inode.nlink > 0 {
            return self.directory_chain(get, inode.parent);
        }

        // An unlinked inode has no directory, so its orphan row lists its quotas.
        let key = keys::number(keys::ORPHAN, ino.0);
        let row = get(&key)?.unwrap_or_else(|| orphan_row(&[]));
        Ok(Some(orphan_quotas(&key, &row)?.into()))
    }
}

/// Returns the error for a directory that is not connected to the root.
pub(crate) fn detached_directory_error(directory: Ino) -> MetadataError {
    damaged(
        &keys::inode(directory),
        "the directory contains a file, but it or an ancestor is missing",
    )
}

/// Reads the latest value of a key.
pub(crate) type Getter<'g> = &'g dyn Fn(&[u8]) -> Result<Option<Vec<u8>>>;

/// Collects the quotas from a directory up to the root by reading each ancestor, without the cache.
/// Returns `None` if a directory on the path is missing.
pub(super) fn find_quota_chain(
    get: Getter<'_>,
    directory: Ino,
    is_quota: &dyn Fn(Ino) -> bool,
) -> Result<Option<QuotaChain>> {
    let mut ancestor = directory;
    let mut chain = Vec::new();
    for _ in 0..MAX_DEPTH {
        if is_quota(ancestor) {
            chain.push(ancestor);
        }
        if ancestor == Ino::ROOT {
            return Ok(Some(chain.into()));
        }

        let key = keys::inode(ancestor);
        let Some(row) = get(&key)? else { return Ok(None) };
        ancestor = decode::<InodeRecord>(&key, &row)?.parent;
    }

    Err(damaged(&keys::inode(directory), "its parents form a cycle"))
}

/// A file whose charge moves to other quotas.
pub(super) struct MovedCharge {
    pub ino: Ino,
    /// The quotas that the file is charged to afterwards.
    pub chain: QuotaChain,
}

/// One transaction's changes to quota usage.
#[derive(Default)]
pub(crate) struct Charges {
    /// The change in usage, by the directory of the quota.
    amounts: BTreeMap<Ino, Amount>,
    /// The change cannot be refused, so limits are not checked.
    pub forced: bool,
    /// Files whose staged growth was committed or discarded.
    pub(super) unstaged: Vec<Ino>,
    /// Files whose charge moved to a different chain.
    pub(super) moved: Vec<MovedCharge>,
    /// Quotas whose directory was deleted.
    pub(super) removed_quotas: Vec<Ino>,
    /// A directory that disappeared during a chain lookup. The transaction must not commit.
    pub missing_directory: Option<Ino>,
}

impl Charges {
    fn is_empty(&self) -> bool {
        self.amounts.is_empty()
            && self.unstaged.is_empty()
            && self.moved.is_empty()
            && self.removed_quotas.is_empty()
    }

    /// Adds `amount` to the usage of every quota in `chain`.
    pub(super) fn charge(&mut self, chain: &[Ino], amount: Amount) {
        for ino in chain {
            self.amounts.entry(*ino).or_default().add(amount);
        }
    }

    /// Subtracts `amount` from the usage of every quota in `chain`.
    pub(super) fn refund(&mut self, chain: &[Ino], amount: Amount) {
        self.charge(chain, Amount { bytes: -amount.bytes, inodes: -amount.inodes });
    }
}

/// Charges that passed the limit check. Holds the table lock until the outcome of the commit is
/// known.
pub(crate) struct PendingCharges<'q> {
    pub(super) quotas: &'q Quotas,
    pub(super) table: MutexGuard<'q, QuotaTable>,
    /// The new state of each affected quota.
    pub(super) updated_quotas: BTreeMap<Ino, Quota>,
}

impl Quotas {
    /// Checks `charges` against the limits and writes the usage rows. Returns `Ok(None)` if there
    /// are no charges. The caller must treat a stale transaction as a conflict; see
    /// [`Quotas::is_stale`].
    pub fn prepare(
        &self,
        charges: &Charges,
        put: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<Option<PendingCharges<'_>>> {
        if charges.is_empty() {
            return Ok(None);
        }

        let table = self.table.lock();
        let staged_changes = table.staged_changes(charges);
        let affected_quotas: BTreeSet<&Ino> =
            charges.amounts.keys().chain(staged_changes.keys()).collect();
        let mut updated_quotas = BTreeMap::new();
        for ino in affected_quotas {
            let Some(quota) = table.quotas.get(ino) else { continue };
            if charges.removed_quotas.contains(ino) {
                continue;
            }

            let amount = charges.amounts.get(ino).copied().unwrap_or_default();
            let staged_change = staged_changes.get(ino).copied().unwrap_or_default();
            if !charges.forced && quota.would_exceed(amount.bytes + staged_change, amount.inodes) {
                return Err(MetadataError::QuotaExceeded(*ino));
            }

            let mut updated = *quota;
            updated.used.add(amount);
            updated.staged += staged_change;
            if amount != Amount::default() {
                put(&keys::number(keys::USAGE, ino.0), &updated.encode_usage());
            }
            updated_quotas.insert(*ino, updated);
        }

        Ok(Some(PendingCharges { quotas: self, table, updated_quotas }))
    }

    /// Returns whether a transaction that began in `generation` saw outdated quotas. Call this
    /// under the commit lock.
    pub fn is_stale(&self, generation: u64, charges: &Charges) -> bool {
        charges.missing_directory.is_some() || generation != self.generation()
    }
}

impl PendingCharges<'_> {
    /// Applies the charges after the transaction has committed.
    pub fn apply(mut self, charges: &Charges) {
        self.table.quotas.extend(self.updated_quotas);

        for ino in &charges.unstaged {
            self.table.staged.remove(ino);
        }

        for MovedCharge { ino, chain } in &charges.moved {
            self.table.chain_changes += 1;
            if let Some(entry) = self.table.staged.get_mut(ino) {
                entry.chain = Arc::clone(chain);
            }
        }

        for ino in &charges.removed_quotas {
            if self.table.drop_quota(*ino) {
                self.quotas.invalidate_chains(&mut self.table);
            }
        }
    }
}

impl QuotaTable {
    /// Returns by how many bytes `charges` changes the staged growth of each quota.
    fn staged_changes(&self, charges: &Charges) -> BTreeMap<Ino, i64> {
        let mut changes: BTreeMap<Ino, i64> = BTreeMap::new();
        let mut add_growth = |chain: &[Ino], growth: i64| {
            for ino in chain {
                *changes.entry(*ino).or_default() += growth;
            }
        };

        for ino in &charges.unstaged {
            if let Some(entry) = self.staged.get(ino) {
                add_growth(&entry.chain, -entry.growth);
            }
        }
        for MovedCharge { ino, chain } in &charges.moved {
            if let Some(entry) = self.staged.get(ino) {
                add_growth(&entry.chain, -entry.growth);
                add_growth(chain, entry.growth);
            }
        }
        changes
    }

    /// Removes the quota of `ino`, and returns whether it existed.
    pub fn drop_quota(&mut self, ino: Ino) -> bool {
        if self.quotas.remove(&ino).is_none() {
            return false;
        }
        for entry in self.staged.values_mut().filter(|entry| entry.chain.contains(&ino)) {
            entry.chain =
                entry.chain.iter().copied().filter(|directory| *directory != ino).collect();
        }
        true
    }

    /// Charges the growth already staged below `ino` to its new quota. Changes nothing on error.
    pub fn adopt_staged(&mut self, ino: Ino, is_below: &dyn Fn(Ino) -> Result<bool>) -> Result<()> {
        let mut files_below = Vec::new();
        for (file, entry) in &self.staged {
            if !entry.chain.contains(&ino) && is_below(*file)? {
                files_below.push(*file);
            }
        }

        let mut growth = 0;
        for file in files_below {
            if let Some(entry) = self.staged.get_mut(&file) {
                // Every quota of a chain is charged alike, so the new one can go last. The order
                // only decides which quota an error names if several are exceeded.
                entry.chain = [&entry.chain[..], &[ino]].concat().into();
                growth += entry.growth;
            }
        }

        if let Some(quota) = self.quotas.get_mut(&ino) {
            quota.staged += growth;
        }
        Ok(())
    }

    /// Sets the staged growth of a file to `growth`, and charges the difference from its previous
    /// staged growth to `chain`. Unless `forced`, fails if that exceeds a quota.
    pub(super) fn stage(
        &mut self,
        ino: Ino,
        chain: QuotaChain,
        GrowthChange { previous, growth }: GrowthChange,
        forced: bool,
    ) -> Result<()> {
        let added = growth - previous;

        // An orphan row may list quotas that have been removed. Drop them from the staged entry,
        // because a quota that is set again adopts only the entries that do not list it.
        let chain = if chain.iter().all(|directory| self.quotas.contains_key(directory)) {
            chain
        } else {
            chain.iter().copied().filter(|directory| self.quotas.contains_key(directory)).collect()
        };

        if !forced {
            for directory in chain.iter() {
                if self.quotas.get(directory).is_some_and(|quota| quota.would_exceed(added, 0)) {
                    return Err(MetadataError::QuotaExceeded(*directory));
                }
            }
        }

        for directory in chain.iter() {
            if let Some(quota) = self.quotas.get_mut(directory) {
                quota.staged += added;
            }
        }

        if growth == 0 {
            self.staged.remove(&ino);
        } else {
            self.staged.insert(ino, StagedGrowth { growth, chain });
        }
        Ok(())
    }
}

/// Adapts a snapshot to the getter that [`find_quota_chain`] takes.
pub(super) fn getter(reader: &dyn Reader) -> impl Fn(&[u8]) -> Result<Option<Vec<u8>>> {
    |key| reader.get(key)
}
