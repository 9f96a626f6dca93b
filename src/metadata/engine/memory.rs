//! An engine that keeps all rows in memory.
//!
//! It gives the same isolation as the embedded engine, but nothing is durable. Tests use it for
//! speed, and to simulate a crash by reopening an earlier state.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};

use super::traits::{Commit, Engine, Reader, Transaction};
use crate::error::Result;

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

/// An in-memory engine for tests.
#[derive(Debug, Default)]
pub struct MemoryEngine {
    /// The committed rows. Snapshots share the map, and a commit copies it if it is shared.
    rows: RwLock<Arc<Map>>,
    commits: AtomicU64,
}

/// A snapshot of all rows of a [`MemoryEngine`].
#[derive(Debug, Clone)]
pub struct MemoryState(Arc<Map>);

impl MemoryEngine {
    /// Returns a snapshot of the current rows.
    pub fn state(&self) -> MemoryState {
        MemoryState(Arc::clone(&self.rows.read()))
    }

    /// Creates an engine from a snapshot, to simulate the state after a crash.
    #[must_use]
    pub fn with_state(state: &MemoryState) -> Self {
        Self { rows: RwLock::new(Arc::clone(&state.0)), commits: AtomicU64::default() }
    }

    /// Returns the number of commits that wrote something. While it is unchanged, so are the rows.
    pub fn commits(&self) -> u64 {
        self.commits.load(Ordering::Relaxed)
    }
}

impl Engine for MemoryEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.rows.read().get(key).cloned())
    }

    fn snapshot(&self) -> Result<Box<dyn Reader + '_>> {
        Ok(Box::new(MemorySnapshot(self.rows.read().clone())))
    }

    fn begin(&self) -> Result<Box<dyn Transaction + '_>> {
        Ok(Box::new(MemoryTransaction {
            engine: self,
            base: self.rows.read().clone(),
            writes: BTreeMap::new(),
            reads: Mutex::default(),
        }))
    }

    fn persist(&self) -> Result<()> {
        Ok(())
    }
}

struct MemorySnapshot(Arc<Map>);

impl Reader for MemorySnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.0.get(key).cloned())
    }

    fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<()> {
        for (key, value) in range(&self.0, start, end) {
            if visit(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }
}

/// Returns the entries in `start..end`. A reversed range is empty, where `BTreeMap` would panic.
fn range<'m, V>(
    map: &'m BTreeMap<Vec<u8>, V>,
    start: &[u8],
    end: &[u8],
) -> std::collections::btree_map::Range<'m, Vec<u8>, V> {
    let end = if start < end { end } else { start };
    map.range::<[u8], _>((Bound::Included(start), Bound::Excluded(end)))
}

/// A transaction's read set, which is validated at commit.
#[derive(Default)]
struct Reads {
    keys: Vec<Vec<u8>>,
    ranges: Vec<Range<Vec<u8>>>,
}

struct MemoryTransaction<'e> {
    engine: &'e MemoryEngine,
    /// The rows as they were when the transaction began.
    base: Arc<Map>,
    /// The pending writes, where `None` is a deletion.
    writes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    reads: Mutex<Reads>,
}

impl Reader for MemoryTransaction<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        if let Some(written) = self.writes.get(key) {
            return Ok(written.clone());
        }
        self.reads.lock().keys.push(key.to_vec());
        Ok(self.base.get(key).cloned())
    }

    fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<()> {
        self.reads.lock().ranges.push(start.to_vec()..end.to_vec());
        let mut merged: BTreeMap<&[u8], &[u8]> =
            range(&self.base, start, end).map(|(k, v)| (k.as_slice(), v.as_slice())).collect();
        for (key, value) in range(&self.writes, start, end) {
            match value {
                Some(value) => merged.insert(key, value),
                None => merged.remove(key.as_slice()),
            };
        }

        for (key, value) in merged {
            if visit(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }
}

impl Transaction for MemoryTransaction<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.writes.insert(key.to_vec(), Some(value.to_vec()));
    }

    fn delete(&mut self, key: &[u8]) {
        self.writes.insert(key.to_vec(), None);
    }

    fn commit(self: Box<Self>) -> Result<Commit> {
        let mut rows = self.engine.rows.write();
        // The map is copied on write, so an equal pointer means that nothing was committed since.
        if !Arc::ptr_eq(&rows, &self.base) {
            let reads = self.reads.into_inner();
            let same_keys = reads.keys.iter().all(|key| rows.get(key) == self.base.get(key));
            let same_ranges = reads.ranges.iter().all(|Range { start, end }| {
                range(&rows, start, end).eq(range(&self.base, start, end))
            });
            if !same_keys || !same_ranges {
                return Ok(Commit::Conflict);
            }
        }
        // Release the snapshot first, so that `make_mut` need not copy the map.
        drop(self.base);
        if self.writes.is_empty() {
            return Ok(Commit::Done);
        }

        self.engine.commits.fetch_add(1, Ordering::Relaxed);
        let map = Arc::make_mut(&mut rows);
        for (key, value) in self.writes {
            match value {
                Some(value) => map.insert(key, value),
                None => map.remove(&key),
            };
        }
        Ok(Commit::Done)
    }
}
