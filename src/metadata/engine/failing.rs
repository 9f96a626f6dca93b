//! An in-memory engine with injectable failures and backpressure.

use std::ops::ControlFlow;

use parking_lot::{Condvar, Mutex};

use super::memory::MemoryEngine;
use super::traits::{Commit, Engine, Reader, Transaction};
use crate::error::MetadataError;

/// The operation that fails next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fails {
    /// The commit that follows this many successful ones.
    Commit(u32),
    Snapshot,
    /// Reading this key in a snapshot.
    Read(Vec<u8>),
}

#[derive(Default)]
struct Plan {
    fails: Option<Fails>,
    /// Whether the failure persists until healed, instead of occurring once.
    permanent: bool,
    /// Whether `admit` blocks.
    behind: bool,
    /// The number of callers inside `admit`.
    waiting: u32,
}

#[derive(Default)]
pub struct FailingEngine {
    inner: MemoryEngine,
    plan: Mutex<Plan>,
    changed: Condvar,
}

impl FailingEngine {
    pub fn fail(&self, fails: Fails, permanent: bool) {
        let mut plan = self.plan.lock();
        plan.fails = Some(fails);
        plan.permanent = permanent;
    }

    pub fn heal(&self) {
        self.plan.lock().fails = None;
    }

    /// While set, callers of `admit` block.
    pub fn behind(&self, behind: bool) {
        self.plan.lock().behind = behind;
        self.changed.notify_all();
    }

    pub fn wait_for_waiting(&self, count: u32) {
        let mut plan = self.plan.lock();
        self.changed.wait_while(&mut plan, |plan| plan.waiting < count);
    }

    fn check(&self, operation: &Fails) -> Result<(), MetadataError> {
        let mut plan = self.plan.lock();
        if plan.fails.as_ref() != Some(operation) {
            return Ok(());
        }
        if !plan.permanent {
            plan.fails = None;
        }
        Err(MetadataError::Storage("injected failure".into()))
    }

    fn check_commit(&self) -> Result<(), MetadataError> {
        if let Some(Fails::Commit(remaining @ 1..)) = &mut self.plan.lock().fails {
            *remaining -= 1;
            return Ok(());
        }
        self.check(&Fails::Commit(0))
    }
}

impl Engine for FailingEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, MetadataError> {
        self.inner.get(key)
    }

    fn snapshot(&self) -> Result<Box<dyn Reader + '_>, MetadataError> {
        self.check(&Fails::Snapshot)?;
        Ok(Box::new(FailingReader { engine: self, inner: self.inner.snapshot()? }))
    }

    fn begin(&self) -> Result<Box<dyn Transaction + '_>, MetadataError> {
        Ok(Box::new(FailingTransaction { engine: self, inner: self.inner.begin()? }))
    }

    fn persist(&self) -> Result<(), MetadataError> {
        self.inner.persist()
    }

    fn admit(&self) -> Result<(), MetadataError> {
        let mut plan = self.plan.lock();
        plan.waiting += 1;
        self.changed.notify_all();
        self.changed.wait_while(&mut plan, |plan| plan.behind);
        plan.waiting -= 1;
        Ok(())
    }
}

struct FailingReader<'e> {
    engine: &'e FailingEngine,
    inner: Box<dyn Reader + 'e>,
}

impl Reader for FailingReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, MetadataError> {
        self.engine.check(&Fails::Read(key.to_vec()))?;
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

struct FailingTransaction<'e> {
    engine: &'e FailingEngine,
    inner: Box<dyn Transaction + 'e>,
}

impl Reader for FailingTransaction<'_> {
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

impl Transaction for FailingTransaction<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.inner.put(key, value);
    }

    fn delete(&mut self, key: &[u8]) {
        self.inner.delete(key);
    }

    fn commit(self: Box<Self>) -> Result<Commit, MetadataError> {
        self.engine.check_commit()?;
        self.inner.commit()
    }
}
