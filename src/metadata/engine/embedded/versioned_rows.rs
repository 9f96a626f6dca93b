//! Rows in memory, with all their versions: a memtable, or what one transaction wrote or read.
//!
//! They lie in one buffer in the order in which they came, and are found by hash. A moment is a
//! length of that buffer. Keys are sorted only for the tables (first bytes) that somebody scans:
//! decision 0032 says what keeping all in order costs.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow, Deref};
use std::sync::LazyLock;

use fjall::Slice;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::metadata::engine::row_buffer::{Row, RowBuffer};
use crate::metadata::error::MetadataError;

/// What a key takes beside its row: its slot, and its place in the order.
const KEY_BYTES: usize = 96;
/// In place of the offset of a version before the first.
const NONE: u32 = u32::MAX;
/// Keys that a scan takes at a time: at first, as many scans want one row, and at most.
const PAGE: (usize, usize) = (4, 256);
/// The moment that has all versions.
pub(super) const LATEST: usize = usize::MAX;

/// Names are their users' to choose; their hashes must not be.
static SEED: LazyLock<u64> = LazyLock::new(|| fastrand::u64(..));

/// What a scan calls with each key and value.
pub(super) type Visit<'v> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'v;

/// See the module. Of less than 4 GiB.
#[derive(Default)]
pub(super) struct VersionedRows {
    /// Each row follows the offset of its version before, a u32.
    versions: RowBuffer,
    newest: HashTable<Slot>,
    order: Mutex<Order>,
}

#[derive(Clone, Copy)]
struct Slot {
    hash: u32,
    at: u32,
}

#[derive(Default)]
struct Order {
    keys: BTreeSet<(KeyPrefix, Slice)>,
    /// By table: the moment up to which its keys are among them.
    until: BTreeMap<u8, usize>,
}

/// The first 16 bytes of a key: they decide nearly all comparisons, without a look elsewhere.
type KeyPrefix = (u64, u64);

struct Version<'r> {
    at: usize,
    older: u32,
    row: Row<'r>,
    next: usize,
}

fn head(key: &[u8]) -> KeyPrefix {
    let (mut head, len) = ([0; 16], key.len().min(16));
    head[..len].copy_from_slice(&key[..len]);
    let head = u128::from_be_bytes(head);
    ((head >> 64) as u64, head as u64)
}

fn hash(key: &[u8]) -> u32 {
    xxh3_64_with_seed(key, *SEED) as u32
}

/// The table looks at the highest bits and at the lowest.
fn spread(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

fn version_at(versions: &RowBuffer, at: usize) -> Option<Version<'_>> {
    let older = u32::from_le_bytes(*versions.0.get(at..)?.first_chunk()?);
    versions.row_at(at + 4).map(|(row, next)| Version { at, older, row, next })
}

impl Slot {
    fn matches_key(self, versions: &RowBuffer, key: &[u8], hash: u32) -> bool {
        self.hash == hash && version_at(versions, self.at as usize).is_some_and(|v| v.row.0 == key)
    }
}

impl VersionedRows {
    /// With room for so many bytes, and so many keys.
    pub fn with_capacity(bytes: usize, keys: usize) -> Self {
        let (versions, newest) =
            (RowBuffer(Vec::with_capacity(bytes)), HashTable::with_capacity(keys));
        Self { versions, newest, order: Mutex::default() }
    }

    /// Sees all that was put so far, and nothing that follows.
    pub fn watermark(&self) -> usize {
        self.versions.0.len()
    }

    /// Different keys.
    pub fn len(&self) -> usize {
        self.newest.len()
    }

    /// Bytes that it takes, roughly, when all of it is sorted.
    pub fn bytes(&self) -> usize {
        self.watermark() + self.len() * KEY_BYTES
    }

    /// Adds a version of a row.
    pub fn put(&mut self, row: Row<'_>) {
        let (slot, versions) =
            (Slot { hash: hash(row.0), at: self.watermark() as u32 }, &self.versions);
        let is_same = |other: &Slot| other.matches_key(versions, row.0, slot.hash);
        let older = match self.newest.entry(spread(slot.hash), is_same, |other| spread(other.hash))
        {
            Entry::Occupied(mut entry) => std::mem::replace(entry.get_mut(), slot).at,
            Entry::Vacant(entry) => {
                entry.insert(slot);
                NONE
            }
        };
        self.versions.0.extend(older.to_le_bytes());
        self.versions.push(row);
    }

    /// The row at that moment, perhaps a removal; `None` when nothing was said of it until then.
    pub fn get(&self, key: &[u8], watermark: usize) -> Option<Row<'_>> {
        let hash = hash(key);
        let slot =
            self.newest.find(spread(hash), |slot| slot.matches_key(&self.versions, key, hash))?;
        let mut version = version_at(&self.versions, slot.at as usize)?;
        while version.at >= watermark {
            version = version_at(&self.versions, version.older as usize)?;
        }
        Some(version.row)
    }

    fn since(&self, watermark: usize) -> impl Iterator<Item = Version<'_>> {
        let first = version_at(&self.versions, watermark);
        std::iter::successors(first, |version| version_at(&self.versions, version.next))
    }

    /// All versions, as they came.
    pub fn iter(&self) -> impl Iterator<Item = Row<'_>> {
        self.since(0).map(|version| version.row)
    }

    /// The newest version of each row, by key.
    pub fn sorted(&self) -> impl Iterator<Item = Row<'_>> {
        let row = |at: u32| version_at(&self.versions, at as usize).map(|version| version.row);
        let sort_entry = |slot: &Slot| Some((head(row(slot.at)?.0), slot.at));
        let mut sort_entries = Vec::with_capacity(self.len());
        sort_entries.extend(self.newest.iter().filter_map(sort_entry));
        sort_entries.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| row(a.1).cmp(&row(b.1))));
        sort_entries.into_iter().filter_map(move |(_, at)| row(at))
    }

    /// Sorts the keys in that the tables of `start..end` got since their last scan.
    fn sort_new_keys(&self, order: &mut Order, (start, end): (&[u8], &[u8])) {
        let table_of = |key: &[u8]| key.first().copied().unwrap_or(0);
        for table in table_of(start)..=table_of(end).saturating_sub(u8::from(end.len() == 1)) {
            let from = order.until.insert(table, self.watermark()).unwrap_or(0);
            let new = self.since(from).filter(|version| version.older == NONE).map(|v| v.row.0);
            let keys = new.filter(|key| table_of(key) == table);
            order.keys.extend(keys.map(|key| (head(key), key.into())));
        }
    }
}

/// A scan of rows that others add to: they are at hand, and locked, for a page at a time.
struct Cursor<'k, F> {
    rows: F,
    watermark: usize,
    range: (&'k [u8], &'k [u8]),
    /// Where the next page begins, if there is one.
    from: Option<Bound<(KeyPrefix, Slice)>>,
    len: usize,
    page: RowBuffer,
    at: usize,
}

impl<R: Deref<Target = VersionedRows>, F: Fn() -> R> Cursor<'_, F> {
    fn peek(&mut self) -> Option<(Row<'_>, usize)> {
        while self.at == self.page.0.len() {
            let (from, rows) = (self.from.take()?, (self.rows)());
            let mut order = rows.order.lock();
            if self.len == PAGE.0 {
                rows.sort_new_keys(&mut order, self.range);
            }
            self.page.0.clear();
            self.at = 0;
            let keys = order.keys.range((from, Bound::Unbounded));
            for (count, key) in (1..=self.len).zip(keys.take_while(|key| &*key.1 < self.range.1)) {
                rows.get(&key.1, self.watermark).into_iter().for_each(|row| self.page.push(row));
                self.from = (count == self.len).then(|| Bound::Excluded(key.clone()));
            }
            self.len = (self.len * 4).min(PAGE.1);
        }
        self.page.row_at(self.at)
    }

    /// Visits its rows up to that of the layer below, and that one unless it has its own.
    fn visit_to(
        &mut self,
        below: Option<(&[u8], &[u8])>,
        visit: &mut Visit<'_>,
    ) -> ControlFlow<()> {
        while let Some(((key, value), next)) = self.peek()
            && below.is_none_or(|below| key <= below.0)
        {
            let hides = below.is_some_and(|below| key == below.0);
            value.map_or(ControlFlow::Continue(()), |value| visit(key, value))?;
            self.at = next;
            if hides {
                return ControlFlow::Continue(());
            }
        }
        below.map_or(ControlFlow::Continue(()), |(key, value)| visit(key, value))
    }
}

/// Visits `range` of the scan `lower`, with `rows` as they were at `watermark` laid over it. What
/// `rows` gives is not held during a visit.
pub(super) fn scan_over<R: Deref<Target = VersionedRows>>(
    (rows, watermark): (impl Fn() -> R, usize),
    range: (&[u8], &[u8]),
    lower: impl FnOnce(&mut Visit<'_>) -> Result<(), MetadataError>,
    visit: &mut Visit<'_>,
) -> Result<(), MetadataError> {
    let from = Some(Bound::Included((head(range.0), range.0.into())));
    let mut upper =
        Cursor { rows, watermark, range, from, len: PAGE.0, page: RowBuffer::default(), at: 0 };
    if upper.peek().is_none() {
        return lower(visit);
    }
    let mut flow = ControlFlow::Continue(());
    lower(&mut |key, value| {
        flow = upper.visit_to(Some((key, value)), visit);
        flow
    })?;
    if flow.is_continue() {
        let (ControlFlow::Continue(()) | ControlFlow::Break(())) = upper.visit_to(None, visit);
    }
    Ok(())
}
