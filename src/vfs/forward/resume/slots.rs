//! Numbers a client's changes.
//!
//! Each change gets a serial number, and one that the client does not log for a replay also gets a
//! slot. For each slot, the leader keeps a receipt with the serial number and result of the last
//! change, by which it recognizes a call that is sent again after a failover. A slot serves one
//! call at a time, so the leader needs only as many receipts as calls were ever in flight together.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::error::Result;
use crate::forward::call::io_error;

const MAX_SLOTS: u16 = 256;

/// Hands out the serial numbers and the slots of one client's changes.
pub(in crate::forward) struct Slots {
    last_serial: AtomicU64,
    /// The free slots. The one that was used last is at the end, and is used next.
    free: Mutex<Vec<u16>>,
    available: Semaphore,
}

/// A slot that one call is using. Dropping it frees the slot.
pub(in crate::forward) struct Slot<'s> {
    slots: &'s Slots,
    pub number: u16,
    _permit: SemaphorePermit<'s>,
}

impl Slots {
    pub fn new() -> Self {
        Self {
            last_serial: AtomicU64::default(),
            free: Mutex::new((0..MAX_SLOTS).rev().collect()),
            available: Semaphore::new(MAX_SLOTS.into()),
        }
    }

    pub fn next_serial(&self) -> u64 {
        self.last_serial.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Waits for a free slot.
    pub async fn take(&self) -> Result<Slot<'_>> {
        let no_slot = || io_error("a call has found no free slot");
        let permit = self.available.acquire().await.map_err(|_| no_slot())?;

        let number = self.free.lock().pop();
        debug_assert!(number.is_some(), "there are more permits than slots");
        let number = number.ok_or_else(no_slot)?;
        Ok(Slot { slots: self, number, _permit: permit })
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.slots.free.lock().push(self.number);
    }
}
