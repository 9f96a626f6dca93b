//! A pool of reusable buffers for large blocks, ranges and packs.
//!
//! Fresh memory costs more than the read that fills it, because the kernel zeroes each page on
//! first touch (measured: 1.0 GB/s into new buffers, 7.7 GB/s into reused ones).
//!
//! Callers bound the buffers that they use. Before the pool allocates another, it frees idle ones
//! until all buffers together are within its limit. An idle buffer is also freed after a few
//! seconds.

use std::ops::{Deref, DerefMut};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

const MIB: usize = 1 << 20;
/// The alignment that direct I/O needs.
pub(crate) const ALIGNMENT: usize = 4096;
/// Buffers up to this size are allocated directly, because the allocator reuses their memory too.
const MAX_UNPOOLED: usize = 192 << 10;
/// The pool's limit until [`set_limit`] is called. It is the limit that the default memory budget
/// gives.
const DEFAULT_LIMIT: usize = 144 * MIB;
const MAX_IDLE_TIME: Duration = Duration::from_secs(3);

static POOL: Mutex<Pool> = Mutex::new(Pool::new(DEFAULT_LIMIT));

/// Returns the *size class* for `len` bytes, which is the capacity of their pooled buffer: a power
/// of two, plus space for overhead such as headers and alignment.
fn size_class(len: usize) -> usize {
    let with_overhead = |size: usize| size + size / 16 + MIB / 8;
    let size = len.next_power_of_two();
    // Use the next smaller class if its overhead has space for the excess. A block of 2 MiB plus a
    // header then needs no 4 MiB buffer.
    if len <= with_overhead(size / 2) { with_overhead(size / 2) } else { with_overhead(size) }
}

struct IdleBuffer {
    memory: Vec<u8>,
    since: Instant,
}

/// The idle buffers, and the accounting for those in use.
struct Pool {
    /// Oldest first.
    idle: Vec<IdleBuffer>,
    /// The capacity of all buffers, idle or in use.
    total_bytes: usize,
    limit_bytes: usize,
}

impl Pool {
    const fn new(limit_bytes: usize) -> Self {
        Self { idle: Vec::new(), total_bytes: 0, limit_bytes }
    }

    /// Returns the most recently used idle buffer of a size class. If there is none, adds `class`
    /// to the total and returns `None`, and the caller must allocate the buffer.
    fn take(&mut self, class: usize) -> Option<Vec<u8>> {
        if let Some(index) = self.idle.iter().rposition(|idle| idle.memory.capacity() == class) {
            return Some(self.idle.remove(index).memory);
        }
        self.total_bytes += class;
        None
    }

    /// Takes back a buffer that was handed out with the capacity `class`.
    fn put(&mut self, class: usize, memory: Vec<u8>, now: Instant) {
        debug_assert!(self.total_bytes >= class, "a buffer returns that the pool has not counted");
        // A buffer that has outgrown its class is never taken again, and expires.
        self.total_bytes = self.total_bytes - class + memory.capacity();
        self.idle.push(IdleBuffer { memory, since: now });
    }

    /// Removes the idle buffers that exceed the limit or their time. The caller frees them after
    /// unlocking the pool.
    fn trim(&mut self, now: Instant) -> Vec<IdleBuffer> {
        let mut count = 0;
        for idle in &self.idle {
            if self.total_bytes <= self.limit_bytes && now - idle.since < MAX_IDLE_TIME {
                break;
            }
            self.total_bytes -= idle.memory.capacity();
            count += 1;
        }
        self.idle.drain(..count).collect()
    }
}

/// Sets the total size of all buffers, idle or in use, above which idle ones are freed.
pub fn set_limit(bytes: usize) {
    POOL.lock().limit_bytes = bytes;
}

pub fn limit() -> usize {
    POOL.lock().limit_bytes
}

/// Frees the buffers that have not been used recently, or exceed the limit.
pub fn trim() {
    let expired = POOL.lock().trim(Instant::now());
    drop(expired);
}

/// A vector that returns to the pool when it is dropped.
pub struct Buffer {
    memory: Vec<u8>,
    /// The size class with which the pool has handed it out, or `None` if it is too small for the
    /// pool.
    class: Option<usize>,
    /// The length of the padding at the front of the vector, which [`Buffer::freeze`] leaves out.
    start: usize,
}

impl Buffer {
    /// Returns an empty buffer.
    pub fn with_capacity(len: usize) -> Self {
        let mut buffer = Self::recycled(len);
        buffer.clear();
        buffer
    }

    /// Returns a buffer that holds `parts`, one after the other.
    pub fn concat(parts: &[impl AsRef<[u8]>]) -> Self {
        let mut buffer = Self::with_capacity(parts.iter().map(|part| part.as_ref().len()).sum());
        for part in parts {
            buffer.extend_from_slice(part.as_ref());
        }
        buffer
    }

    /// Returns a buffer to append to. If it is large, it begins with padding that aligns the rest.
    pub fn aligned(len: usize) -> Self {
        if len <= MAX_UNPOOLED {
            return Self::with_capacity(len);
        }
        let initial_len = 0;
        Self::recycled(len + ALIGNMENT).align(initial_len)
    }

    /// Sets the length to the padding and `len` more bytes, which must fit the capacity.
    fn align(mut self, len: usize) -> Self {
        // The distance from the start of the memory to the next multiple of the alignment.
        self.start = self.memory.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        debug_assert!(
            self.start + len <= self.memory.capacity(),
            "growing would lose the alignment"
        );
        self.memory.resize(self.start + len, 0);
        self
    }

    /// Returns a buffer that may still have the length and the data of its last use.
    fn recycled(len: usize) -> Self {
        if len <= MAX_UNPOOLED {
            return Vec::with_capacity(len).into();
        }

        let class = size_class(len);
        let idle = POOL.lock().take(class);
        // A new buffer is about to be allocated, so free the idle ones that exceed the limit.
        if idle.is_none() {
            trim();
        }

        Self {
            memory: idle.unwrap_or_else(|| Vec::with_capacity(class)),
            class: Some(class),
            start: 0,
        }
    }

    /// Converts the buffer to [`Bytes`] without copying. The memory returns to the pool when the
    /// last clone is dropped.
    pub fn freeze(mut self) -> Bytes {
        match self.class {
            Some(_) => Bytes::from_owner(self),
            None => std::mem::take(&mut self.memory).into(),
        }
    }
}

impl From<Vec<u8>> for Buffer {
    /// Wraps memory that is not the pool's.
    fn from(memory: Vec<u8>) -> Self {
        Self { memory, class: None, start: 0 }
    }
}

impl Deref for Buffer {
    type Target = Vec<u8>;

    fn deref(&self) -> &Vec<u8> {
        &self.memory
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut Vec<u8> {
        &mut self.memory
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.memory[self.start..]
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let Some(class) = self.class {
            POOL.lock().put(class, std::mem::take(&mut self.memory), Instant::now());
        }
    }
}

/// Returns `len` bytes produced by `fill`, which must overwrite the whole slice because it may hold
/// data from an earlier use. More than 192 KiB are pooled, and aligned to a page.
///
/// # Errors
/// Returns the error from `fill`.
pub fn filled<E>(len: usize, fill: impl FnOnce(&mut [u8]) -> Result<(), E>) -> Result<Bytes, E> {
    if len <= MAX_UNPOOLED {
        let mut memory = vec![0; len];
        fill(&mut memory)?;
        return Ok(memory.into());
    }
    let mut buffer = Buffer::recycled(len + ALIGNMENT).align(len);
    fill(&mut buffer.memory[buffer.start..])?;
    Ok(buffer.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contents_are_intact_in_any_buffer() {
        let make = |len: usize, byte: u8| {
            let filled = filled(len, |buf| {
                buf.fill(byte);
                Ok::<(), ()>(())
            });
            filled.unwrap()
        };

        let leaf = size_class(MIB);
        for len in [0, 1, MAX_UNPOOLED, leaf, MAX_UNPOOLED + 1, leaf + 1] {
            let first = make(len, 1);
            let part = first.slice(len / 3..);
            drop(first);

            let second = make(len, 2);
            assert!(part.iter().all(|byte| *byte == 1) && part.len() == len - len / 3);
            assert!(second.iter().all(|byte| *byte == 2) && second.len() == len);
            assert!(len <= MAX_UNPOOLED || second.as_ptr().addr().is_multiple_of(ALIGNMENT));
            drop(second);
            assert!(Buffer::with_capacity(len).is_empty());

            let mut aligned = Buffer::aligned(len);
            aligned.extend_from_slice(b"data");
            assert_eq!(aligned.freeze(), "data");
        }
        assert_eq!(filled(MIB, |_| Err("why")), Err("why"));
    }

    #[test]
    fn framed_blocks_share_the_class_of_their_data() {
        for size in [MIB, 4 * MIB, 16 * MIB, 64 * MIB] {
            let class = size_class(size);
            assert_eq!(
                [size_class(size * 3 / 4), size_class(size + size / 30), size_class(class)],
                [class; 3]
            );
            assert!(size_class(class + 1) > 2 * size);
        }
    }

    #[test]
    fn idle_buffers_yield_to_the_limit_and_expire() {
        let start = Instant::now();
        let mut pool = Pool::new(100);
        for _ in 0..3 {
            assert!(pool.take(30).is_none());
        }

        for _ in 0..3 {
            pool.put(30, Vec::with_capacity(30), start);
        }
        assert!(pool.trim(start).is_empty());
        assert!(pool.take(30).is_some());
        // Another class displaces an idle buffer.
        assert!(pool.take(40).is_none());
        assert_eq!((pool.trim(start).len(), pool.total_bytes), (1, 100));
        assert_eq!((pool.trim(start + MAX_IDLE_TIME).len(), pool.total_bytes), (1, 70));
    }
}
