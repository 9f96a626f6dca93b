//! The running total of the disk space that the local store's block files take.
//!
//! Writes add to the total and garbage collection subtracts from it, so the files need to be
//! counted only rarely. A cache reserves space here before it stores a block, so that concurrent
//! downloads cannot exceed its limit together.

use parking_lot::Mutex;

use super::error::Result;

#[derive(Default)]
struct State {
    /// The bytes in use, or `None` until the first count.
    total: Option<u64>,
    /// The wrapping sum of all additions. [`UsedBytes::recount`] compares it before and after a
    /// count, to find how much was written during the count.
    added: u64,
    /// The sum of the live [`Reservation`]s.
    reserved: u64,
}

/// The running total of used space. It may be too high after a count that ran concurrently with
/// writes, but never too low.
#[derive(Default)]
pub(super) struct UsedBytes {
    state: Mutex<State>,
}

/// Space that is promised to one write. Drop it after the write has been added.
pub(super) struct Reservation<'u> {
    used: &'u UsedBytes,
    bytes: u64,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut state = self.used.state.lock();
        debug_assert!(state.reserved >= self.bytes, "more space was returned than reserved");
        state.reserved -= self.bytes;
    }
}

impl UsedBytes {
    /// Returns the bytes in use, or `None` if they have not been counted yet.
    pub fn total(&self) -> Option<u64> {
        self.state.lock().total
    }

    /// Replaces the total with the result of `count`, plus the bytes added while it ran, which it
    /// may have missed. Returns the new total.
    pub fn recount(&self, count: impl FnOnce() -> Result<u64>) -> Result<u64> {
        let added_before = self.state.lock().added;
        let counted = count()?;

        let mut state = self.state.lock();
        let total = counted.saturating_add(state.added.wrapping_sub(added_before));
        state.total = Some(total);
        Ok(total)
    }

    /// Adds written bytes. Returns the new total, if it is known.
    pub fn add(&self, bytes: u64) -> Option<u64> {
        let mut state = self.state.lock();
        state.added = state.added.wrapping_add(bytes);
        state.total = state.total.map(|total| total.saturating_add(bytes));
        state.total
    }

    pub fn subtract(&self, bytes: u64) {
        let mut state = self.state.lock();
        state.total = state.total.map(|total| total.saturating_sub(bytes));
    }

    /// Reserves `bytes`, if the total is known and stays within `limit` with all reservations.
    pub fn reserve(&self, bytes: u64, limit: u64) -> Option<Reservation<'_>> {
        let mut state = self.state.lock();
        if state.total?.saturating_add(state.reserved).saturating_add(bytes) > limit {
            return None;
        }
        state.reserved += bytes;
        Some(Reservation { used: self, bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_writes_cannot_take_the_same_space() {
        let used = UsedBytes::default();
        used.recount(|| Ok(6)).unwrap();

        let first = used.reserve(3, 10);
        assert!(first.is_some());
        assert!(used.reserve(3, 10).is_none());
        drop(first);
        assert!(used.reserve(4, 10).is_some());
    }

    #[test]
    fn write_during_a_count_is_not_forgotten() {
        let used = UsedBytes::default();
        let count = || {
            used.add(5);
            Ok(20)
        };
        assert_eq!(used.recount(count).unwrap(), 25);
    }
}
