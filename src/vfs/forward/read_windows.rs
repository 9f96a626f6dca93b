//! Readahead at the leader, for programs that read a file in small pieces.
//!
//! The kernel does not read ahead on a descriptor that bypasses its cache, so each small read would
//! be a round trip. A sequential reader therefore requests more than it needs, and the following
//! reads are served from that answer, its *window*.

use std::time::Instant;

use bytes::Bytes;
use quick_cache::sync::Cache;

use crate::active::SHARED_TTL;
use crate::handle::HandleId;
use crate::interface::Position;

/// Readahead stops at the next multiple of this size, so that it does not make the leader load a
/// further data block of the file.
const WINDOW_BYTES: usize = 128 << 10;
/// The largest factor by which a window exceeds the one before it. A short burst of reads can be
/// much faster than the network.
const MAX_GROWTH: u128 = 4;
const MAX_WINDOWS: usize = 64;

/// The leader's last answer to a handle's reads.
#[derive(Clone)]
pub(super) struct Window {
    pub offset: u64,
    pub data: Bytes,
    /// The file's cache generation before the call was sent. It rises whenever this node may have
    /// learnt of a change to the file, which invalidates the window.
    pub generation: u64,
    pub requested_at: Instant,
}

impl Window {
    /// Returns the length of the next window. It is the amount that would be transferred and read
    /// in half of `SHARED_TTL`, at the pace that this window has had. A longer window could expire
    /// before it is used up, and the rest would have to be transferred again.
    fn next_len(&self) -> usize {
        let len = self.data.len() as u128;
        let target_micros = (SHARED_TTL / 2).as_micros();
        let elapsed_micros = self.requested_at.elapsed().as_micros().max(1);
        let len_at_same_pace = len * target_micros / elapsed_micros;
        len_at_same_pace.min(len * MAX_GROWTH) as usize
    }
}

/// The latest window of each handle.
pub(super) struct ReadWindows(Cache<HandleId, Window>);

impl ReadWindows {
    pub fn new() -> Self {
        Self(Cache::new(MAX_WINDOWS))
    }

    /// Returns the requested bytes if the handle's window is fresh and has all of them. A short
    /// result would look like the end of a file that may have grown.
    pub fn get(&self, at: Position, len: usize, generation: u64) -> Option<Bytes> {
        let window = self.0.get(&at.handle)?;
        let start = at.offset.checked_sub(window.offset)? as usize;
        let is_current =
            window.generation == generation && window.requested_at.elapsed() < SHARED_TTL;
        if !is_current || start + len > window.data.len() {
            return None;
        }
        Some(window.data.slice(start..start + len))
    }

    /// Returns how much to request for a read. It is more than `len` if the read is sequential.
    pub fn request_len(&self, at: Position, len: usize) -> usize {
        let Some(last) = self.0.get(&at.handle) else { return len };
        let last_end = last.offset + last.data.len() as u64;
        let is_sequential = (at.offset..at.offset + len as u64).contains(&last_end);
        if !is_sequential || len >= WINDOW_BYTES {
            return len;
        }

        let limit = (at.offset as usize + len).next_multiple_of(WINDOW_BYTES) - at.offset as usize;
        // Round down to a whole number of reads, since a read that a window covers only in part
        // has to be requested again.
        (last.next_len() / len * len).clamp(len, limit)
    }

    /// Replaces the handle's window. The answer to a large read is not kept, to bound memory.
    pub fn insert(&self, handle: HandleId, window: Window) {
        if window.data.len() < 2 * WINDOW_BYTES {
            self.0.insert(handle, window);
        } else {
            self.remove(handle);
        }
    }

    pub fn remove(&self, handle: HandleId) {
        self.0.remove(&handle);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use cairnfs_base::types::Ino;

    use super::*;

    fn at(offset: usize) -> Position {
        Position { ino: Ino(2), handle: HandleId(1), offset: offset as u64 }
    }

    #[test]
    fn windows_arrive_before_they_expire_on_a_slow_line() {
        for bytes_per_second in [8_000, 30_000, 125_000] {
            let windows = ReadWindows::new();
            let mut offset = 0;
            while offset < 4 * WINDOW_BYTES {
                let len = windows.request_len(at(offset), 4096);
                let transfer = Duration::from_secs(len as u64) / bytes_per_second;
                assert!(transfer < SHARED_TTL, "{len} bytes at {bytes_per_second} bytes/s");

                let requested_at = Instant::now().checked_sub(transfer).unwrap();
                let data = vec![0; len].into();
                windows.insert(
                    HandleId(1),
                    Window { offset: offset as u64, data, generation: 1, requested_at },
                );
                offset += len;
            }
        }
    }

    #[test]
    fn sequential_reads_share_calls_until_the_file_changes() {
        let mut file = vec![0; 4 * WINDOW_BYTES - 7];
        fastrand::Rng::with_seed(1).fill(&mut file);
        let file = Bytes::from(file);
        let part = |start: usize, len: usize| file.slice(start..file.len().min(start + len));
        let requested_at = Instant::now() + Duration::from_hours(1);
        for (len, growing) in [(512, 4), (4096, 3), (10_240, 2)] {
            let windows = ReadWindows::new();
            let mut calls = 0;
            for start in (0..file.len()).step_by(len) {
                if let Some(data) = windows.get(at(start), len, 1) {
                    assert_eq!(data, part(start, len));
                    assert_eq!(windows.get(at(start), len, 2), None);
                } else {
                    calls += 1;
                    let data = part(start, windows.request_len(at(start), len));
                    windows.insert(
                        HandleId(1),
                        Window { offset: start as u64, data, generation: 1, requested_at },
                    );
                }
            }
            assert_eq!(calls, growing + 5, "four windows up to a boundary, and the end");
            assert_eq!(windows.request_len(at(9), len), len);
        }
    }
}
