//! A test volume that can be killed or lose power at any point.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use cairnfs_backends::{Backend, BackendSpec};
use cairnfs_base::content::Profile;
use cairnfs_base::runtime::{Bridge, Clock, Shutdown};
use cairnfs_base::types::{AccessTimes, FileKind, Ino, Name, Timestamp, VolumeId, WriterId};
use cairnfs_metadata::{BackendRecord, EmbeddedEngine, Engine, Namespace, NewNode};
use cairnfs_replication::{
    Checkpointer, CheckpointerOptions, Policy, Registry, Replicator, ReplicatorOptions,
};
use cairnfs_store::sim::SimDisk;
use cairnfs_store::{LocalStore, StoreOptions};
use tempfile::TempDir;

use super::log_engine::LogEngine;
use crate::{EngineIndex, Vfs, VfsOptions, VfsParts};

/// Polls until background work makes `is_done` true. Panics on timeout.
#[track_caller]
pub fn wait_until(is_done: impl Fn() -> bool) {
    let start = Instant::now();
    let pace = Shutdown::default();
    while !is_done() {
        assert!(start.elapsed() < TIMEOUT);
        assert!(!pace.wait(Duration::from_millis(1)));
    }
}

/// Returns the attributes of a new directory.
pub fn directory(now: Timestamp) -> NewNode {
    NewNode {
        kind: FileKind::Directory,
        mode: 0o755,
        umask: None,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Vec::new(),
        now,
    }
}

/// Four-page leaves and a fan-out of four, which give deep DAGs from little data.
pub const SMALL: Profile = Profile { chunk_size: 16_384, max_links: 4, ..Profile::UNIXFS_V1_2025 };

/// Timeout for background threads, generous enough for a busy machine.
pub const TIMEOUT: Duration = Duration::from_mins(2);
/// A fixed volume ID. Otherwise the backend would appear to have lost its checkpoints after a
/// reopen.
const VOLUME: &str = "00000000-0000-4000-8000-000000000001";

/// A clock that advances by one microsecond on every read.
#[derive(Default)]
pub struct TickingClock(AtomicI64);

impl TickingClock {
    pub fn advance(&self, by: Duration) {
        self.0.fetch_add(i64::try_from(by.as_nanos()).unwrap(), Ordering::SeqCst);
    }
}

impl Clock for TickingClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_nanos(1_700_000_000_000_000_000 + self.0.fetch_add(1000, Ordering::SeqCst))
    }
}

/// The storage beneath a test volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Storage {
    /// The in-memory engine and a simulated disk that loses unsynced data.
    Simulated,
    /// The embedded engine on the real disk.
    Embedded,
}

enum Disk {
    Simulated(SimDisk, Arc<LogEngine>),
    Real,
}

/// The components of an open volume, which are dropped together.
struct Open {
    vfs: Arc<Vfs>,
    engine: Weak<dyn Engine>,
    namespace: Arc<Namespace>,
    shutdown: Shutdown,
}

pub struct TestVolume {
    dir: TempDir,
    bridge: Bridge,
    pub clock: Arc<TickingClock>,
    pub options: VfsOptions,
    /// Makes the store a cache when it is next opened.
    pub cache_budget: Option<u64>,
    disk: Disk,
    /// An optional backend in addition to the local store. Waits for its replicas have a zero
    /// deadline.
    backend: Option<Arc<dyn Backend>>,
    open: Option<Open>,
}

impl TestVolume {
    pub fn new(storage: Storage, policy: &str, memory_file_bytes: u64, dirty_bytes: u64) -> Self {
        let disk = match storage {
            Storage::Simulated => {
                let disk = SimDisk::default();
                let engine = Arc::new(LogEngine::new(disk.clone()));
                Disk::Simulated(disk, engine)
            }
            Storage::Embedded => Disk::Real,
        };

        let policy: Policy = policy.parse().unwrap();
        let mut volume = Self {
            dir: tempfile::tempdir().unwrap(),
            bridge: Bridge::start(1).unwrap(),
            clock: Arc::default(),
            options: VfsOptions {
                profile: SMALL,
                policy,
                mount_rule: String::new(),
                read_only: false,
                access_times: AccessTimes::None,
                dirty_bytes,
                memory_file_bytes,
                hash_threads: 2,
                commit_bytes: 1 << 20,
                held_bytes: 1 << 20,
                cached_rows: 64,
                cached_directories: 64,
                volume_dir: b"/volume".to_vec(),
            },
            cache_budget: None,
            disk,
            backend: None,
            open: None,
        };
        volume.open();
        volume
    }

    /// Returns a volume with another profile, for tests with production sizes.
    pub fn with_profile(profile: Profile, policy: &str) -> Self {
        let mut volume = Self::new(Storage::Embedded, policy, 128 << 10, 64 << 20);
        volume.close();
        volume.options.profile = profile;
        volume.open();
        volume
    }

    pub fn with_backend(backend: Arc<dyn Backend>, policy: &str) -> Self {
        Self::with_backend_and_profile(backend, policy, SMALL)
    }

    pub fn with_backend_and_profile(
        backend: Arc<dyn Backend>,
        policy: &str,
        profile: Profile,
    ) -> Self {
        let mut volume = Self::new(Storage::Simulated, policy, 1024, 64 << 20);
        volume.close();
        volume.backend = Some(backend);
        volume.options.profile = profile;
        volume.open();
        volume
    }

    /// Reopens the volume with access-time updates enabled.
    pub fn enable_access_times(&mut self) {
        self.close();
        self.options.access_times = AccessTimes::All;
        self.open();
    }

    pub fn vfs(&self) -> &Arc<Vfs> {
        &self.open.as_ref().unwrap().vfs
    }

    pub fn namespace(&self) -> &Arc<Namespace> {
        &self.open.as_ref().unwrap().namespace
    }

    /// Creates an empty file in the root directory.
    pub fn create_file(&self, name: &str) -> Ino {
        let name = Name::new(name).unwrap();
        self.vfs().make(Ino::ROOT, &name, FileKind::File, (0o644, 0), (0, 0), b"").unwrap().ino
    }

    pub fn disk(&self) -> Option<&SimDisk> {
        match &self.disk {
            Disk::Simulated(disk, _) => Some(disk),
            Disk::Real => None,
        }
    }

    /// Returns whether the power has been cut.
    pub fn is_off(&self) -> bool {
        self.disk().is_some_and(SimDisk::is_off)
    }

    fn open(&mut self) {
        let clock: Arc<dyn Clock> = self.clock.clone();
        let engine: Arc<dyn Engine> = match &self.disk {
            Disk::Simulated(_, engine) => engine.clone(),
            Disk::Real => Arc::new(self.open_engine()),
        };
        let weak = Arc::downgrade(&engine);
        let namespace = Arc::new(Namespace::open(engine.clone(), clock.now()).unwrap());
        engine.persist().unwrap();

        let index = Arc::new(EngineIndex { engine });
        let options = StoreOptions {
            pack_bytes: 128 << 10,
            cache_bytes: 64 << 10,
            budget: self.cache_budget,
            ..Default::default()
        };
        let store = Arc::new(match &self.disk {
            Disk::Simulated(disk, _) => {
                let disk = Arc::new(disk.clone());
                LocalStore::open_on(disk, &PathBuf::from("/volume/store"), index, &options).unwrap()
            }
            Disk::Real => LocalStore::open(&self.path("store"), index, options).unwrap(),
        });

        let registry = Arc::new(Registry::new(
            "device:here".into(),
            Duration::from_mins(15),
            Arc::clone(&clock) as Arc<dyn Clock>,
        ));

        let mut options = ReplicatorOptions::default();
        if let Some(backend) = &self.backend {
            let spec = BackendSpec { id: "b".parse().unwrap(), url: "memory:".into() };
            registry.add(spec, BackendRecord::default(), Ok(Arc::clone(backend)));
            options.level_deadline = Duration::ZERO;
            options.machine.probe_interval = Duration::from_millis(60);
            options.machine.retry_interval = Duration::from_millis(10);
        }

        let shutdown = Shutdown::default();
        let replicator = Replicator::start(
            Arc::clone(&namespace),
            Arc::clone(&store),
            Arc::clone(&registry),
            self.bridge.clone(),
            Arc::clone(&clock),
            shutdown.clone(),
            options,
        )
        .unwrap();

        replicator.policies().define(&self.options.policy, &BTreeMap::new()).unwrap();
        let checkpointer = Checkpointer::start(
            Arc::clone(&namespace),
            registry,
            self.options.policy.clone(),
            self.bridge.clone(),
            Arc::clone(&clock),
            shutdown.clone(),
            CheckpointerOptions {
                dir: self.path("checkpoints"),
                volume: VOLUME.parse::<VolumeId>().unwrap(),
                writer: WriterId::random(),
                profile: self.options.profile.name.to_owned(),
                delta_interval: Duration::from_hours(1),
                base_interval: Duration::from_hours(1),
                base_bytes: 1 << 30,
                max_deltas: 1 << 20,
                definitions: BTreeMap::new(),
                level_deadline: Duration::from_secs(10),
            },
        )
        .unwrap();

        let options = self.options.clone();
        let parts = VfsParts {
            namespace: Arc::clone(&namespace),
            store,
            replicator,
            checkpointer,
            clock,
            options,
        };
        let vfs = Vfs::open(parts).unwrap();
        self.open = Some(Open { vfs, engine: weak, namespace, shutdown });
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the sizes of the store's staging and segment files. Requires a real disk.
    pub fn store_files(&self) -> Vec<u64> {
        let mut folders = vec![self.path("store/staging"), self.path("store/segments")];
        let mut lengths = Vec::new();
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(folder).unwrap() {
                let entry = entry.unwrap();
                if entry.file_type().unwrap().is_dir() {
                    folders.push(entry.path());
                } else {
                    lengths.push(entry.metadata().unwrap().len());
                }
            }
        }

        lengths
    }

    /// Opens the engine, retrying while the thread that dropped it last is still closing its files.
    fn open_engine(&self) -> EmbeddedEngine {
        let start = Instant::now();
        let pace = Shutdown::default();
        loop {
            match EmbeddedEngine::open(&self.path("meta"), 1 << 20) {
                Err(error) if error.to_string().contains("in use") => {
                    assert!(start.elapsed() < TIMEOUT, "{error}");
                    assert!(!pace.wait(Duration::from_millis(1)));
                }
                opened => return opened.unwrap(),
            }
        }
    }

    /// Drops all in-memory state, and waits for the threads to exit.
    fn drop_open_state(&mut self) {
        let Some(Open { vfs, engine, namespace, shutdown }) = self.open.take() else { return };
        vfs.shared.commit_queue.abandon();
        shutdown.trigger();
        drop((vfs, namespace));

        // The simulated disk keeps a reference to its engine.
        let own_references = usize::from(matches!(&self.disk, Disk::Simulated(..)));
        let start = Instant::now();
        let pace = Shutdown::default();
        while engine.strong_count() > own_references {
            assert!(start.elapsed() < TIMEOUT, "a thread did not exit");
            assert!(!pace.wait(Duration::from_millis(1)));
        }
    }

    /// Shuts the volume down cleanly.
    pub fn close(&mut self) {
        self.vfs().close().unwrap();
        self.namespace().engine().persist().unwrap();
        self.drop_open_state();
    }

    pub fn reopen(&mut self) {
        self.close();
        self.open();
    }

    /// Simulates a kill and reopens. Writes handed to the operating system survive.
    pub fn kill(&mut self) {
        self.drop_open_state();
        if let Disk::Simulated(_, engine) = &mut self.disk {
            *engine = Arc::new(engine.after_kill());
        }
        self.open();
    }

    /// Simulates a power cut and reopens.
    pub fn cut_power(&mut self, random: &mut fastrand::Rng) {
        self.disk().unwrap().cut();
        self.drop_open_state();
        let Disk::Simulated(disk, engine) = &mut self.disk else { unreachable!() };
        disk.crash(random);
        *engine = Arc::new(engine.after_cut(random));
        self.open();
    }
}

impl Drop for TestVolume {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.drop_open_state();
        }
    }
}
