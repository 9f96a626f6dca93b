//! Test harness: a replicator with a temporary local store and in-memory metadata and backends.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairnfs_backends::{Backend, BackendSpec, MemoryBackend};
use cairnfs_base::content::{Profile, import_file};
use cairnfs_base::runtime::{Bridge, Clock, Shutdown, SystemClock};
use cairnfs_base::types::{BackendId, Block, Cid, FileKind, Ino, Name, Timestamp};
use cairnfs_metadata::{
    BackendRecord, ContentCommit, ContentRecord, CopyRecord, CopyState, Engine, MemoryEngine,
    Namespace, NewNode, PinState, QueueRecord, VerifyMethod,
};
use cairnfs_store::{BlockIndex, LocalStore, MemoryIndex, StoreOptions};
use tempfile::TempDir;

use crate::machine::MachineOptions;
use crate::{Policy, Registry, ReplicationError, Replicator, ReplicatorOptions, WriteResult};

/// 32-byte leaves and four links per node, to build deep DAGs from little data.
pub const TINY: Profile = Profile { chunk_size: 32, max_links: 4, ..Profile::UNIXFS_V1_2025 };

/// Timeout for a condition on a busy machine. With one request in four failing, a content of 100
/// blocks took 156 attempts and 12 s while eight such tests ran on two cores.
const PATIENCE: Duration = Duration::from_mins(1);

/// Longer than any test runs.
pub const NEVER: Duration = Duration::from_hours(24);

/// A volume without its upper layers.
pub struct World {
    pub dir: TempDir,
    pub engine: Arc<MemoryEngine>,
    pub namespace: Arc<Namespace>,
    pub index: Arc<MemoryIndex>,
    pub store: Arc<LocalStore>,
    pub registry: Arc<Registry>,
    pub bridge: Bridge,
    pub clock: Arc<dyn Clock>,
    pub options: ReplicatorOptions,
    pub profile: Profile,
    /// Cache size in bytes, if the local store is a cache.
    budget: Option<u64>,
    replicator: Option<Arc<Replicator>>,
    /// Files created so far. They are named `file-1`, `file-2` and so on.
    files: u32,
}

impl World {
    pub fn new() -> Self {
        Self::with_budget(None)
    }

    /// Starts a volume whose local store is a cache. Files have 16 KiB leaves, eight per node.
    pub fn with_cache(budget: u64, names: &[&str]) -> (Self, Vec<Arc<MemoryBackend>>) {
        let mut world = Self::with_budget(Some(budget));
        world.profile = Profile { chunk_size: 16 << 10, max_links: 8, ..Profile::UNIXFS_V1_2025 };
        world.registry.backend_table().write().set_local_cache(true);
        let backends: Vec<_> = names.iter().map(|name| world.add_memory(name)).collect();
        world.start();
        (world, backends)
    }

    fn with_budget(budget: Option<u64>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let engine = Arc::new(MemoryEngine::default());
        let index = Arc::new(MemoryIndex::default());
        let namespace = open_namespace(&engine);
        Self {
            store: Arc::new(open_store(&dir, &index, budget)),
            profile: TINY,
            budget,
            namespace,
            dir,
            engine,
            index,
            registry: Arc::new(Registry::new(
                "device:here".into(),
                Duration::from_mins(15),
                Arc::new(SystemClock),
            )),
            bridge: Bridge::start(2).unwrap(),
            clock: Arc::new(SystemClock),
            options: ReplicatorOptions {
                machine: MachineOptions {
                    backoff: (Duration::from_millis(2), Duration::from_millis(20)),
                    probe_interval: Duration::from_millis(60),
                    retry_interval: Duration::from_millis(10),
                    ..MachineOptions::default()
                },
                call_deadline: Duration::from_secs(5),
                ..ReplicatorOptions::default()
            },
            replicator: None,
            files: 0,
        }
    }

    /// Starts a volume with these in-memory backends.
    pub fn with(names: &[&str]) -> (Self, Vec<Arc<MemoryBackend>>) {
        let mut world = Self::new();
        let backends: Vec<_> = names.iter().map(|name| world.add_memory(name)).collect();
        world.start();
        (world, backends)
    }

    /// Like [`Self::with`], but no product deadline expires during the test. An operation that
    /// passes [`Self::complete`] therefore did not wait for one.
    pub fn without_deadlines(names: &[&str]) -> (Self, Vec<Arc<MemoryBackend>>) {
        let mut world = Self::new();
        world.disable_deadlines();
        let backends: Vec<_> = names.iter().map(|name| world.add_memory(name)).collect();
        world.start();
        (world, backends)
    }

    /// Takes effect at the next start.
    pub fn disable_deadlines(&mut self) {
        self.options.call_deadline = NEVER;
        self.options.level_deadline = NEVER;
    }

    /// Runs an operation, and fails the test if it hangs.
    #[track_caller]
    pub fn complete<T>(&self, operation: impl Future<Output = T>) -> T {
        self.bridge.wait(PATIENCE, operation).expect("the operation timed out")
    }

    /// Waits for the policy's level, as a close does.
    #[track_caller]
    pub fn acknowledge(
        &self,
        root: &Cid,
        policy: &Policy,
    ) -> Result<WriteResult, ReplicationError> {
        self.complete(self.replicator().level(root, policy))
    }

    pub fn add_memory(&self, name: &str) -> Arc<MemoryBackend> {
        let backend = Arc::new(MemoryBackend::new(name));
        backend.set_durable(true);
        // Vary the upload path by name length; both paths must behave identically.
        backend.set_leaves_from(name.len().is_multiple_of(2).then_some(16));
        self.add(name, Arc::clone(&backend) as Arc<dyn Backend>);
        backend
    }

    pub fn add(&self, name: &str, backend: Arc<dyn Backend>) {
        self.registry.add(spec(name), BackendRecord::default(), Ok(backend));
    }

    pub fn start(&mut self) {
        let replicator = Replicator::start(
            Arc::clone(&self.namespace),
            Arc::clone(&self.store),
            Arc::clone(&self.registry),
            self.bridge.clone(),
            Arc::clone(&self.clock),
            Shutdown::default(),
            self.options.clone(),
        );
        self.replicator = Some(replicator.unwrap());
    }

    pub fn replicator(&self) -> &Arc<Replicator> {
        self.replicator.as_ref().unwrap()
    }

    /// Stops the replicator and waits for all of its threads to exit.
    pub fn stop(&mut self) {
        self.replicator = None;
        let namespace = Arc::clone(&self.namespace);
        eventually("all threads end", || Arc::strong_count(&namespace) <= 2);
    }

    /// Simulates a crash by discarding all volatile state.
    pub fn crash(&mut self) {
        self.stop();
        self.namespace = open_namespace(&self.engine);
        self.store = Arc::new(open_store(&self.dir, &self.index, self.budget));
    }

    /// Simulates replacing the local disk, which loses all local blocks.
    pub fn lose_local_blocks(&mut self) {
        self.dir = tempfile::tempdir().unwrap();
        self.index = Arc::new(MemoryIndex::default());
        self.store = Arc::new(open_store(&self.dir, &self.index, self.budget));
    }

    /// Creates and commits a file containing `data`, and returns its root.
    pub fn commit(&mut self, data: &[u8], policy: &Policy) -> Cid {
        self.files += 1;
        let node = NewNode {
            kind: FileKind::File,
            mode: 0o644,
            uid: 0,
            gid: 0,
            umask: None,
            rdev: 0,
            target: Vec::new(),
            now: self.clock.now(),
        };

        let name = Name::new(format!("file-{}", self.files)).unwrap();
        let created = self.namespace.create(Ino::ROOT, &name, &node).unwrap();
        self.write(created.ino, data, policy)
    }

    /// Replaces a file's content with `data`, and returns the new root.
    pub fn write(&self, ino: Ino, data: &[u8], policy: &Policy) -> Cid {
        let mut blocks = Vec::new();
        let link = import_file(&self.profile, &mut &data[..], &mut |cid, data: Bytes| {
            blocks.push(Block { cid, data });
            Ok(())
        })
        .unwrap();

        let ticket = self.store.append(&blocks).unwrap();
        self.store.sync(ticket).unwrap();

        let now = self.clock.now();
        let local = CopyRecord {
            backend: BackendId::local(),
            state: CopyState::Verified,
            at: now,
            method: VerifyMethod::Written,
        };

        let copies = if self.budget.is_some() { Vec::new() } else { vec![local] };
        let replicator = self.replicator.as_ref();
        let pin =
            replicator.map_or(PinState::BelowMin, |replicator| replicator.judge(policy, &copies));
        let record = ContentRecord {
            size: link.size,
            tsize: link.tsize,
            blocks: blocks.len() as u64,
            refs: 0,
            profile: self.profile.name.to_owned(),
            min: policy.min,
            target: policy.target,
            max: policy.max,
            pin,
            copies,
            holes: 0,
            policies: self.number_of(policy),
            created_s: 0,
            accessed_s: 0,
            ignored_refs: 0,
        };

        let commit = ContentCommit {
            shared: false,
            ino,
            version: self.namespace.inode(ino).unwrap().version,
            root: Some(link.cid),
            record,
            enqueue: true,
            size: link.size,
            mtime: now,
        };
        assert_eq!(self.namespace.commit_contents(&[commit]).unwrap(), [true]);

        if let Some(replicator) = replicator {
            replicator.submit(&[link.cid]);
        }
        link.cid
    }

    /// Returns the policy's number, whether or not the replicator is running.
    fn number_of(&self, policy: &Policy) -> Vec<u32> {
        let text = policy.to_string();
        if let Some(replicator) = &self.replicator {
            return vec![replicator.policy_number(&text).unwrap()];
        }

        let known = self.namespace.policy_expressions().unwrap();
        if let Some((number, _)) = known.iter().find(|(_, known)| *known == text) {
            return vec![*number];
        }

        let number = u32::try_from(known.len()).unwrap() + 1;
        self.namespace.keep_policy(number, &text).unwrap();
        vec![number]
    }

    pub fn record(&self, root: &Cid) -> ContentRecord {
        self.namespace.content(root).unwrap().unwrap()
    }

    /// Returns the content's row in the replication queue, if it has one.
    pub fn row(&self, root: &Cid) -> Option<QueueRecord> {
        let rows = self.namespace.queue_page(None, usize::MAX).unwrap();
        rows.into_iter().find(|(id, _)| id == root).map(|(_, row)| row)
    }

    /// Returns the recorded state of the content's replica on `backend`.
    pub fn state_at(&self, root: &Cid, backend: &str) -> Option<CopyState> {
        let record = self.record(root);
        record.copies.iter().find(|copy| copy.backend.as_str() == backend).map(|copy| copy.state)
    }

    pub fn until_verified(&self, root: &Cid, backend: &str) {
        eventually("the copy is verified", || {
            self.state_at(root, backend) == Some(CopyState::Verified)
        });
    }

    pub fn until_drained(&self) {
        eventually("the queue is empty", || self.namespace.stats().queued == 0);
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.replicator = None;
    }
}

/// Returns a spec whose URL cannot be reopened by a probe, so that only the supplied backend is
/// ever used. Batching into packs is disabled.
pub fn spec(name: &str) -> BackendSpec {
    BackendSpec { id: name.parse().unwrap(), url: format!("file:///nonexistent/{name}?packs=0") }
}

fn open_namespace(engine: &Arc<MemoryEngine>) -> Arc<Namespace> {
    let engine = Arc::clone(engine) as Arc<dyn Engine>;
    Arc::new(Namespace::open(engine, Timestamp::default()).unwrap())
}

pub fn open_store(dir: &TempDir, index: &Arc<MemoryIndex>, budget: Option<u64>) -> LocalStore {
    let index = Arc::clone(index) as Arc<dyn BlockIndex>;
    let options = StoreOptions { budget, ..StoreOptions::default() };
    LocalStore::open(dir.path(), index, options).unwrap()
}

/// Polls until `holds` returns true, and panics after `PATIENCE`.
#[track_caller]
pub fn eventually(description: &str, mut holds: impl FnMut() -> bool) {
    let start = Instant::now();
    let timer = Shutdown::default();
    while !holds() {
        assert!(start.elapsed() < PATIENCE, "timed out waiting until {description}");
        assert!(!timer.wait(Duration::from_millis(2)));
    }
}

/// Returns `len` pseudo-random bytes derived from `seed`.
pub fn bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(seed);
    std::iter::repeat_with(|| random.u8(..)).take(len).collect()
}

pub fn policy(text: &str) -> Policy {
    text.parse().unwrap()
}

/// Returns the CIDs of a content's blocks, read from the local store.
pub fn blocks(world: &World, root: &Cid) -> Vec<Cid> {
    let mut cids = Vec::new();
    cairnfs_base::content::walk_post_order(
        root,
        &mut |_| Ok(true),
        &mut |id| Ok(world.store.get(id).unwrap().unwrap()),
        &mut |id, _| {
            cids.push(*id);
            Ok(())
        },
    )
    .unwrap();
    cids
}
