//! A pool of reusable buffers for large blocks.
//!
//! Fresh memory costs more than the read that fills it, because the kernel zeroes each page on
//! first touch (measured: 1.0 GB/s into new buffers, 7.7 GB/s into reused ones).

use bytes::Bytes;
use parking_lot::Mutex;

/// Buffer size in bytes: one leaf of the default profile plus its CID, as in a CAR section.
const CAPACITY: usize = (1 << 20) + 64;
/// Maximum number of idle buffers.
const MAX_POOLED: usize = 16;

static FREE: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// A buffer that returns to the pool when its last `Bytes` handle is dropped.
struct Buffer {
    memory: Vec<u8>,
    len: usize,
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.memory[..self.len]
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let mut free = FREE.lock();
        if free.len() < MAX_POOLED {
            free.push(std::mem::take(&mut self.memory));
        }
    }
}

/// Returns `len` bytes produced by `fill`, which must overwrite the whole slice because it may hold
/// data from an earlier use.
///
/// # Errors
/// Returns the error from `fill`.
pub fn filled<E>(len: usize, fill: impl FnOnce(&mut [u8]) -> Result<(), E>) -> Result<Bytes, E> {
    // A small block would waste most of a pooled buffer.
    if len <= CAPACITY / 2 || len > CAPACITY {
        let mut memory = vec![0; len];
        fill(&mut memory)?;
        return Ok(memory.into());
    }
    let used = FREE.lock().pop();
    let mut buffer = Buffer { memory: used.unwrap_or_else(|| vec![0; CAPACITY]), len };
    fill(&mut buffer.memory[..len])?;
    Ok(Bytes::from_owner(buffer))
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
        for len in [0, 1, CAPACITY / 2, CAPACITY / 2 + 1, CAPACITY, CAPACITY + 1] {
            let first = make(len, 1);
            let part = first.slice(len / 3..);
            drop(first);
            let second = make(len, 2);
            assert!(part.iter().all(|byte| *byte == 1) && part.len() == len - len / 3);
            assert!(second.iter().all(|byte| *byte == 2) && second.len() == len);
        }
        let many: Vec<Bytes> = (0..2 * MAX_POOLED).map(|_| make(CAPACITY, 3)).collect();
        drop(many);
        assert!(FREE.lock().len() <= MAX_POOLED);
        assert_eq!(filled(CAPACITY, |_| Err("why")), Err("why"));
    }
}
