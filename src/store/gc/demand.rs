//! Lets a writer wait for garbage collection instead of failing on a full disk.
//!
//! This applies to a store that is a replica. A cache makes space by eviction instead.

use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The number of passes that may free nothing before writes go on, and fail. A pass spares recently
/// used blocks, and none runs while a restore point is being created.
const MAX_FRUITLESS_PASSES: u32 = 3;
/// After those, writes do not wait again for this long, unless more data is released.
const STALL_PAUSE: Duration = Duration::from_secs(30);
/// Writers wait this much before the disk is full, because other writes proceed meanwhile.
pub(crate) const MARGIN_BYTES: u64 = 4 << 20;

/// The end of a wait that has freed nothing.
struct Stall {
    since: Instant,
    released_bytes: u64,
}

#[derive(Default)]
struct State {
    collectors: u32,
    /// Set while a writer waits, to the total of released bytes that it has seen.
    request: Option<u64>,
    fruitless_passes: u32,
    stall: Option<Stall>,
}

/// The writers' demand for space, which the collector serves.
#[derive(Default)]
pub struct SpaceDemand {
    state: Mutex<State>,
    /// The bytes that may be written before the free space is measured again.
    pub(crate) credit: AtomicU64,
}

impl SpaceDemand {
    /// Announces a collector. Without one, no writer waits.
    pub fn add_collector(&self) {
        self.state.lock().collectors += 1;
    }

    pub fn remove_collector(&self) {
        self.state.lock().collectors -= 1;
    }

    pub fn has_waiting_writer(&self) -> bool {
        self.state.lock().request.is_some()
    }

    /// Ends a pass that a writer has requested. One that still lacks space requests another.
    pub fn finish_pass(&self, has_progress: bool) {
        let mut state = self.state.lock();
        let Some(released_bytes) = state.request.take() else { return };
        state.fruitless_passes = if has_progress { 0 } else { state.fruitless_passes + 1 };
        if state.fruitless_passes == MAX_FRUITLESS_PASSES {
            state.fruitless_passes = 0;
            state.stall = Some(Stall { since: Instant::now(), released_bytes });
        }
    }

    /// Requests a collection for a writer, and returns whether waiting for it could help.
    /// `released_bytes` is the total that files have given up.
    pub(crate) fn request(&self, released_bytes: u64) -> bool {
        let mut state = self.state.lock();
        let is_stalled = state.stall.as_ref().is_some_and(|stall| {
            stall.released_bytes == released_bytes && stall.since.elapsed() < STALL_PAUSE
        });
        if is_stalled || state.collectors == 0 {
            return false;
        }
        state.request = Some(released_bytes);
        true
    }
}
