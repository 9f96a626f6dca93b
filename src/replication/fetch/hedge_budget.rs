//! A token bucket that limits the rate of hedged requests.
//!
//! A *hedge* is a second request for a block, sent to another backend because the first is slow.

use std::sync::atomic::{AtomicU32, Ordering};

/// Requests needed to earn one hedge, so that a uniformly slow network does not receive every
/// request twice.
const REQUESTS_PER_HEDGE: u32 = 10;
/// Capacity of the bucket, in hedges.
const MAX_SAVED_HEDGES: u32 = 8;

/// The available budget, in tenths of a hedge.
#[derive(Debug)]
pub(crate) struct HedgeBudget(AtomicU32);

impl Default for HedgeBudget {
    /// Starts half full, because the first reads may hit a backend that hangs.
    fn default() -> Self {
        Self(AtomicU32::new(REQUESTS_PER_HEDGE * MAX_SAVED_HEDGES / 2))
    }
}

impl HedgeBudget {
    /// Credits the budget for one request.
    pub fn earn(&self) {
        let add_token =
            |saved: u32| (saved < REQUESTS_PER_HEDGE * MAX_SAVED_HEDGES).then_some(saved + 1);
        // The update fails, harmlessly, when the bucket is full.
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add_token).unwrap_or_default();
    }

    /// Takes one hedge from the budget. Returns false if the budget is exhausted.
    pub fn spend(&self) -> bool {
        let take_hedge = |saved: u32| saved.checked_sub(REQUESTS_PER_HEDGE);
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take_hedge).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hedge_budget_is_a_tenth_plus_initial_burst() {
        let hedges = HedgeBudget::default();
        let spent = (0..1000)
            .filter(|_| {
                hedges.earn();
                hedges.spend()
            })
            .count();
        assert_eq!(spent, 104);
        (0..1000).for_each(|_| hedges.earn());
        assert_eq!((0..100).filter(|_| hedges.spend()).count(), 8, "the burst allowance is capped");
    }
}
