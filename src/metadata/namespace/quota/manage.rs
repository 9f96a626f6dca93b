//! Sets and removes quotas, and counts their usage.
//!
//! A new quota starts with a count of everything below its directory. The count reads a snapshot
//! while the volume stays in use, and changes made meanwhile are charged as usual.
//!
//! The limits are an extended attribute of the directory, and the usage is a separate row.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{FileKind, Ino, Timestamp};

use super::ledger::{Amount, Getter, MAX_QUOTAS, Quota, QuotaChain, find_quota_chain, getter};
use super::records::{QuotaLimits, UsageRecord, XATTR, orphan_quotas, orphan_row};
use crate::database::{CommitState, Database};
use crate::engine::scan::{Scan, continue_if};
use crate::engine::traits::Reader;
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::records::{InodeRecord, decode};

/// Maximum number of chains cached during a count. The cache is cleared when full.
const MAX_CACHED_CHAINS: usize = 1 << 16;

/// Counted usage by quota directory.
pub(crate) type Counts = BTreeMap<Ino, Amount>;

/// Counts the usage of every directory that matches `is_quota`, in one pass over all inodes.
pub(crate) fn count(reader: &dyn Reader, is_quota: &dyn Fn(Ino) -> bool) -> Result<Counts> {
    let get = getter(reader);
    let get: Getter<'_> = &get;
    let mut cached_chains: HashMap<Ino, Option<QuotaChain>> = HashMap::new();
    let mut counts = Counts::new();
    reader.try_each::<MetadataError>(&[keys::INODE], |key, value| {
        // Damaged rows are not counted; `check` reports them.
        let Some(ino) = keys::number_in(key).map(Ino) else { return Ok(()) };
        let Ok(inode) = decode::<InodeRecord>(key, value) else { return Ok(()) };
        if ino == Ino::ROOT || ino.is_frozen() {
            return Ok(());
        }

        // An unlinked inode has no directory, so its orphan row lists its quotas.
        let chain = if inode.nlink == 0 {
            let key = keys::number(keys::ORPHAN, ino.0);
            let row = get(&key)?.unwrap_or_else(|| orphan_row(&[]));
            Some(orphan_quotas(&key, &row)?.into())
        } else {
            cached_chain(&mut cached_chains, get, inode.parent, is_quota)?
        };
        let Some(chain) = chain else { return Ok(()) };

        for directory in chain.iter().filter(|directory| is_quota(**directory)) {
            counts.entry(*directory).or_default().add(Amount::of(&inode));
        }
        Ok(())
    })?;
    Ok(counts)
}

/// Returns the quotas at and above `directory`, or `None` if it is not connected to the root.
fn cached_chain(
    cache: &mut HashMap<Ino, Option<QuotaChain>>,
    get: Getter<'_>,
    directory: Ino,
    is_quota: &dyn Fn(Ino) -> bool,
) -> Result<Option<QuotaChain>> {
    if let Some(chain) = cache.get(&directory) {
        return Ok(chain.clone());
    }
    if cache.len() == MAX_CACHED_CHAINS {
        cache.clear();
    }

    let chain = match find_quota_chain(get, directory, is_quota) {
        // A broken parent chain is corruption; `check` reports it.
        Err(MetadataError::Damaged { .. }) => None,
        outcome => outcome?,
    };
    cache.insert(directory, chain.clone());
    Ok(chain)
}

/// Reads all quota limits from the directories' extended attributes.
fn all_limits(reader: &dyn Reader) -> Result<BTreeMap<Ino, QuotaLimits>> {
    let mut limits_by_ino = BTreeMap::new();
    reader.scan(&[keys::XATTR], &[keys::XATTR + 1], &mut |key, value| {
        if keys::rest_of(key) == Some(XATTR)
            && let Some(ino) = keys::number_in(key)
            && let Some(limits) = parse_limits(key, value)
        {
            limits_by_ino.insert(Ino(ino), limits);
        }
        continue_if(limits_by_ino.len() < MAX_QUOTAS)
    })?;
    Ok(limits_by_ino)
}

/// Finds every quota in the tree, and counts its usage.
pub(super) fn count_quotas(reader: &dyn Reader) -> Result<BTreeMap<Ino, Quota>> {
    let limits_by_ino = all_limits(reader)?;
    let counts = if limits_by_ino.is_empty() {
        Counts::new()
    } else {
        count(reader, &|ino| limits_by_ino.contains_key(&ino))?
    };
    let quotas = limits_by_ino.into_iter().map(|(ino, limits)| {
        let used = counts.get(&ino).copied().unwrap_or_default();
        (ino, Quota { limits, used, staged: 0, counted: true })
    });
    Ok(quotas.collect())
}

/// Parses stored limits. Logs a warning and returns `None` if they are invalid.
fn parse_limits(key: &[u8], value: &[u8]) -> Option<QuotaLimits> {
    let limits = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    if limits.is_none() {
        tracing::warn!(key = %key.escape_ascii(), "cannot decode a quota; it is not enforced");
    }
    limits
}

fn limits_key(ino: Ino) -> Vec<u8> {
    keys::under(keys::XATTR, ino, XATTR)
}

pub(super) fn usage_key(ino: Ino) -> Vec<u8> {
    keys::number(keys::USAGE, ino.0)
}

component! {
    /// Sets, counts and reports directory quotas.
    pub struct QuotaManager(db: &Arc<Database>) {
        db: Arc<Database> = Arc::clone(db),
    }
}

impl QuotaManager {
    /// Loads the quotas, and recounts them if a crash interrupted a count.
    pub(crate) fn open_quotas(&self) -> Result<()> {
        let rows = self.db.snapshot()?.below(&[keys::USAGE])?;
        let mut needs_recount = false;
        let mut quotas_by_ino: HashMap<Ino, Quota> = HashMap::new();
        for (key, value) in &rows {
            let Some(ino) = keys::number_in(key).map(Ino) else { continue };
            let limits_key = limits_key(ino);
            let limits_text = self.db.engine().get(&limits_key)?;
            let limits = limits_text.and_then(|text| parse_limits(&limits_key, &text));
            match (limits, decode::<UsageRecord>(key, value)) {
                (Some(limits), Ok(usage)) if usage.counted => {
                    let used = Amount {
                        bytes: usage.bytes.cast_signed(),
                        inodes: usage.inodes.cast_signed(),
                    };
                    quotas_by_ino.insert(ino, Quota { limits, used, staged: 0, counted: true });
                }
                _ => needs_recount = true,
            }
        }

        if needs_recount {
            return self.recount_quotas();
        }

        if !quotas_by_ino.is_empty() {
            let mut table = self.db.quotas().table();
            table.quotas = quotas_by_ino;
            self.db.quotas().invalidate_chains(&mut table);
        }
        Ok(())
    }

    /// Recounts and stores the usage of every quota. There must be no staged growth, so no file may
    /// be open for writing.
    pub(crate) fn recount_quotas(&self) -> Result<()> {
        let _change_lock = self.db.quotas().change_lock.lock();
        self.db.engine().admit()?;
        let _commit_lock = self.db.lock();
        let snapshot = self.db.snapshot()?;
        let reader = snapshot.as_ref();
        let quotas = count_quotas(reader)?;
        let mut transaction = self.db.engine().begin()?;
        reader.each(&[keys::USAGE], |key, _| transaction.delete(key))?;

        let mut quotas_by_ino = HashMap::new();
        for (ino, quota) in quotas {
            transaction.put(&usage_key(ino), &quota.encode_usage());
            quotas_by_ino.insert(ino, quota);
        }

        transaction.commit()?.require()?;
        let mut table = self.db.quotas().table();
        let had_quotas = !table.quotas.is_empty();
        table.quotas = quotas_by_ino;
        if had_quotas || !table.quotas.is_empty() {
            self.db.quotas().invalidate_chains(&mut table);
        }
        Ok(())
    }

    /// Sets a directory's quota or changes its limits.
    ///
    /// Existing usage is counted before this returns, and the quota is not enforced until then. If
    /// usage already exceeds the limits, only growth is refused. `stage` is called once the quota
    /// tracks changes, so that the caller can stage uncommitted writes.
    pub fn set_quota(
        &self,
        ino: Ino,
        limits: QuotaLimits,
        now: Timestamp,
        stage: &mut dyn FnMut() -> Result<()>,
    ) -> Result<()> {
        let _change_lock = self.db.quotas().change_lock.lock();
        self.db.engine().admit()?;
        let snapshot = {
            // Hold the commit lock, so that nothing changes between creating the quota and taking
            // the snapshot to count.
            let mut commit_state = self.db.lock();
            let (existing, quota_count) = {
                let table = self.db.quotas().table();
                (table.quotas.get(&ino).copied(), table.quotas.len())
            };
            if existing.is_none() && quota_count >= MAX_QUOTAS {
                return Err(MetadataError::TooManyQuotas(MAX_QUOTAS));
            }
            if let Some(existing) = existing
                && existing.counted
            {
                // The usage is already known, so only the limits change.
                let quota = Quota { limits, ..existing };
                return self.put_quota(&mut commit_state, ino, Some(quota), now);
            }

            // An existing uncounted quota was left by a failed count. Start over.
            let staged = existing.map_or(0, |existing| existing.staged);
            let quota = Quota { limits, used: Amount::default(), staged, counted: false };
            self.put_quota(&mut commit_state, ino, Some(quota), now)
                .and_then(|()| self.db.snapshot())
        };

        let result = snapshot.and_then(|snapshot| {
            stage()?;
            self.count_quota(ino, snapshot.as_ref())
        });
        if result.is_err() {
            self.roll_back_uncounted(ino, now);
        }
        result
    }

    /// Removes a quota whose count has failed. A failure to do so is only logged.
    fn roll_back_uncounted(&self, ino: Ino, now: Timestamp) {
        let mut commit_state = self.db.lock();
        let is_uncounted =
            self.db.quotas().table().quotas.get(&ino).is_some_and(|quota| !quota.counted);
        if is_uncounted && let Err(error) = self.put_quota(&mut commit_state, ino, None, now) {
            tracing::warn!(%error, %ino, "cannot roll back an uncounted quota; it is not enforced");
        }
    }

    /// Adds the usage in a snapshot to a new quota, and starts enforcing it.
    fn count_quota(&self, ino: Ino, reader: &dyn Reader) -> Result<()> {
        let initial_usage =
            count(reader, &|directory| directory == ino)?.remove(&ino).unwrap_or_default();
        self.db.engine().admit()?;
        let _commit_lock = self.db.lock();
        let mut table = self.db.quotas().table();
        // The directory may have been deleted.
        let Some(quota) = table.quotas.get_mut(&ino) else { return Ok(()) };
        let mut updated = *quota;
        updated.used.add(initial_usage);
        updated.counted = true;

        let mut transaction = self.db.engine().begin()?;
        transaction.put(&usage_key(ino), &updated.encode_usage());
        transaction.commit()?.require()?;
        *quota = updated;
        Ok(())
    }

    /// Removes a directory's quota. Fails with `NoAttribute` if it has none.
    pub fn remove_quota(&self, ino: Ino, now: Timestamp) -> Result<()> {
        let _change_lock = self.db.quotas().change_lock.lock();
        self.db.engine().admit()?;
        let mut commit_state = self.db.lock();
        if !self.db.quotas().table().quotas.contains_key(&ino) {
            return Err(MetadataError::NoAttribute);
        }
        self.put_quota(&mut commit_state, ino, None, now)
    }

    /// Writes or deletes a quota's rows and updates the in-memory table.
    fn put_quota(
        &self,
        commit_state: &mut CommitState,
        ino: Ino,
        quota: Option<Quota>,
        now: Timestamp,
    ) -> Result<()> {
        debug_assert!(self.db.quotas().change_lock.is_locked(), "quota changes are not serialized");
        self.db.run_locked(commit_state, self.db.begin()?, |tx| {
            let mut inode = tx.directory(ino)?;
            let key = limits_key(ino);
            if let Some(quota) = quota {
                if inode.nlink == 0 {
                    return Err(MetadataError::NotFound);
                }
                tx.inner.put(&key, quota.limits.to_string().as_bytes());
                tx.inner.put(&usage_key(ino), &quota.encode_usage());
                tx.marked.push(key);
                inode.has_xattrs = true;
            } else {
                tx.remove(key);
                tx.inner.delete(&usage_key(ino));
                inode.has_xattrs =
                    tx.first_key_with_prefix(&keys::number(keys::XATTR, ino.0))?.is_some();
            }

            inode.ctime = now;
            tx.put_inode(ino, &inode);
            Ok(())
        })?;

        let mut table = self.db.quotas().table();
        let Some(quota) = quota else {
            table.drop_quota(ino);
            self.db.quotas().invalidate_chains(&mut table);
            return Ok(());
        };
        if table.quotas.insert(ino, quota).is_none() {
            self.db.quotas().invalidate_chains(&mut table);
        }

        // A new quota takes over the growth that is already staged below its directory.
        if !quota.counted {
            table.adopt_staged(ino, &|file| self.is_charged_to(file, ino))?;
        }
        Ok(())
    }

    /// Returns whether a file with staged growth counts towards the quota of `directory`.
    fn is_charged_to(&self, file: Ino, directory: Ino) -> Result<bool> {
        let get: Getter<'_> = &|key| self.db.engine().get(key);
        let key = keys::inode(file);
        let Some(row) = get(&key)? else { return Ok(false) };
        let inode: InodeRecord = decode(&key, &row)?;
        if inode.kind == FileKind::Directory {
            return Ok(false);
        }

        if inode.nlink == 0 {
            // As in `count`, an orphan is charged to the quotas that it had when it was unlinked.
            let key = keys::number(keys::ORPHAN, file.0);
            let Some(row) = get(&key)? else { return Ok(false) };
            return Ok(orphan_quotas(&key, &row)?.contains(&directory));
        }

        let chain = find_quota_chain(get, inode.parent, &|ancestor| ancestor == directory)?;
        Ok(chain.is_some_and(|chain| !chain.is_empty()))
    }
}

/// The usage of one quota according to a count, and according to its row.
#[derive(Default)]
pub(crate) struct UsageComparison {
    /// `None` if the directory has no quota.
    pub expected: Option<UsageRecord>,
    /// `None` if the row is missing or damaged.
    pub stored: Option<UsageRecord>,
}

/// Counts usage and reads the stored rows from one snapshot, for `check`.
pub(crate) fn compare(reader: &dyn Reader) -> Result<BTreeMap<Ino, UsageComparison>> {
    let mut comparisons = BTreeMap::new();
    reader.each(&[keys::USAGE], |key, value| {
        if let Some(ino) = keys::number_in(key) {
            let stored = decode(key, value).ok();
            comparisons.insert(Ino(ino), UsageComparison { expected: None, stored });
        }
    })?;

    let limits_by_ino = all_limits(reader)?;
    if limits_by_ino.is_empty() {
        return Ok(comparisons);
    }

    let counts = count(reader, &|ino| limits_by_ino.contains_key(&ino))?;
    for ino in limits_by_ino.keys() {
        let used = counts.get(ino).copied().unwrap_or_default();
        let bytes = used.bytes.cast_unsigned();
        let inodes = used.inodes.cast_unsigned();
        let expected = UsageRecord { bytes, inodes, counted: true };
        comparisons.entry(*ino).or_default().expected = Some(expected);
    }
    Ok(comparisons)
}
