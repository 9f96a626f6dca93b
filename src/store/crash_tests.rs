//! Simulates a power cut at every sync of a random sequence of operations.
//!
//! After each cut, the index may be in any state since its last persist. Every indexed block and
//! every staged record must read back, and the store must accept new writes.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use cairnfs_base::types::{Block, Cid, Ino};
use parking_lot::Mutex;
use proptest::prelude::*;

use super::disk::Disk;
use super::file_pool::PooledDisk;
use super::sim::SimDisk;
use super::staging::backing_file::StagedSizes;
use super::*;

const ROOT: &str = "/volume/store";
const LEAF: u64 = 8192;

/// The sizes and pages of a `StagedRecord`.
type Record = ((u64, u64, u64), Vec<(u64, Vec<u8>)>);

#[derive(Debug, Clone)]
enum Row {
    Index(IndexChange),
    Staged(Ino, Option<Record>),
}

/// A metadata engine that keeps records and the index in one log, persisted on demand.
#[derive(Default)]
struct Engine {
    memory: MemoryIndex,
    log: Mutex<Vec<Row>>,
    persisted: Mutex<usize>,
}

impl Engine {
    fn push(&self, row: Row) {
        self.log.lock().push(row);
    }

    fn persist(&self, disk: &SimDisk) -> Result<(), StoreError> {
        if disk.is_off() {
            return Err(StoreError::Poisoned);
        }
        *self.persisted.lock() = self.log.lock().len();
        Ok(())
    }

    /// Returns the state after a crash: the persisted rows plus a random prefix of the rest.
    fn after_crash(&self, rng: &mut fastrand::Rng) -> Self {
        let log = self.log.lock();
        let kept = rng.usize(*self.persisted.lock()..=log.len());
        let rows = log[..kept].to_vec();
        let memory = MemoryIndex::default();
        for row in &rows {
            if let Row::Index(change) = row {
                memory.apply(std::slice::from_ref(change)).unwrap();
            }
        }
        Self { memory, log: Mutex::new(rows), persisted: Mutex::new(kept) }
    }

    fn records(&self) -> HashMap<Ino, Record> {
        let mut records = HashMap::new();
        for row in self.log.lock().iter() {
            match row {
                Row::Staged(ino, Some(record)) => {
                    records.insert(*ino, record.clone());
                }
                Row::Staged(ino, None) => {
                    records.remove(ino);
                }
                Row::Index(_) => {}
            }
        }
        records
    }
}

impl BlockIndex for Engine {
    fn get(&self, cid: &Cid) -> Result<Option<Location>, StoreError> {
        self.memory.get(cid)
    }

    fn apply(&self, changes: &[IndexChange]) -> Result<(), StoreError> {
        changes.iter().for_each(|change| self.push(Row::Index(change.clone())));
        self.memory.apply(changes)
    }

    fn page(&self, after: Option<&Cid>, limit: usize) -> Result<Vec<(Cid, Location)>, StoreError> {
        self.memory.page(after, limit)
    }

    fn marks(&self) -> Result<Vec<IndexMark>, StoreError> {
        self.memory.marks()
    }
}

#[derive(Debug, Clone)]
enum Op {
    /// Appends numbered blocks: the first number, and the count.
    Append(u32, u32),
    Sync,
    /// Stages a file: inode, length, and whether to sync and record it.
    Stage(u64, u64, bool),
    /// Seals all staged files and deletes their records.
    Commit,
    Discard,
    /// Truncates a staged file to zero and rewrites it, leaving its record in place.
    Rewrite(u64),
    Persist,
    /// Collects the blocks whose number modulo 4 is this value; 3 collects everything.
    Collect(u32),
    Repair(u32),
    /// Caches a block as if it had been fetched from a backend.
    Keep(u32),
    Restart,
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        4 => (0u32..30, 1u32..12).prop_map(|(first, count)| Op::Append(first, count)),
        3 => Just(Op::Sync),
        3 => (0u64..4, 1u64..40_000, any::<bool>()).prop_map(|(i, n, s)| Op::Stage(i, n, s)),
        3 => Just(Op::Commit),
        1 => Just(Op::Discard),
        2 => (0u64..4).prop_map(Op::Rewrite),
        2 => Just(Op::Persist),
        1 => (0u32..4).prop_map(Op::Collect),
        1 => (0u32..30).prop_map(Op::Repair),
        1 => (0u32..42).prop_map(Op::Keep),
        1 => Just(Op::Restart),
    ]
}

fn block(n: u32) -> Block {
    Block::raw(Bytes::from(n.to_le_bytes().repeat(50 + n as usize * 20)))
}

fn file_bytes(ino: u64, len: u64) -> Vec<u8> {
    // Some files share leaves, to exercise deduplication.
    (0..len).map(|i| ((i / LEAF + ino / 2) * 37 + i % 251) as u8).collect()
}

fn options() -> StoreOptions {
    let budget = Some(64 << 20);
    StoreOptions { pack_bytes: 8192, verified_entries: 64, cache_bytes: 0, open_files: 8, budget }
}

struct NoBase;
impl BaseReader for NoBase {
    fn read_at(&self, _: u64, _: &mut [u8]) -> Result<(), StoreError> {
        panic!("unexpected read of the base content")
    }
}

/// A pool size large enough that no file is ever evicted.
const ALL_OPEN: usize = 1000;

struct Fixture {
    disk: SimDisk,
    /// `disk` behind a pool of at most `open_files` descriptors.
    pooled: Arc<dyn Disk>,
    open_files: usize,
    engine: Arc<Engine>,
    store: LocalStore,
    ticket: PackTicket,
    unsynced: Vec<Cid>,
    staged: HashMap<u64, Staging>,
}

impl Fixture {
    fn open(disk: SimDisk, engine: Arc<Engine>, open_files: usize) -> Result<Self, StoreError> {
        let pooled: Arc<dyn Disk> = Arc::new(PooledDisk::new(Arc::new(disk.clone()), open_files));
        let store =
            LocalStore::open_on(pooled.clone(), Path::new(ROOT), engine.clone(), &options())?;
        let ticket = PackTicket::default();
        let unsynced = Vec::new();
        let staged = HashMap::new();
        Ok(Self { disk, pooled, open_files, engine, store, ticket, unsynced, staged })
    }

    fn run(&mut self, op: &Op) -> Result<(), StoreError> {
        match op {
            Op::Append(first, count) => {
                let blocks: Vec<Block> = (*first..first + count).map(block).collect();
                self.ticket = self.ticket.max(self.store.append(&blocks)?);
                for block in blocks {
                    assert_eq!(self.store.get(&block.cid)?, Some(block.data));
                    self.unsynced.push(block.cid);
                }
            }
            Op::Sync => {
                self.store.sync(self.ticket)?;
                for cid in self.unsynced.drain(..) {
                    assert!(self.engine.get(&cid)?.is_some(), "a synced block is not indexed");
                }
            }
            Op::Stage(ino, len, sync) => self.stage(*ino, *len, *sync)?,
            Op::Commit => self.commit()?,
            Op::Discard => self.discard_staged()?,
            Op::Rewrite(ino) => {
                if !self.staged.contains_key(ino) {
                    self.run(&Op::Stage(*ino, 10_000, true))?;
                }
                if let Some(staging) = self.staged.get_mut(ino) {
                    let len = staging.len();
                    staging.set_len(0, &NoBase)?;
                    staging.write_at(0, &file_bytes(*ino, len), &NoBase)?;
                }
            }
            Op::Persist => self.engine.persist(&self.disk)?,
            Op::Collect(remainder) => self.collect(*remainder)?,
            Op::Repair(n) => self.store.repair(&block(*n))?,
            Op::Keep(n) => {
                self.store.keep(&block(*n))?;
                assert_eq!(self.store.get(&block(*n).cid)?, Some(block(*n).data));
            }
            Op::Restart => {
                // Clean shutdown: staged files are discarded together with their records.
                self.discard_staged()?;
                self.engine.persist(&self.disk)?;
                *self = Self::open(self.disk.clone(), self.engine.clone(), self.open_files)?;
                self.check();
            }
        }

        Ok(())
    }

    /// Replaces the staged file of `ino` with one of `len` bytes. With `sync`, it also gets a
    /// record.
    fn stage(&mut self, ino: u64, len: u64, sync: bool) -> Result<(), StoreError> {
        if let Some(old) = self.staged.remove(&ino) {
            self.engine.push(Row::Staged(Ino(ino), None));
            old.discard()?;
        }

        let options = StagingOptions { memory_limit: 1000, leaf_size: LEAF };
        let disk = self.pooled.clone();
        let dir = self.store.staging_dir();
        let mut staging = Staging::on(disk, &dir, Ino(ino), 0, options);
        staging.write_at(0, &file_bytes(ino, len), &NoBase)?;
        if sync {
            staging.sync()?;
            let sizes = (len, 0, 0);
            let record = Some((sizes, staging.pages()));
            self.engine.push(Row::Staged(Ino(ino), record));
        }
        self.staged.insert(ino, staging);
        Ok(())
    }

    /// Seals all staged files, checks that their leaves are stored, and deletes their records.
    fn commit(&mut self) -> Result<(), StoreError> {
        let mut batch = Vec::new();
        for staging in self.staged.values_mut() {
            let bytes = file_bytes(staging.ino.0, staging.len());
            let leaves = bytes.chunks(LEAF as usize).enumerate().map(|(i, part)| {
                let cid = Block::raw(Bytes::copy_from_slice(part)).cid;
                SealedLeaf { cid, offset: i as u64 * LEAF, len: part.len() as u32 }
            });
            let leaves: Vec<SealedLeaf> = leaves.collect();
            batch.push((staging, leaves));
        }

        self.store.seal(&mut batch)?;
        for (_, leaves) in &batch {
            for leaf in leaves {
                assert!(self.store.get(&leaf.cid)?.is_some());
                assert!(self.engine.get(&leaf.cid)?.is_some(), "a sealed block is not indexed");
            }
        }

        self.discard_staged()
    }

    /// Runs a GC pass; see [`Op::Collect`] for the blocks that it treats as dead.
    fn collect(&mut self, remainder: u32) -> Result<(), StoreError> {
        let dead = (0..42).filter(|n| n % 4 == remainder).map(|n| block(n).cid);
        let dead: Vec<Cid> = dead.collect();
        let is_dead = |cid: &Cid| remainder == 3 || dead.contains(cid);

        let collection = self.store.begin_collection().unwrap();
        let mut persist = || self.engine.persist(&self.disk);
        let referenced_staging = || {
            let records = self.engine.records();
            Ok(records.values().filter_map(|(_, pages)| Staging::id_in(pages)).collect())
        };
        collection.run(&|cid| !is_dead(cid), &referenced_staging, &mut persist)?;
        self.unsynced.retain(|cid| !is_dead(cid));
        Ok(())
    }

    /// Discards every staged file together with its record.
    fn discard_staged(&mut self) -> Result<(), StoreError> {
        for (ino, staging) in self.staged.drain() {
            self.engine.push(Row::Staged(Ino(ino), None));
            staging.discard()?;
        }
        Ok(())
    }

    /// Checks that all data referenced by the index and the records is present and intact.
    fn check(&self) {
        for (cid, _) in self.engine.page(None, 10_000).unwrap() {
            let data = self.store.get(&cid).unwrap_or_else(|error| panic!("{error}"));
            assert!(
                Block { cid, data: data.expect("an indexed block should be readable") }.is_intact()
            );
        }

        let problem = &mut |problem: VerifyProblem| panic!("{}", problem.error);
        self.store.verify(true, problem, &mut |_, _| {}).unwrap();

        let records = self.engine.records();
        let mut keep = Vec::new();
        for (ino, (sizes, pages)) in &records {
            let options = StagingOptions { memory_limit: 1000, leaf_size: LEAF };
            let disk = Arc::new(self.disk.clone());
            let dir = self.store.staging_dir();
            let (size, base_size, original_size) = *sizes;
            let sizes = StagedSizes { size, base_size, original_size };
            let staging = Staging::adopt_on(disk, &dir, *ino, sizes, pages, options)
                .unwrap_or_else(|error| panic!("record of inode {ino} has no bytes: {error}"));
            let mut bytes = vec![0; size as usize + 1];
            let count = staging.read_at(0, &mut bytes, &NoBase).unwrap();
            assert!(bytes[..count] == file_bytes(ino.0, size), "inode {ino} is torn");
            keep.push(staging.id());
        }
        self.store.discard_staging_except(&keep).unwrap();
    }
}

/// Runs `ops`, cutting the power at sync number `cut`. Returns the number of syncs.
fn run_with_power_cut(ops: &[Op], cut: Option<u64>, seed: u64) -> u64 {
    let mut rng = fastrand::Rng::with_seed(seed);
    let disk = SimDisk::default();
    let open_files = if rng.bool() { ALL_OPEN } else { rng.usize(1..4) };
    if let Some(cut) = cut {
        disk.cut_at(cut);
    }

    let engine = Arc::new(Engine::default());
    let mut latest_engine = engine.clone();
    let result = Fixture::open(disk.clone(), engine, open_files).and_then(|mut fixture| {
        ops.iter().try_for_each(|op| {
            let result = fixture.run(op);
            latest_engine = fixture.engine.clone();
            result
        })
    });

    let syncs = disk.syncs();
    if let Err(error) = &result {
        assert!(disk.is_off(), "failed without a power cut: {error}");
    }

    // A second cut during the recovery from the first.
    for cuts_again in [true, false] {
        disk.crash(&mut rng);
        let engine = Arc::new(latest_engine.after_crash(&mut rng));
        latest_engine = engine.clone();
        if cuts_again {
            disk.cut_at(disk.syncs() + 2);
        }

        let Ok(mut fixture) = Fixture::open(disk.clone(), engine, open_files) else {
            assert!(disk.is_off());
            continue;
        };
        fixture.check();

        // The recovered store accepts writes, and they survive the next crash.
        let more_ops =
            [Op::Append(0, 30), Op::Sync, Op::Stage(9, 20_000, false), Op::Commit, Op::Persist];
        let result = more_ops.iter().try_for_each(|op| fixture.run(op));
        assert!(result.is_ok() || disk.is_off());

        if result.is_ok() {
            fixture.check();
        }
    }

    syncs
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cairnfs_base::runtime::test_size(16, 48), ..ProptestConfig::default() })]
    #[test]
    fn power_cut_loses_no_indexed_block(
        ops in proptest::collection::vec(op(), 1..14),
        seed in any::<u64>(),
    ) {
        let syncs = run_with_power_cut(&ops, None, seed);
        for cut in 1..=syncs {
            run_with_power_cut(&ops, Some(cut), seed ^ cut);
        }
    }
}

#[test]
fn failed_sync_poisons_store_until_reopen() {
    let disk = SimDisk::default();
    let mut fixture = Fixture::open(disk.clone(), Arc::new(Engine::default()), ALL_OPEN).unwrap();
    fixture.run(&Op::Append(0, 3)).unwrap();
    fixture.run(&Op::Sync).unwrap();
    fixture.run(&Op::Append(5, 3)).unwrap();

    disk.fail_syncs(true);
    assert!(matches!(fixture.run(&Op::Sync), Err(StoreError::Io { .. })));

    disk.fail_syncs(false);
    assert!(matches!(fixture.run(&Op::Sync), Err(StoreError::Poisoned)));
    assert!(matches!(fixture.run(&Op::Append(9, 1)), Err(StoreError::Poisoned)));

    fixture.run(&Op::Stage(1, 10_000, false)).unwrap();
    assert!(matches!(fixture.run(&Op::Commit), Err(StoreError::Poisoned)));

    // Blocks that were already durable are still readable.
    assert_eq!(fixture.store.get(&block(1).cid).unwrap(), Some(block(1).data));

    disk.crash(&mut fastrand::Rng::with_seed(1));
    let fixture = Fixture::open(disk, fixture.engine.clone(), ALL_OPEN).unwrap();
    assert_eq!(fixture.store.get(&block(1).cid).unwrap(), Some(block(1).data));
    assert!(!fixture.store.contains(&block(6).cid).unwrap());
}

#[test]
fn failed_sync_on_eviction_reaches_all_users() {
    let disk = SimDisk::default();
    let mut fixture = Fixture::open(disk.clone(), Arc::new(Engine::default()), 1).unwrap();
    fixture.run(&Op::Append(0, 3)).unwrap();
    disk.fail_syncs(true);

    // The pool closes the pack to open the first file, then that file to open the second.
    fixture.run(&Op::Stage(1, 10_000, false)).unwrap();
    fixture.run(&Op::Stage(2, 10_000, false)).unwrap();
    disk.fail_syncs(false);

    let poisoned = fixture.staged.get_mut(&1).unwrap();
    assert!(
        matches!(poisoned.check_poison(), Err(StoreError::Poisoned)),
        "the store is poisoned before hashing"
    );
    assert!(matches!(poisoned.sync(), Err(StoreError::Poisoned)));

    let leaf = |n: u64| {
        let bytes = Bytes::copy_from_slice(&file_bytes(n, 10_000)[..LEAF as usize]);
        vec![SealedLeaf { cid: Block::raw(bytes).cid, offset: 0, len: LEAF as u32 }]
    };
    assert!(matches!(fixture.store.seal(&mut [(poisoned, leaf(1))]), Err(StoreError::Poisoned)));

    // Other files are unaffected.
    let healthy = fixture.staged.get_mut(&2).unwrap();
    healthy.check_poison().unwrap();
    fixture.store.seal(&mut [(healthy, leaf(2))]).unwrap();

    // The pack's sync failed, so none of its blocks are acknowledged and the store is poisoned.
    assert!(matches!(fixture.run(&Op::Sync), Err(StoreError::Io { .. })));
    assert!(matches!(fixture.run(&Op::Append(9, 1)), Err(StoreError::Poisoned)));
    assert!(fixture.engine.get(&block(1).cid).unwrap().is_none());
}

#[test]
fn staging_survives_index_failure_and_seals_later() {
    let disk = SimDisk::default();
    let mut fixture = Fixture::open(disk.clone(), Arc::new(Engine::default()), ALL_OPEN).unwrap();
    fixture.run(&Op::Stage(1, 20_000, true)).unwrap();

    let before = disk.names();
    let staging = fixture.staged.get_mut(&1).unwrap();
    let valid = SealedLeaf {
        cid: Block::raw(Bytes::from(file_bytes(1, 20_000)[..8192].to_vec())).cid,
        offset: 0,
        len: 8192,
    };
    let outside = SealedLeaf { offset: 16_384, ..valid.clone() };
    assert!(fixture.store.seal(&mut [(&mut *staging, vec![outside])]).is_err());
    assert_eq!(disk.names(), before);

    fixture.store.seal(&mut [(&mut *staging, vec![valid.clone()])]).unwrap();
    assert!(disk.exists(&fixture.store.segment_path(staging.id)));

    // A write after sealing modifies a copy and leaves the sealed leaf intact.
    let sealed = fixture.store.locate(&valid.cid).unwrap().unwrap().segment;
    staging.write_at(0, &[9; 100], &NoBase).unwrap();
    assert_ne!(staging.id, sealed);

    let mut bytes = vec![0; 20_000];
    staging.read_at(0, &mut bytes, &NoBase).unwrap();
    assert_eq!(bytes[..100], [9; 100]);
    assert_eq!(bytes[100..], file_bytes(1, 20_000)[100..]);
    assert!(fixture.store.get(&valid.cid).unwrap().is_some());
    fixture.check();
}
