//! Multi-version rows in memory, used for memtables and for transactions' read and write sets.
//!
//! Rows are appended to one buffer and indexed by hash. A snapshot is a watermark: a length of that
//! buffer. Keys are sorted lazily, and only for the tables (first key bytes) that are scanned.
//! Keeping all keys sorted, as fjall's skip lists do, was among the largest costs of creating a
//! file. See "The write-ahead log" in `src/docs/design/metadata.md`.
//!
//! These rows are an upper *layer* over older data. [`scan_over`] merges the two in key order, and
//! a row or tombstone (deletion) in the upper layer hides the lower layer's row with the same key.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow, Deref, Range};
use std::sync::LazyLock;

use fjall::Slice;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::engine::row_buffer::{BufferedRow, Row, RowBuffer};
use crate::error::MetadataError;

/// Memory per key in addition to its row: the hash slot and the sorted index entry.
const KEY_BYTES: usize = 96;
/// Previous-version offset of a key's first version.
const NO_VERSION: u32 = u32::MAX;
/// Keys in the first page of a scan. It is small, because many scans need only one row.
const FIRST_PAGE_KEYS: usize = 4;
const PAGE_GROWTH_FACTOR: usize = 4;
/// Later pages grow up to this many keys.
const MAX_PAGE_KEYS: usize = 256;
/// The watermark that sees all versions.
pub(super) const LATEST: usize = usize::MAX;

/// Random hash seed. Users choose file names, and must not be able to force collisions.
static SEED: LazyLock<u64> = LazyLock::new(|| fastrand::u64(..));

/// Callback that receives each key and value of a scan.
pub(super) type Visit<'v> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'v;

/// An append-only store of row versions. Must stay below 4 GiB.
#[derive(Default)]
pub(super) struct VersionedRows {
    /// Each row is preceded by the u32 offset of its previous version.
    versions: RowBuffer,
    /// The hash index, with one slot per key.
    newest: HashTable<Slot>,
    /// The sorted index. It has a lock because scans extend it through a shared reference.
    order: Mutex<SortedIndex>,
}

/// The entry of one key in the hash index, which points to its newest version.
#[derive(Clone, Copy)]
struct Slot {
    hash: u32,
    offset: u32,
}

/// The keys that scans have needed so far, in order.
#[derive(Default)]
struct SortedIndex {
    keys: BTreeSet<SortedKey>,
    /// For each table, the watermark up to which its keys are in `keys`.
    sorted_until: BTreeMap<u8, usize>,
}

/// The first 16 bytes of a key. They decide nearly all comparisons without following a pointer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct KeyPrefix {
    high: u64,
    low: u64,
}

impl KeyPrefix {
    fn new(key: &[u8]) -> Self {
        let mut bytes = [0; 16];
        let len = key.len().min(bytes.len());
        bytes[..len].copy_from_slice(&key[..len]);
        let number = u128::from_be_bytes(bytes);
        Self { high: (number >> 64) as u64, low: number as u64 }
    }
}

/// A key in the sorted index. It compares by its prefix first, which gives the order of the keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SortedKey {
    prefix: KeyPrefix,
    key: Slice,
}

impl SortedKey {
    fn new(key: &[u8]) -> Self {
        Self { prefix: KeyPrefix::new(key), key: key.into() }
    }
}

/// One version of a row, as read from the buffer.
struct Version<'r> {
    offset: usize,
    /// Offset of the key's previous version, or [`NO_VERSION`].
    previous: u32,
    row: Row<'r>,
    /// Offset of the version that follows in the buffer, of whichever key.
    next: usize,
}

impl<'r> Version<'r> {
    fn key(&self) -> &'r [u8] {
        let (key, _) = self.row;
        key
    }
}

fn hash(key: &[u8]) -> u32 {
    xxh3_64_with_seed(key, *SEED) as u32
}

/// Widens a hash to 64 bits. The hash table uses both the highest and the lowest bits.
fn widen_hash(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

fn version_at(versions: &RowBuffer, offset: usize) -> Option<Version<'_>> {
    let previous = u32::from_le_bytes(*versions.bytes.get(offset..)?.first_chunk()?);
    let BufferedRow { row, next } = versions.row_at(offset + size_of::<u32>())?;
    Some(Version { offset, previous, row, next })
}

impl Slot {
    fn matches_key(self, versions: &RowBuffer, key: &[u8], hash: u32) -> bool {
        self.hash == hash
            && version_at(versions, self.offset as usize)
                .is_some_and(|version| version.key() == key)
    }
}

impl VersionedRows {
    /// Creates an empty store with capacity for `bytes` of rows and `keys` keys.
    pub fn with_capacity(bytes: usize, keys: usize) -> Self {
        let versions = RowBuffer { bytes: Vec::with_capacity(bytes) };
        let newest = HashTable::with_capacity(keys);
        Self { versions, newest, order: Mutex::default() }
    }

    /// Returns a watermark that sees all current versions and no later ones.
    pub fn watermark(&self) -> usize {
        self.versions.bytes.len()
    }

    /// Returns the number of distinct keys.
    pub fn len(&self) -> usize {
        self.newest.len()
    }

    /// Returns the approximate memory use, assuming that all keys are sorted.
    pub fn bytes(&self) -> usize {
        self.watermark() + self.len() * KEY_BYTES
    }

    /// Adds a version of a row.
    pub fn put(&mut self, row: Row<'_>) {
        let (key, _) = row;
        let slot = Slot { hash: hash(key), offset: self.watermark() as u32 };
        let versions = &self.versions;
        let is_same = |other: &Slot| other.matches_key(versions, key, slot.hash);
        let previous =
            match self.newest.entry(widen_hash(slot.hash), is_same, |other| widen_hash(other.hash))
            {
                Entry::Occupied(mut entry) => std::mem::replace(entry.get_mut(), slot).offset,
                Entry::Vacant(entry) => {
                    entry.insert(slot);
                    NO_VERSION
                }
            };
        self.versions.bytes.extend(previous.to_le_bytes());
        self.versions.push(row);
    }

    /// Returns the version of `key` visible at `watermark`, which may be a tombstone, or `None` if
    /// there is none.
    pub fn get(&self, key: &[u8], watermark: usize) -> Option<Row<'_>> {
        let hash = hash(key);
        let slot = self
            .newest
            .find(widen_hash(hash), |slot| slot.matches_key(&self.versions, key, hash))?;
        let mut version = version_at(&self.versions, slot.offset as usize)?;
        // The walk ends with `None` at `NO_VERSION`, which is beyond the buffer.
        while version.offset >= watermark {
            version = version_at(&self.versions, version.previous as usize)?;
        }
        Some(version.row)
    }

    /// Iterates over the versions that `watermark` does not see, in insertion order.
    fn versions_since(&self, watermark: usize) -> impl Iterator<Item = Version<'_>> {
        let first = version_at(&self.versions, watermark);
        std::iter::successors(first, |version| version_at(&self.versions, version.next))
    }

    /// Iterates over all versions in insertion order.
    pub fn iter(&self) -> impl Iterator<Item = Row<'_>> {
        self.versions_since(0).map(|version| version.row)
    }

    /// Iterates over the newest version of each row in key order.
    pub fn sorted(&self) -> impl Iterator<Item = Row<'_>> {
        struct SortEntry {
            prefix: KeyPrefix,
            offset: u32,
        }

        let version = |offset: u32| version_at(&self.versions, offset as usize);
        let row = move |entry: &SortEntry| version(entry.offset).map(|version| version.row);

        let mut entries = Vec::with_capacity(self.len());
        for &Slot { offset, .. } in &self.newest {
            let Some(newest) = version(offset) else { continue };
            entries.push(SortEntry { prefix: KeyPrefix::new(newest.key()), offset });
        }

        entries.sort_unstable_by(|a, b| a.prefix.cmp(&b.prefix).then_with(|| row(a).cmp(&row(b))));
        entries.into_iter().filter_map(move |entry| row(&entry))
    }

    /// Adds to `order` the keys that the tables of `start..end` gained since their last scan.
    fn sort_new_keys(&self, order: &mut SortedIndex, start: &[u8], end: &[u8]) {
        let table_of = |key: &[u8]| key.first().copied().unwrap_or(0);
        // An end of one byte excludes every key of the table that it names.
        let last_table = table_of(end).saturating_sub(u8::from(end.len() == 1));
        for table in table_of(start)..=last_table {
            let from = order.sorted_until.insert(table, self.watermark()).unwrap_or(0);
            let first_versions =
                self.versions_since(from).filter(|version| version.previous == NO_VERSION);
            let keys =
                first_versions.map(|version| version.key()).filter(|key| table_of(key) == table);
            order.keys.extend(keys.map(SortedKey::new));
        }
    }
}

/// A cursor over rows that are being appended to concurrently. It locks them for one page at a
/// time.
struct Cursor<'k, F> {
    /// Locks the rows and returns the guard.
    lock_rows: F,
    watermark: usize,
    range: Range<&'k [u8]>,
    /// Start of the next page, or `None` at the end.
    from: Option<Bound<SortedKey>>,
    /// Number of keys to read for the next page.
    page_keys: usize,
    page: RowBuffer,
    /// Offset of the next row in `page`.
    offset: usize,
}

impl<R: Deref<Target = VersionedRows>, F: Fn() -> R> Cursor<'_, F> {
    /// Returns the next row without advancing, reading another page if needed.
    fn peek(&mut self) -> Option<BufferedRow<'_>> {
        while self.offset == self.page.bytes.len() {
            let from = self.from.take()?;
            self.read_page(from);
        }
        self.page.row_at(self.offset)
    }

    /// Replaces the page with the visible rows of the next keys. The page stays empty if all those
    /// keys were added after the watermark.
    fn read_page(&mut self, from: Bound<SortedKey>) {
        let rows = (self.lock_rows)();
        let mut order = rows.order.lock();
        // Sorting once per scan is enough, since keys that are added later are beyond the
        // watermark.
        if self.page_keys == FIRST_PAGE_KEYS {
            rows.sort_new_keys(&mut order, self.range.start, self.range.end);
        }

        self.page.bytes.clear();
        self.offset = 0;
        let remaining = order.keys.range((from, Bound::Unbounded));
        let in_range = remaining.take_while(|sorted| &*sorted.key < self.range.end);
        for (count, sorted) in (1..=self.page_keys).zip(in_range) {
            if let Some(row) = rows.get(&sorted.key, self.watermark) {
                self.page.push(row);
            }
            // Only a full page can be followed by another.
            if count == self.page_keys {
                self.from = Some(Bound::Excluded(sorted.clone()));
            }
        }
        self.page_keys = (self.page_keys * PAGE_GROWTH_FACTOR).min(MAX_PAGE_KEYS);
    }

    /// Visits this layer's rows up to the lower layer's row `lower_row`, then `lower_row` itself
    /// unless this layer shadows it. With `None`, visits all the remaining rows of this layer.
    fn visit_through(
        &mut self,
        lower_row: Option<(&[u8], &[u8])>,
        visit: &mut Visit<'_>,
    ) -> ControlFlow<()> {
        while let Some(BufferedRow { row: (key, value), next }) = self.peek()
            && lower_row.is_none_or(|(lower_key, _)| key <= lower_key)
        {
            let is_shadowed = lower_row.is_some_and(|(lower_key, _)| key == lower_key);
            if let Some(value) = value {
                visit(key, value)?;
            }
            self.offset = next;
            if is_shadowed {
                return ControlFlow::Continue(());
            }
        }

        match lower_row {
            Some((key, value)) => visit(key, value),
            None => ControlFlow::Continue(()),
        }
    }
}

/// Visits `range` in key order, merging two layers: the rows behind `lock_rows` as of `watermark`,
/// and the rows that the scan `lower` yields. The former take precedence. The guard that
/// `lock_rows` returns is not held while `visit` runs.
pub(super) fn scan_over<R: Deref<Target = VersionedRows>>(
    lock_rows: impl Fn() -> R,
    watermark: usize,
    range: Range<&[u8]>,
    lower: impl FnOnce(&mut Visit<'_>) -> Result<(), MetadataError>,
    visit: &mut Visit<'_>,
) -> Result<(), MetadataError> {
    let from = Some(Bound::Included(SortedKey::new(range.start)));
    let mut upper = Cursor {
        lock_rows,
        watermark,
        range,
        from,
        page_keys: FIRST_PAGE_KEYS,
        page: RowBuffer::default(),
        offset: 0,
    };
    if upper.peek().is_none() {
        return lower(visit);
    }

    let mut flow = ControlFlow::Continue(());
    lower(&mut |key, value| {
        flow = upper.visit_through(Some((key, value)), visit);
        flow
    })?;
    if flow.is_continue() {
        // Visit the rows after the last one of `lower`. The scan ends here even without a break.
        let (ControlFlow::Continue(()) | ControlFlow::Break(())) = upper.visit_through(None, visit);
    }
    Ok(())
}
