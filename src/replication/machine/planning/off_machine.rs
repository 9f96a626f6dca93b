//! Decides which files need a copy on another host, so that they survive the loss of this machine.
//! Performs no I/O.
//!
//! A *destination* is a backend on another host that the owner's settings and a file's policy allow
//! to take that file. A file needs a copy off this machine if it has a destination. A copy on any
//! backend of another host meets that need, whether or not it is a destination.

use cairnfs_base::types::BackendId;
use cairnfs_metadata::{ContentRecord, CopyState, Holders};

use super::locations::Locations;
use super::planner::of_tier;
use crate::policy::{Domain, Policy, TierRule};

impl Locations {
    /// Returns whether a copy at the location with this `index` would survive this machine.
    pub fn is_off_machine(&self, index: usize) -> bool {
        let host = |index| self.domain(index, Domain::Host);
        let local = self.number(&BackendId::local());
        self.all[index].holds_copies() && local.is_some_and(|local| host(local) != host(index))
    }

    /// Returns whether `policy` asks for no copy besides the one in the local store.
    pub fn keeps_only_local_copy(&self, policy: &Policy) -> bool {
        policy.target == 1 && policy.tiers.is_empty() && self.local_replica().is_some()
    }

    /// Returns whether the backend with this `index` is a destination for files with `policy`.
    pub(crate) fn is_off_machine_destination(&self, index: usize, policy: &Policy) -> bool {
        let is_unpinned = policy.max == 1 || self.keeps_only_local_copy(policy);
        if is_unpinned || !self.off_machine.contains(&index) {
            return false;
        }

        // A tier that holds files only at some ages is left to its rules.
        let backend = &self.all[index];
        let mut rules = policy.tiers.iter().filter(|rule| of_tier(backend, &rule.tier)).peekable();
        let is_ageless = |rule: &TierRule| rule.after.is_zero() && rule.until.is_none();
        let takes_every_age = rules.peek().is_none() || rules.any(is_ageless);

        takes_every_age
            && !policy.exclude.contains(&backend.id)
            && !policy.has_zero_weight(&backend.id)
    }

    /// Returns whether the files with `policy` need a copy off this machine.
    pub fn has_off_machine_destination(&self, policy: &Policy) -> bool {
        self.off_machine.iter().any(|index| self.is_off_machine_destination(*index, policy))
    }

    /// Returns whether files that are older than the rule wait for the owner to start their upload.
    pub fn defers_off_machine_copies(&self) -> bool {
        self.placement.off_machine_since_s.is_some_and(|since_s| since_s > 0)
    }

    /// Returns whether placement keeps a copy of this content off this machine.
    pub fn places_off_machine(&self, record: &ContentRecord, policy: &Policy) -> bool {
        if !self.has_off_machine_destination(policy) {
            return false;
        }

        // An older content is not uploaded unasked, but it keeps the protection that it has.
        let since_s = self.placement.off_machine_since_s.unwrap_or(0);
        let is_new_enough = u64::try_from(record.created_s).unwrap_or(0) >= since_s;
        let copies = record.copies.iter().filter(|copy| copy.state != CopyState::Released);
        let mut holders = copies.filter_map(|copy| self.number(&copy.backend));
        is_new_enough || holders.any(|index| self.is_off_machine(index))
    }

    /// Returns whether files with these `holders` and this `policy` need a copy off this machine,
    /// and have none that counts.
    pub fn lacks_off_machine_copy(&self, holders: &Holders, policy: &Policy) -> bool {
        let trusted = holders.copies.iter().filter(|copy| copy.trusted);
        let mut indexes = trusted.filter_map(|copy| self.number(&copy.id));
        self.has_off_machine_destination(policy)
            && !indexes.any(|index| self.is_off_machine(index) && !self.all[index].given_up)
    }

    /// Returns whether the backend with this `index` gets every file with `policy` because it is
    /// the only one on another host.
    pub(super) fn gets_every_off_machine_copy(&self, index: usize, policy: &Policy) -> bool {
        self.is_off_machine_destination(index, policy)
            && !self.defers_off_machine_copies()
            && (0..self.all.len()).all(|other| other == index || !self.is_off_machine(other))
    }
}
