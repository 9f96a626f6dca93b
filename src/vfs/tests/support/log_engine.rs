//! An in-memory engine that logs its commits. A power cut keeps a prefix of the log that includes
//! everything persisted.

use std::ops::ControlFlow;
use std::path::Path;

use cairnfs_metadata::{Commit, Engine, MemoryEngine, MetadataError, Reader, Transaction};
use cairnfs_store::sim::SimDisk;
use parking_lot::Mutex;

type Writes = Vec<(Vec<u8>, Option<Vec<u8>>)>;

#[derive(Default, Clone)]
struct Log {
    commits: Vec<Writes>,
    persisted: usize,
}

pub struct LogEngine {
    inner: MemoryEngine,
    log: Mutex<Log>,
    disk: SimDisk,
}

fn power_off_error() -> MetadataError {
    MetadataError::Storage("the power is off".into())
}

impl LogEngine {
    pub fn new(disk: SimDisk) -> Self {
        Self { inner: MemoryEngine::default(), log: Mutex::default(), disk }
    }

    /// Returns the engine as recovered after a power cut.
    pub fn after_cut(&self, random: &mut fastrand::Rng) -> Self {
        let log = self.log.lock();
        let persisted_commits = log.persisted;
        let all_commits = log.commits.len();
        let kept = match random.u8(0..4) {
            0 => persisted_commits,
            1 => all_commits,
            _ => random.usize(persisted_commits..=all_commits),
        };
        self.replay(&log.commits[..kept])
    }

    /// Returns the engine as recovered after the process is killed.
    pub fn after_kill(&self) -> Self {
        let log = self.log.lock();
        let recovered = self.replay(&log.commits);
        recovered.log.lock().persisted = log.persisted;
        recovered
    }

    fn replay(&self, commits: &[Writes]) -> Self {
        let recovered = Self::new(self.disk.clone());
        let mut tx = recovered.inner.begin().unwrap();
        for (key, value) in commits.iter().flatten() {
            match value {
                Some(value) => tx.put(key, value),
                None => tx.delete(key),
            }
        }
        assert_eq!(tx.commit().unwrap(), Commit::Done);
        *recovered.log.lock() = Log { commits: commits.to_vec(), persisted: commits.len() };
        recovered
    }
}

impl Engine for LogEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, MetadataError> {
        self.inner.get(key)
    }

    fn snapshot(&self) -> Result<Box<dyn Reader + '_>, MetadataError> {
        self.inner.snapshot()
    }

    fn begin(&self) -> Result<Box<dyn Transaction + '_>, MetadataError> {
        Ok(Box::new(LoggedTransaction {
            engine: self,
            inner: self.inner.begin()?,
            writes: Vec::new(),
        }))
    }

    fn persist(&self) -> Result<(), MetadataError> {
        let commits = self.log.lock().commits.len();
        // A sync point at which the power may be cut.
        self.disk.sync(Path::new("/volume/meta")).map_err(|_| power_off_error())?;
        let mut log = self.log.lock();
        log.persisted = log.persisted.max(commits);
        Ok(())
    }
}

struct LoggedTransaction<'e> {
    engine: &'e LogEngine,
    inner: Box<dyn Transaction + 'e>,
    writes: Writes,
}

impl Reader for LoggedTransaction<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, MetadataError> {
        self.inner.get(key)
    }

    fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), MetadataError> {
        self.inner.scan(start, end, visit)
    }
}

impl Transaction for LoggedTransaction<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.writes.push((key.to_vec(), Some(value.to_vec())));
        self.inner.put(key, value);
    }

    fn delete(&mut self, key: &[u8]) {
        self.writes.push((key.to_vec(), None));
        self.inner.delete(key);
    }

    fn commit(self: Box<Self>) -> Result<Commit, MetadataError> {
        // Hold the lock, so that the log order matches the order in which commits become visible.
        let mut log = self.engine.log.lock();
        if self.engine.disk.is_off() {
            return Err(power_off_error());
        }

        let outcome = self.inner.commit()?;
        if outcome == Commit::Done && !self.writes.is_empty() {
            log.commits.push(self.writes);
        }
        Ok(outcome)
    }
}
