//! Temporary storage for the payloads of blocked requests.
//!
//! A request that has to wait, such as a FUSE write, needs a copy of its data until it can go on.
//! These payloads stay in memory up to a limit. The rest spill to an unnamed file, which a crash
//! cannot leave behind. The file is divided into equal *slots*, each of which holds one payload.

use std::borrow::Cow;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

/// Size of a slot in the spill file, which holds one FUSE write.
const SLOT_BYTES: u64 = 1 << 20;
/// Maximum number of slots.
const MAX_SLOTS: u64 = 16_384;
/// Temporary file name for filesystems without `O_TMPFILE`.
const FALLBACK_NAME: &str = "waiting";

#[derive(Default)]
struct State {
    /// The total size of the payloads in memory.
    memory_bytes: usize,
    /// The spill file, which exists only while a slot is in use.
    file: Option<Arc<File>>,
    /// Slots available for reuse.
    free_slots: Vec<u64>,
    /// Number of slots allocated, including the free ones.
    slots: u64,
}

/// Holds the payloads of blocked requests.
pub struct Spool {
    dir: PathBuf,
    memory_limit: usize,
    state: Mutex<State>,
}

enum Storage {
    Memory(Vec<u8>),
    File { file: Arc<File>, slot: u64, len: usize },
}

/// A spooled payload. Dropping it frees its space.
pub struct Held {
    spool: Arc<Spool>,
    storage: Storage,
}

/// Creates a file without a name in `dir`.
fn create_unnamed_file(dir: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).mode(0o600);
    let flag = rustix::fs::OFlags::TMPFILE.bits().cast_signed();
    if let Ok(file) = options.clone().custom_flags(flag).open(dir) {
        return Ok(file);
    }

    let path = dir.join(FALLBACK_NAME);
    let file = options.create(true).truncate(true).open(&path)?;
    std::fs::remove_file(path)?;
    Ok(file)
}

impl Spool {
    /// Creates a spool that holds up to `memory_limit` bytes in memory and spills to `dir`.
    #[must_use]
    pub fn new(dir: &Path, memory_limit: usize) -> Arc<Self> {
        Arc::new(Self { dir: dir.to_owned(), memory_limit, state: Mutex::default() })
    }

    /// Copies `bytes` into memory, or returns `None` if that would exceed the limit.
    #[must_use]
    pub fn in_memory(self: &Arc<Self>, bytes: &[u8]) -> Option<Held> {
        let mut state = self.state.lock();
        if state.memory_bytes + bytes.len() > self.memory_limit {
            return None;
        }
        state.memory_bytes += bytes.len();
        drop(state);
        Some(Held { spool: Arc::clone(self), storage: Storage::Memory(bytes.to_vec()) })
    }

    /// Copies `bytes` to the spill file.
    ///
    /// # Errors
    /// `StorageFull` if all slots are in use, `InvalidInput` for more than 1 MiB, or an I/O error.
    pub fn on_disk(self: &Arc<Self>, bytes: &[u8]) -> io::Result<Held> {
        if bytes.len() as u64 > SLOT_BYTES {
            return Err(io::ErrorKind::InvalidInput.into());
        }

        let mut state = self.state.lock();
        let file = if let Some(file) = &state.file {
            Arc::clone(file)
        } else {
            Arc::clone(state.file.insert(Arc::new(create_unnamed_file(&self.dir)?)))
        };

        let slot = match state.free_slots.pop() {
            Some(slot) => slot,
            None if state.slots == MAX_SLOTS => return Err(io::ErrorKind::StorageFull.into()),
            None => {
                state.slots += 1;
                state.slots - 1
            }
        };
        drop(state);

        let storage = Storage::File { file: Arc::clone(&file), slot, len: bytes.len() };
        // If the write fails, dropping `held` frees the slot.
        let held = Held { spool: Arc::clone(self), storage };
        held.write_to_slot(bytes)?;
        Ok(held)
    }

    /// Returns the bytes held in memory and the number of disk slots in use.
    #[must_use]
    pub fn held(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.memory_bytes as u64, state.slots - state.free_slots.len() as u64)
    }
}

impl Held {
    fn write_to_slot(&self, bytes: &[u8]) -> io::Result<()> {
        match &self.storage {
            Storage::Memory(_) => Ok(()),
            Storage::File { file, slot, .. } => file.write_all_at(bytes, slot * SLOT_BYTES),
        }
    }

    /// Returns the payload, reading it from disk if it was spilled.
    ///
    /// # Errors
    /// Fails if the spill file cannot be read.
    pub fn bytes(&self) -> io::Result<Cow<'_, [u8]>> {
        match &self.storage {
            Storage::Memory(bytes) => Ok(Cow::Borrowed(bytes)),
            Storage::File { file, slot, len } => {
                let mut bytes = vec![0; *len];
                file.read_exact_at(&mut bytes, slot * SLOT_BYTES)?;
                Ok(Cow::Owned(bytes))
            }
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let mut state = self.spool.state.lock();
        match &self.storage {
            Storage::Memory(bytes) => {
                debug_assert!(
                    state.memory_bytes >= bytes.len(),
                    "more memory is freed than was counted"
                );
                state.memory_bytes -= bytes.len();
            }
            Storage::File { slot, .. } => {
                debug_assert!(*slot < state.slots, "the slot outlived its spill file");
                state.free_slots.push(*slot);
                if state.free_slots.len() as u64 == state.slots {
                    // Close the empty spill file to free its disk space.
                    *state = State { memory_bytes: state.memory_bytes, ..State::default() };
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spool_memory_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool::new(dir.path(), 3 << 20);
        let piece = |n: u8| vec![n; 1 << 20];
        let hold = |n| match spool.in_memory(&piece(n)) {
            Some(held) => held,
            None => spool.on_disk(&piece(n)).unwrap(),
        };
        let mut held: Vec<Held> = (0..20).map(hold).collect();
        assert_eq!(spool.held(), (3 << 20, 17));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "the spool file is unlinked");

        for (n, held) in held.iter().enumerate() {
            assert!(held.bytes().unwrap() == piece(u8::try_from(n).unwrap()));
        }
        held.drain(2..12);
        assert_eq!(spool.held(), (2 << 20, 8));

        // Memory is used first, then the freed slots.
        held.extend((30..35).map(hold));
        assert_eq!((spool.held(), spool.state.lock().slots), ((3 << 20, 12), 17));
        assert!(held[14].bytes().unwrap() == piece(34) && held[5].bytes().unwrap() == piece(15));
        assert!(spool.on_disk(&vec![0; (1 << 20) + 1]).is_err());
        held.clear();
        assert_eq!(spool.held(), (0, 0));
        assert!(spool.state.lock().file.is_none());
    }
}
