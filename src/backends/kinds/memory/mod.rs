//! An in-memory backend with fault injection, for tests.
//!
//! [`MemoryBackend`] keeps blocks and names (mutable pointers to CIDs) in maps. Every call is first
//! counted, then delayed and failed as the test has configured. Other methods change the stored
//! data directly, to simulate a disk that loses or corrupts blocks.

use std::collections::{BTreeMap, HashMap};
use std::ops::{Bound, Range};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::{Block, Cid};
use parking_lot::Mutex;

use crate::backend::{Backend, Capabilities, Layout, ListPage, Presence, Usage};
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};
use crate::operation::Operation;

/// An in-memory backend for tests. It can simulate latency, a full or read-only disk, outages, data
/// loss and corruption.
#[derive(Debug)]
pub struct MemoryBackend {
    name: String,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Blocks keyed by CID string, which also serves as the listing cursor.
    blocks: BTreeMap<String, Block>,
    names: BTreeMap<String, Cid>,
    /// CIDs in the order in which they were first stored.
    insertion_order: Vec<Cid>,
    capacity: Option<u64>,
    /// Bytes that count as used in addition to the blocks.
    extra_used_bytes: u64,
    read_only: bool,
    durable: bool,
    domain: Option<String>,
    /// The smallest leaf (a block of file data), in bytes, for which streaming uploads are offered.
    leaves_from: Option<u64>,
    delay: Option<Duration>,
    faults: HashMap<Operation, Fault>,
    calls: HashMap<Operation, u64>,
    /// If set, selects the entries that listings omit.
    omission_rng: Option<fastrand::Rng>,
}

/// An error that is injected into the calls of one operation.
#[derive(Debug)]
struct Fault {
    kind: ErrorKind,
    /// The number of calls that will still fail. `None` means all of them, until
    /// [`MemoryBackend::heal`].
    remaining: Option<u64>,
}

impl State {
    /// Decides whether a listing includes the next entry. While omissions are enabled, one entry in
    /// three is dropped at random.
    fn includes_next_entry(&mut self) -> bool {
        self.omission_rng.as_mut().is_none_or(|random| random.u8(0..3) > 0)
    }

    fn used_bytes(&self) -> u64 {
        self.extra_used_bytes
            + self.blocks.values().map(|block| block.data.len() as u64).sum::<u64>()
    }
}

impl MemoryBackend {
    /// Creates an empty backend whose failure domain is `memory:NAME`.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), state: Mutex::new(State::default()) }
    }

    /// Makes every operation fail with `kind`, or clears all injected errors if it is `None`.
    pub fn fail_with(&self, kind: Option<ErrorKind>) {
        match kind {
            Some(kind) => self.fail_all(kind),
            None => self.state.lock().faults.clear(),
        }
    }

    /// Makes every `operation` fail until [`Self::heal`].
    pub fn fail(&self, operation: Operation, kind: ErrorKind) {
        self.state.lock().faults.insert(operation, Fault { kind, remaining: None });
    }

    /// Makes the next `times` calls of `operation` fail.
    pub fn fail_times(&self, operation: Operation, kind: ErrorKind, times: u64) {
        self.state.lock().faults.insert(operation, Fault { kind, remaining: Some(times) });
    }

    /// Makes every operation fail until [`Self::heal`].
    pub fn fail_all(&self, kind: ErrorKind) {
        for operation in Operation::ALL {
            self.fail(operation, kind);
        }
    }

    /// Makes listings silently omit a random third of their entries, different on each call.
    pub fn leave_out(&self, seed: u64) {
        self.state.lock().omission_rng = Some(fastrand::Rng::with_seed(seed));
    }

    /// Clears all faults, delays and limits. Does not restore lost or corrupt blocks.
    pub fn heal(&self) {
        let mut state = self.state.lock();
        state.faults.clear();
        state.omission_rng = None;
        state.delay = None;
        state.capacity = None;
        state.read_only = false;
    }

    /// Delays every call by `delay`, measured on tokio's clock.
    pub fn set_delay(&self, delay: Option<Duration>) {
        self.state.lock().delay = delay;
    }

    /// Counts `bytes` as used in addition to the stored blocks.
    pub fn hold(&self, bytes: u64) {
        self.state.lock().extra_used_bytes = bytes;
    }

    /// Returns the free space in bytes, or `None` if the capacity is unlimited.
    pub fn free_space(&self) -> Option<u64> {
        let state = self.state.lock();
        state.capacity.map(|capacity| capacity.saturating_sub(state.used_bytes()))
    }

    /// Sets the capacity in bytes. Puts that would exceed it fail with `Full`.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().capacity = bytes;
    }

    /// Sets whether writes fail with `ReadOnly`.
    pub fn set_read_only(&self, read_only: bool) {
        self.state.lock().read_only = read_only;
    }

    /// Sets whether the backend reports itself as durable, so that replication tests can treat it
    /// as a disk.
    pub fn set_durable(&self, durable: bool) {
        self.state.lock().durable = durable;
    }

    /// Sets the minimum leaf length for streaming uploads, or disables them with `None`.
    pub fn set_leaves_from(&self, len: Option<u64>) {
        self.state.lock().leaves_from = len;
    }

    /// Overrides the failure domain.
    pub fn set_domain(&self, domain: impl Into<String>) {
        self.state.lock().domain = Some(domain.into());
    }

    /// Flips a bit of a stored block, or appends a byte to an empty one. Returns `false` if the
    /// block is not stored.
    pub fn corrupt(&self, cid: &Cid) -> bool {
        let mut state = self.state.lock();
        let Some(Block { data, .. }) = state.blocks.get_mut(&cid.to_string()) else { return false };
        let mut bytes = data.to_vec();
        match bytes.first_mut() {
            Some(first) => *first ^= 1,
            None => bytes.push(0),
        }
        *data = bytes.into();
        true
    }

    /// Truncates a stored block to `len` bytes. Returns `false` if the block is not stored.
    pub fn truncate(&self, cid: &Cid, len: usize) -> bool {
        let mut state = self.state.lock();
        let Some(Block { data, .. }) = state.blocks.get_mut(&cid.to_string()) else { return false };
        data.truncate(len);
        true
    }

    /// Drops a block to simulate data loss. Returns `false` if the block was not stored.
    pub fn lose(&self, cid: &Cid) -> bool {
        self.state.lock().blocks.remove(&cid.to_string()).is_some()
    }

    /// Drops all blocks and names to simulate a replaced disk.
    pub fn lose_all(&self) {
        let mut state = self.state.lock();
        state.blocks.clear();
        state.names.clear();
    }

    /// Returns the CIDs in the order in which they were first stored, including lost ones.
    pub fn stored(&self) -> Vec<Cid> {
        self.state.lock().insertion_order.clone()
    }

    /// Returns whether the block is stored, ignoring injected faults.
    pub fn contains(&self, cid: &Cid) -> bool {
        self.state.lock().blocks.contains_key(&cid.to_string())
    }

    /// Returns the number of stored blocks.
    pub fn len(&self) -> usize {
        self.state.lock().blocks.len()
    }

    /// Returns whether no block is stored.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns how many times `operation` was called, including failed calls.
    pub fn calls(&self, operation: Operation) -> u64 {
        self.state.lock().calls.get(&operation).copied().unwrap_or(0)
    }

    /// Counts the call, applies the delay and returns any injected error.
    async fn begin_call(&self, operation: Operation) -> Result<()> {
        let delay = {
            let mut state = self.state.lock();
            *state.calls.entry(operation).or_insert(0) += 1;
            state.delay
        };
        if let Some(delay) = delay {
            tokio::time::sleep(delay).await;
        }

        let mut state = self.state.lock();
        if let Some(fault) = state.faults.get_mut(&operation)
            && fault.remaining != Some(0)
        {
            if let Some(remaining) = &mut fault.remaining {
                *remaining -= 1;
            }
            return Err(self.injected_error(operation, fault.kind));
        }

        if state.read_only && operation.writes() {
            let message = format!("memory:{} is read-only", self.name);
            return Err(BackendError::new(ErrorKind::ReadOnly, message));
        }
        Ok(())
    }

    fn injected_error(&self, operation: Operation, kind: ErrorKind) -> BackendError {
        let message = format!("memory:{} was told to fail {}", self.name, operation.as_str());
        BackendError::new(kind, message)
    }

    /// Stores a block, unless one of the same length is already stored under its CID.
    fn store(&self, block: &Block) -> Result<()> {
        check::block(block)?;
        let mut state = self.state.lock();
        let key = block.cid.to_string();
        if state.blocks.get(&key).is_some_and(|stored| stored.data.len() == block.data.len()) {
            return Ok(());
        }

        let len = block.data.len() as u64;
        if state.capacity.is_some_and(|capacity| state.used_bytes() + len > capacity) {
            let message = format!("memory:{} is full", self.name);
            return Err(BackendError::new(ErrorKind::Full, message));
        }

        if state.blocks.insert(key, block.clone()).is_none() {
            state.insertion_order.push(block.cid);
        }
        Ok(())
    }
}

#[async_trait]
impl Backend for MemoryBackend {
    fn kind(&self) -> &'static str {
        "memory"
    }

    fn location(&self) -> String {
        format!("memory:{}", self.name)
    }

    fn capabilities(&self) -> Capabilities {
        let state = self.state.lock();
        Capabilities {
            layout: Layout::Blocks,
            range_reads: true,
            list: true,
            delete: true,
            verifies: false,
            durable: state.durable,
            read_only: state.read_only,
            failure_domain: state.domain.clone().unwrap_or_else(|| format!("memory:{}", self.name)),
            parallel_puts: 8,
        }
    }

    async fn put(&self, block: &Block) -> Result<()> {
        self.begin_call(Operation::Put).await?;
        self.store(block)
    }

    async fn put_many(&self, blocks: &[Block]) -> Result<()> {
        self.begin_call(Operation::PutMany).await?;
        blocks.iter().try_for_each(|block| self.store(block))
    }

    fn leaves_from(&self) -> Option<u64> {
        self.state.lock().leaves_from
    }

    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes> {
        self.begin_call(Operation::Get).await?;
        let state = self.state.lock();
        let Some(Block { data, .. }) = state.blocks.get(&cid.to_string()) else {
            let message = format!("memory:{} has no block {cid}", self.name);
            return Err(BackendError::new(ErrorKind::NotFound, message));
        };
        let range = check::range(cid, range, data.len() as u64)?;
        Ok(data.slice(range.start as usize..range.end as usize))
    }

    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        self.begin_call(Operation::Presence).await?;
        let state = self.state.lock();
        let presence_of = |cid: &Cid| match state.blocks.get(&cid.to_string()) {
            Some(block) => Presence::Present(block.data.len() as u64),
            None => Presence::Absent,
        };
        Ok(cids.iter().map(presence_of).collect())
    }

    async fn delete(&self, cid: &Cid) -> Result<()> {
        self.begin_call(Operation::Delete).await?;
        self.state.lock().blocks.remove(&cid.to_string());
        Ok(())
    }

    async fn delete_many(&self, cids: &[Cid]) -> Result<()> {
        self.begin_call(Operation::DeleteMany).await?;
        let mut state = self.state.lock();
        for cid in cids {
            state.blocks.remove(&cid.to_string());
        }
        Ok(())
    }

    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage> {
        self.begin_call(Operation::List).await?;
        let mut state = self.state.lock();
        let start = from.map_or(Bound::Unbounded, Bound::Excluded);
        let mut rest = state.blocks.range::<str, _>((start, Bound::Unbounded));
        let page: Vec<_> = rest.by_ref().take(limit.max(1)).collect();
        let next = match page.last() {
            Some(&(last_key, _)) if rest.next().is_some() => Some(last_key.clone()),
            _ => None,
        };

        let mut blocks: Vec<_> =
            page.iter().map(|(_, block)| (block.cid, block.data.len() as u64)).collect();
        blocks.retain(|_| state.includes_next_entry());
        Ok(ListPage { blocks, next })
    }

    async fn put_name(&self, name: &str, cid: &Cid) -> Result<()> {
        self.begin_call(Operation::PutName).await?;
        check::name(name)?;
        self.state.lock().names.insert(name.to_owned(), *cid);
        Ok(())
    }

    async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>> {
        self.begin_call(Operation::Names).await?;
        let mut state = self.state.lock();
        let mut names: Vec<_> = state
            .names
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
            .take_while(|(name, _)| name.starts_with(prefix))
            .map(|(name, cid)| (name.clone(), *cid))
            .collect();
        names.retain(|_| state.includes_next_entry());
        Ok(names)
    }

    async fn delete_name(&self, name: &str) -> Result<()> {
        self.begin_call(Operation::DeleteName).await?;
        check::name(name)?;
        self.state.lock().names.remove(name);
        Ok(())
    }

    async fn usage(&self) -> Result<Usage> {
        self.begin_call(Operation::Usage).await?;
        let state = self.state.lock();
        let used = state.used_bytes();
        Ok(Usage {
            used_bytes: Some(used),
            capacity_bytes: state.capacity,
            available_bytes: state.capacity.map(|capacity| capacity.saturating_sub(used)),
        })
    }

    async fn probe(&self) -> Result<()> {
        self.begin_call(Operation::Probe).await
    }
}
