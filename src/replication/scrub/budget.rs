//! The download budget of a backend's scrub.
//!
//! A backend that charges for downloads gets a number of bytes for each calendar month. What is left
//! at the end of a month lapses, unless it was too little for the next object. Then it is carried
//! over, so that an object of any size is read in the end.

use cairnfs_base::types::BackendId;
use cairnfs_metadata::Note;
use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::machine::month_of;
use crate::shared::Shared;

/// The stored state of a budget. Amounts are in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Account {
    /// Months since the year 0.
    month: i64,
    carried: u64,
    spent: u64,
    /// The size of the first object that did not fit, or 0. Smaller ones may not overtake it.
    awaited: u64,
}

/// What the scrub may still download from one backend.
#[derive(Debug)]
pub(super) struct Budget {
    monthly: u64,
    account: Account,
}

/// Returns whether the scrub of a backend has a budget.
pub(super) fn is_limited(shared: &Shared, id: &BackendId) -> bool {
    monthly_bytes(shared, id).is_some()
}

fn monthly_bytes(shared: &Shared, id: &BackendId) -> Option<u64> {
    shared.registry.spec_of(id).and_then(|spec| spec.scrub_budget())
}

impl Budget {
    /// Applies `change` to the stored budget of a backend. Returns `None` if it has no budget.
    pub fn update<T>(
        shared: &Shared,
        id: &BackendId,
        change: impl FnOnce(&mut Self) -> T,
    ) -> Result<Option<T>> {
        let Some(monthly) = monthly_bytes(shared, id) else { return Ok(None) };
        let _lock = shared.scrub.budget_lock.lock();
        let note = Note::ScrubBudget(id);
        let stored: Account = shared.namespace.notes.read(&note)?.unwrap_or_default();

        let mut budget = Self { monthly, account: stored };
        budget.enter_month(month_of(shared.clock.now()));
        let result = change(&mut budget);
        if budget.account != stored {
            shared.namespace.notes.write(&note, &budget.account)?;
        }
        Ok(Some(result))
    }

    fn available(&self) -> u64 {
        self.monthly.saturating_add(self.account.carried).saturating_sub(self.account.spent)
    }

    fn enter_month(&mut self, month: i64) {
        if month != self.account.month {
            let awaited = self.account.awaited;
            self.account =
                Account { month, carried: self.available().min(awaited), spent: 0, awaited };
        }
    }

    /// Returns whether an object of `bytes` may be read now. If not, the budget is saved up for it.
    pub fn admits(&mut self, bytes: u64) -> bool {
        if self.available() >= bytes.max(self.account.awaited) {
            self.account.awaited = 0;
            return true;
        }
        if self.account.awaited == 0 {
            self.account.awaited = bytes;
        }
        false
    }

    pub fn spend(&mut self, bytes: u64) {
        self.account.spent = self.account.spent.saturating_add(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(monthly: u64) -> Budget {
        Budget { monthly, account: Account::default() }
    }

    #[test]
    fn budget_is_saved_up_for_a_larger_object() {
        let mut budget = budget(10);
        assert!(!budget.admits(25));
        budget.enter_month(1);
        assert!(!budget.admits(25) && !budget.admits(1));

        budget.enter_month(2);
        assert!(budget.admits(25));
        budget.spend(25);
        assert!(budget.admits(5) && !budget.admits(6));
    }

    #[test]
    fn unused_budget_lapses() {
        let mut budget = budget(10);
        (1..12).for_each(|month| budget.enter_month(month));
        assert!(budget.admits(10) && !budget.admits(11));
    }
}
