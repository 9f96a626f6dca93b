//! An in-memory disk for crash tests.
//!
//! The disk keeps two versions of each file and of the namespace: the one that reads see, and the
//! durable one. A change is pending until its file or directory is synced. At a power cut, each
//! pending change is applied, torn or lost at random.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::ThreadId;

use cairnfs_base::runtime::DiskSpace;
use parking_lot::Mutex;

use super::disk::{Disk, DiskFile, FileStat, OpenMode, Region};

/// The unit of atomic writes, in bytes.
const SECTOR: usize = 512;

/// A change to a file's data that has not been synced yet.
#[derive(Debug, Clone)]
enum Change {
    Write { offset: u64, data: Vec<u8> },
    SetLen(u64),
    Punch { offset: u64, len: u64 },
}

/// A change to a directory that has not been synced yet.
#[derive(Debug, Clone)]
enum NameChange {
    Create { path: PathBuf, inode: u64 },
    Rename { from: PathBuf, to: PathBuf, inode: u64 },
    Remove(PathBuf),
}

/// The effect of a power cut on one pending change.
enum CrashOutcome {
    Lost,
    /// Applied in part. A change that cannot be torn is applied in full.
    Torn,
    Applied,
}

impl CrashOutcome {
    fn random(rng: &mut fastrand::Rng) -> Self {
        match rng.u8(0..3) {
            0 => Self::Lost,
            1 => Self::Torn,
            _ => Self::Applied,
        }
    }
}

/// A simulated file: the bytes that a read sees, those that survive a crash, and the changes
/// between them.
#[derive(Debug, Default)]
struct Inode {
    bytes: Vec<u8>,
    durable: Vec<u8>,
    pending: Vec<Change>,
}

#[derive(Debug, Default)]
struct State {
    inodes: HashMap<u64, Inode>,
    /// The inode of each name, as a lookup sees it.
    names: BTreeMap<PathBuf, u64>,
    /// The names that survive a crash.
    durable_names: BTreeMap<PathBuf, u64>,
    /// The changes to `names` that have not reached `durable_names` yet, oldest first.
    pending_names: Vec<NameChange>,
    /// The number of syncs so far.
    syncs: u64,
    /// The number of the sync at which the power is cut.
    cut_at: Option<u64>,
    /// The power is off, so every operation fails.
    is_off: bool,
    /// Every sync fails, although the power is on.
    fails_syncs: bool,
    /// Writes fail with `StorageFull`.
    is_full: bool,
    /// The space that other programs use.
    occupied_bytes: u64,
    /// The start offset of each `uncache` call.
    uncached: Vec<u64>,
    /// The threads that closed unlinked files.
    freed_by: Vec<ThreadId>,
}

/// A simulated disk. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
    /// Every write passes through this lock, so holding it stalls them.
    write_gate: Arc<Mutex<()>>,
}

#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    inode: u64,
}

fn power_off_error() -> io::Error {
    io::Error::other("the power is off")
}

fn apply_data_change(bytes: &mut Vec<u8>, change: &Change) {
    match change {
        Change::Write { offset, data } => {
            let end = *offset as usize + data.len();
            if bytes.len() < end {
                bytes.resize(end, 0);
            }
            bytes[*offset as usize..end].copy_from_slice(data);
        }
        Change::SetLen(len) => bytes.resize(*len as usize, 0),
        Change::Punch { offset, len } => {
            let end = ((offset + len) as usize).min(bytes.len());
            bytes[(*offset as usize).min(end)..end].fill(0);
        }
    }
}

/// Applies a torn write: the new length is persisted, but only some of the sectors.
fn apply_torn(bytes: &mut Vec<u8>, offset: usize, data: &[u8], rng: &mut fastrand::Rng) {
    bytes.resize(bytes.len().max(offset + data.len()), 0);
    for (number, sector) in data.chunks(SECTOR).enumerate() {
        if rng.bool() {
            let start = offset + number * SECTOR;
            bytes[start..start + sector.len()].copy_from_slice(sector);
        }
    }
}

fn apply_name_change(names: &mut BTreeMap<PathBuf, u64>, change: &NameChange) {
    match change {
        NameChange::Create { path, inode } => {
            names.insert(path.clone(), *inode);
        }
        NameChange::Rename { from, to, inode } => {
            names.remove(from);
            names.insert(to.clone(), *inode);
        }
        NameChange::Remove(path) => {
            names.remove(path);
        }
    }
}

impl NameChange {
    fn touches(&self, dir: &Path) -> bool {
        let inside = |path: &Path| path.parent() == Some(dir);
        match self {
            Self::Create { path, .. } | Self::Remove(path) => inside(path),
            Self::Rename { from, to, .. } => inside(from) || inside(to),
        }
    }
}

impl State {
    fn check_power(&self) -> io::Result<()> {
        if self.is_off { Err(power_off_error()) } else { Ok(()) }
    }

    /// Counts a sync and returns whether it takes effect. A scheduled power cut happens either just
    /// before or just after it.
    fn begin_sync(&mut self) -> io::Result<bool> {
        self.check_power()?;
        self.syncs += 1;
        if self.fails_syncs {
            return Err(io::Error::other("the disk failed a sync"));
        }
        self.is_off = self.cut_at == Some(self.syncs);
        // Alternate between the two: a cut at an even-numbered sync comes just after it.
        Ok(!self.is_off || self.syncs.is_multiple_of(2))
    }

    /// Fails if the power was cut at this sync, even if the sync has taken effect.
    fn end_sync(&self) -> io::Result<()> {
        self.check_power()
    }
}

impl SimDisk {
    /// Blocks all writes until the guard is dropped.
    pub fn stall_writes(&self) -> parking_lot::MutexGuard<'_, ()> {
        self.write_gate.lock()
    }

    /// Returns the start offsets of all `uncache` calls.
    pub fn uncached(&self) -> Vec<u64> {
        self.state.lock().uncached.clone()
    }

    /// Returns the threads that have closed a file after it was unlinked.
    pub fn freed_by(&self) -> Vec<ThreadId> {
        self.state.lock().freed_by.clone()
    }

    /// Returns the number of file and directory syncs attempted while the power was on.
    pub fn syncs(&self) -> u64 {
        self.state.lock().syncs
    }

    /// Schedules a power cut at the `n`th sync, counting from 1.
    pub fn cut_at(&self, n: u64) {
        self.state.lock().cut_at = Some(n);
    }

    /// Cancels the scheduled power cut.
    pub fn disarm(&self) {
        self.state.lock().cut_at = None;
    }

    /// Cuts the power immediately.
    pub fn cut(&self) {
        self.state.lock().is_off = true;
    }

    /// Simulates a sync of a file whose data is not stored on this disk.
    pub fn sync(&self, path: &Path) -> io::Result<()> {
        self.sync_dir(path)
    }

    pub fn is_off(&self) -> bool {
        self.state.lock().is_off
    }

    /// Sets whether syncs fail while the power is on.
    pub fn fail_syncs(&self, failing: bool) {
        self.state.lock().fails_syncs = failing;
    }

    /// Sets whether writes fail with `StorageFull`.
    pub fn fill(&self, full: bool) {
        self.state.lock().is_full = full;
    }

    /// Sets the space that other programs use. It lowers the reported free space, but fails no
    /// write.
    pub fn occupy(&self, bytes: u64) {
        self.state.lock().occupied_bytes = bytes;
    }

    pub fn exists(&self, path: &Path) -> bool {
        self.state.lock().names.contains_key(path)
    }

    pub fn names(&self) -> Vec<PathBuf> {
        self.state.lock().names.keys().cloned().collect()
    }

    /// Simulates a power cycle, keeping a random part of the unsynced changes.
    pub fn crash(&self, rng: &mut fastrand::Rng) {
        let mut state = self.state.lock();
        let state = &mut *state;
        for inode in state.inodes.values_mut() {
            for change in std::mem::take(&mut inode.pending) {
                match (CrashOutcome::random(rng), change) {
                    (CrashOutcome::Lost, _) => {}
                    (CrashOutcome::Torn, Change::Write { offset, data }) => {
                        apply_torn(&mut inode.durable, offset as usize, &data, rng);
                    }
                    (_, change) => apply_data_change(&mut inode.durable, &change),
                }
            }
            inode.bytes.clone_from(&inode.durable);
        }

        for change in std::mem::take(&mut state.pending_names) {
            match (CrashOutcome::random(rng), &change) {
                (CrashOutcome::Lost, _) => {}
                // A torn rename leaves both names.
                (CrashOutcome::Torn, NameChange::Rename { to, inode, .. }) => {
                    state.durable_names.insert(to.clone(), *inode);
                }
                _ => apply_name_change(&mut state.durable_names, &change),
            }
        }

        state.names.clone_from(&state.durable_names);
        state.is_off = false;
        state.cut_at = None;
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.check_power()?;
        let inode = match (state.names.get(path), mode) {
            (Some(_), OpenMode::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Some(inode), _) => *inode,
            (None, OpenMode::CreateNew) => {
                let inode = state.inodes.len() as u64;
                state.inodes.insert(inode, Inode::default());
                state.names.insert(path.to_owned(), inode);
                state.pending_names.push(NameChange::Create { path: path.to_owned(), inode });
                inode
            }
            (None, _) => return Err(io::ErrorKind::NotFound.into()),
        };
        Ok(Arc::new(SimFile { disk: self.clone(), inode }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.check_power()?;
        if state.names.contains_key(to) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }

        let inode = *state.names.get(from).ok_or(io::ErrorKind::NotFound)?;
        let change = NameChange::Rename { from: from.to_owned(), to: to.to_owned(), inode };
        apply_name_change(&mut state.names, &change);
        state.pending_names.push(change);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.check_power()?;
        state.names.remove(path).ok_or(io::ErrorKind::NotFound)?;
        state.pending_names.push(NameChange::Remove(path.to_owned()));
        Ok(())
    }

    fn make_dir(&self, _: &Path) -> io::Result<()> {
        self.state.lock().check_power()
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.begin_sync()? {
            let pending = std::mem::take(&mut state.pending_names);
            let (synced, later): (Vec<_>, Vec<_>) =
                pending.into_iter().partition(|change| change.touches(path));
            state.pending_names = later;
            for change in &synced {
                apply_name_change(&mut state.durable_names, change);
            }
        }
        state.end_sync()
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let state = self.state.lock();
        state.check_power()?;
        let mut names: Vec<String> = state
            .names
            .keys()
            .filter_map(|name| name.strip_prefix(path).ok()?.iter().next()?.to_str())
            .map(str::to_owned)
            .collect();
        names.dedup();
        Ok(names)
    }

    fn space(&self, _: &Path) -> io::Result<DiskSpace> {
        let available = (1_u64 << 39).saturating_sub(self.state.lock().occupied_bytes);
        Ok(DiskSpace { capacity: 1 << 40, available })
    }
}

impl SimFile {
    /// Makes `change` visible to reads, and keeps it pending until the next sync.
    fn change(&self, change: Change) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        state.check_power()?;
        let inode = state.inodes.get_mut(&self.inode).ok_or(io::ErrorKind::NotFound)?;
        apply_data_change(&mut inode.bytes, &change);
        inode.pending.push(change);
        Ok(())
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        let mut state = self.disk.state.lock();
        if !state.names.values().any(|inode| *inode == self.inode) {
            state.freed_by.push(std::thread::current().id());
        }
    }
}

impl DiskFile for SimFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let state = self.disk.state.lock();
        state.check_power()?;
        let bytes = &state.inodes[&self.inode].bytes;
        let start = (offset as usize).min(bytes.len());
        let count = buf.len().min(bytes.len() - start);
        buf[..count].copy_from_slice(&bytes[start..start + count]);
        Ok(count)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        // Wait while a test stalls writes.
        drop(self.disk.stall_writes());
        if self.disk.state.lock().is_full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.change(Change::Write { offset, data: data.to_vec() })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.change(Change::SetLen(len))
    }

    fn stat(&self) -> io::Result<FileStat> {
        let state = self.disk.state.lock();
        state.check_power()?;
        let len = state.inodes[&self.inode].bytes.len() as u64;
        let links = state.names.values().filter(|inode| **inode == self.inode).count() as u64;
        Ok(FileStat { len, allocated: len, links })
    }

    fn reserve(&self, _: u64, _: u64) -> io::Result<()> {
        self.disk.state.lock().check_power()
    }

    fn punch(&self, offset: u64, len: u64) -> io::Result<()> {
        self.change(Change::Punch { offset, len })
    }

    fn seek(&self, offset: u64, region: Region) -> io::Result<Option<u64>> {
        let len = self.stat()?.len;
        // The disk does not track holes, so the only one is at the end of the file.
        Ok((offset < len).then_some(if region == Region::Hole { len } else { offset }))
    }

    fn uncache(&self, offset: u64, _: u64) -> io::Result<()> {
        self.disk.state.lock().uncached.push(offset);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        let takes_effect = state.begin_sync();
        if let Some(inode) = state.inodes.get_mut(&self.inode) {
            if takes_effect.as_ref().is_ok_and(|takes_effect| *takes_effect) {
                inode.durable.clone_from(&inode.bytes);
                inode.pending.clear();
            } else if takes_effect.is_err() && !state.is_off {
                // After a failed sync the kernel marks the dirty pages clean. Reads still see
                // them, but they are lost in a crash.
                state.inodes.entry(self.inode).or_default().pending.clear();
            }
        }

        takes_effect?;
        state.end_sync()
    }
}
