//! Divides the memory budget for uploads among the workers.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Number of equal loans into which the lendable half of the budget is split.
const MAX_LOANS: usize = 2;

/// The memory that all upload workers together may use for buffers.
///
/// Half of it is divided equally among the workers, for small files. The other half is lent to
/// uploads of large files, which need several puts in flight to saturate a disk or link. It is lent
/// in two parts, or as a whole if there is only one backend.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    bytes: usize,
    /// Number of loans available.
    free_loans: AtomicUsize,
}

/// A worker's share of the budget. Its loans are returned on drop.
#[derive(Debug)]
pub(crate) struct Share<'r> {
    /// Bytes that the worker may buffer.
    pub bytes: usize,
    loans: usize,
    free_loans: &'r AtomicUsize,
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        let free_loans = self.free_loans.fetch_add(self.loans, Ordering::AcqRel);
        debug_assert!(free_loans + self.loans <= MAX_LOANS, "more loans were returned than taken");
    }
}

impl MemoryBudget {
    pub fn new(bytes: usize) -> Self {
        Self { bytes, free_loans: AtomicUsize::new(MAX_LOANS) }
    }

    /// Returns the share of one worker, given `backends` backends with `workers` each. For a
    /// `large` file it includes a loan, if one is available.
    pub fn share(&self, backends: usize, workers: usize, large: bool) -> Share<'_> {
        let base_bytes = self.bytes / 2 / (backends * workers).max(1);
        let wanted_loans = if large { MAX_LOANS.div_ceil(backends.max(1)) } else { 0 };
        // Take as many of the wanted loans as are free. The update returns how many were free
        // before.
        let take = |free_loans: usize| Some(free_loans - free_loans.min(wanted_loans));
        let free_loans = self.free_loans.fetch_update(Ordering::AcqRel, Ordering::Acquire, take);
        let loans = free_loans.map_or(0, |free_loans| free_loans.min(wanted_loans));
        let bytes_per_loan = self.bytes / 2 / MAX_LOANS;
        Share { bytes: base_bytes + bytes_per_loan * loans, loans, free_loans: &self.free_loans }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_stay_within_budget_and_loans_return() {
        let budget = MemoryBudget::new(48 << 20);
        let mut shares: Vec<Share<'_>> = (0..12).map(|_| budget.share(3, 4, true)).collect();
        let total: usize = shares.iter().map(|share| share.bytes).sum();
        assert_eq!(total, 48 << 20);

        let large: Vec<usize> = shares.iter().map(|share| share.bytes >> 20).collect();
        assert_eq!(large, [14, 14, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2]);
        shares.remove(0);
        assert_eq!(budget.share(3, 4, false).bytes, 2 << 20, "small uploads do not borrow");

        let again = budget.share(3, 4, true);
        assert_eq!(again.bytes, 14 << 20);
        drop((again, shares));
        assert_eq!(budget.free_loans.load(Ordering::Acquire), MAX_LOANS);

        let shares = [budget.share(1, 4, true), budget.share(1, 4, true)];
        assert_eq!(
            shares.map(|share| share.bytes >> 20),
            [30, 6],
            "a lone backend can borrow more"
        );
    }
}
