//! Measures the space that history takes, and makes history give way when the disk is short.
//!
//! History here is the contents that no present file has.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::types::error::Result;
use cairnfs_base::types::{BackendId, Ino, printable_path};
use cairnfs_metadata::{ContentKeeper, HistoryContents, Namespace};
use cairnfs_store::{LocalStore, StoreUsage};
use parking_lot::Mutex;

use crate::protocol::operations::status::history::{HistorySpace, SnapshotSaving};

/// The number of earlier files that the status reads itself. Beyond that, it shows what the last
/// garbage collection has measured.
const MAX_STATUS_ROWS: u64 = 20_000;
/// A measurement is reused for this multiple of the time that it took.
const REUSE_FACTOR: u32 = 20;
/// The number of sets of snapshots that are compared, and of those that are shown.
const COMPARED_SETS: usize = 200;
const SHOWN_SETS: usize = 3;

/// The limits beyond which the local store raises a capacity alarm.
pub(super) struct AlarmLimits {
    pub full_percent: u64,
    /// 0 for no limit.
    pub used_bytes: u64,
}

/// Returns how many bytes history should give up, which is 0 unless the disk is short of space.
/// It is enough to end a capacity alarm, with `margin_bytes` to spare.
pub(super) fn missing_bytes(usage: &StoreUsage, limits: &AlarmLimits, margin_bytes: u64) -> u64 {
    let free_share = usage.capacity_bytes / 100 * 100u64.saturating_sub(limits.full_percent);
    let below_free_share = free_share.max(margin_bytes).saturating_sub(usage.available_bytes);
    let above_limit =
        if limits.used_bytes > 0 { usage.used_bytes.saturating_sub(limits.used_bytes) } else { 0 };
    match below_free_share.max(above_limit) {
        0 => 0,
        bytes => bytes + margin_bytes,
    }
}

/// Returns the names of the snapshots that the user could remove, which excludes the held ones.
fn removable_snapshots(namespace: &Namespace) -> Result<HashMap<ContentKeeper, String>> {
    let mut names = HashMap::new();
    for (name, top, _) in namespace.snapshots()? {
        let keeper = ContentKeeper::Snapshot(Ino::ROOT.in_tree_of(top));
        names.insert(keeper, printable_path(name.as_bytes()));
    }

    let points = namespace.points.list();
    for point in points.all.iter().filter(|point| !point.is_held(points.clock.seconds())) {
        names.insert(ContentKeeper::Point(point.number), point.name());
    }
    Ok(names)
}

/// Returns the sets of snapshots that free the most per snapshot, given the bytes that exactly each
/// set keeps. A deleted file is usually in several snapshots, none of which frees it alone.
fn best_savings(
    bytes_by_set: HashMap<&[ContentKeeper], u64>,
    names: &HashMap<ContentKeeper, String>,
) -> Vec<SnapshotSaving> {
    let mut sets = Vec::from_iter(bytes_by_set);
    sets.retain(|(set, _)| !set.is_empty() && set.iter().all(|keeper| names.contains_key(keeper)));
    sets.sort_by_key(|(set, bytes)| (std::cmp::Reverse(*bytes), *set));
    sets.truncate(COMPARED_SETS);

    let mut savings = Vec::new();
    for (set, _) in &sets {
        let is_freed = |other: &[ContentKeeper]| other.iter().all(|keeper| set.contains(keeper));
        let freed = sets.iter().filter(|(other, _)| is_freed(other)).map(|(_, bytes)| bytes);
        let snapshots = set.iter().filter_map(|keeper| names.get(keeper)).cloned().collect();
        savings.push(SnapshotSaving { snapshots, bytes: freed.sum() });
    }

    savings.sort_by_key(|saving| std::cmp::Reverse(saving.bytes / saving.snapshots.len() as u64));
    savings.truncate(SHOWN_SETS);
    savings
}

/// A result of [`HistoryMeter`], and when it may be replaced.
struct Measurement {
    space: Option<HistorySpace>,
    /// The metadata's count of commits before it began.
    commits: u64,
    valid_until: Instant,
}

/// Measures history, and remembers the result.
pub struct HistoryMeter {
    namespace: Arc<Namespace>,
    store: Arc<LocalStore>,
    last: Mutex<Option<Measurement>>,
}

impl HistoryMeter {
    pub fn new(namespace: &Arc<Namespace>, store: &Arc<LocalStore>) -> Self {
        Self { namespace: Arc::clone(namespace), store: Arc::clone(store), last: Mutex::default() }
    }

    /// Returns the space that history takes, or `None` if a large history is not measured yet.
    pub fn space(&self) -> Result<Option<HistorySpace>> {
        let commits = self.namespace.commits();
        let mut last = self.last.lock();
        if let Some(last) = &*last
            && (last.commits == commits || Instant::now() < last.valid_until)
        {
            return Ok(last.space.clone());
        }

        let start = Instant::now();
        let measured = Some(self.measure(MAX_STATUS_ROWS)?).filter(|space| space.is_complete);
        let space = measured.or_else(|| last.take()?.space);
        // A short measurement is repeated, so that the status follows a command at once.
        let reuse =
            Some(start.elapsed() * REUSE_FACTOR).filter(|time| *time > Duration::from_secs(1));
        let valid_until = Instant::now() + reuse.unwrap_or_default();
        *last = Some(Measurement { space: space.clone(), commits, valid_until });
        Ok(space)
    }

    /// Measures a history of any size.
    pub(super) fn refresh(&self) -> Result<()> {
        let commits = self.namespace.commits();
        let space = Some(self.measure(u64::MAX)?);
        *self.last.lock() = Some(Measurement { space, commits, valid_until: Instant::now() });
        Ok(())
    }

    fn measure(&self, max_rows: u64) -> Result<HistorySpace> {
        let HistoryContents { contents, is_complete } =
            self.namespace.history_only.search(max_rows, &|_| true)?;

        let is_cache = self.store.budget().is_some();
        let mut bytes = BTreeMap::<String, u64>::new();
        let mut bytes_by_set = HashMap::new();
        for content in &contents {
            let size = content.record.stored_bytes();
            // A cache records no replica.
            let is_cached = is_cache && self.store.locate(&content.root)?.is_some();
            let copies = content.record.good_copies().map(|copy| copy.backend.clone());
            for location in copies.chain(is_cached.then(BackendId::local)) {
                *bytes.entry(location.to_string()).or_default() += size;
            }
            *bytes_by_set.entry(content.keepers.as_slice()).or_default() += size;
        }

        let savings = best_savings(bytes_by_set, &removable_snapshots(&self.namespace)?);
        Ok(HistorySpace { bytes, savings, is_complete })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_that_share_a_file_are_proposed_together() {
        let [first, second, third, held] = [1, 2, 3, 4].map(ContentKeeper::Point);
        let names = [(first, "a"), (second, "b"), (third, "c")];
        let names = HashMap::from(names.map(|(keeper, name)| (keeper, name.to_owned())));
        let sets: [(&[ContentKeeper], u64); 5] = [
            (&[first, second], 100),
            (&[first], 10),
            (&[third], 20),
            (&[third, held], 900),
            (&[], 900),
        ];

        let savings = best_savings(sets.into(), &names);
        let savings = savings.iter().map(|saving| (saving.snapshots.concat(), saving.bytes));
        let expected = [("ab", 110), ("c", 20), ("a", 10)];
        assert!(savings.eq(expected.map(|(names, bytes)| (names.to_owned(), bytes))));
    }
}
