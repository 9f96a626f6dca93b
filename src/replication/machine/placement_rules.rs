//! Decides and stores which copies a volume makes beyond its policies' targets.
//!
//! There are two such rules: mirroring to every backend (`planning::completeness`), and the copy
//! off this machine (`planning::off_machine`). Either can cause large uploads, so neither applies
//! to files that a volume already has until its owner adds a backend or asks for it.
//!
//! Opening a volume must not change it, because an outdated copy of a volume could then no longer
//! be fast-forwarded. What is decided at the start is therefore stored only with the first write.

use std::sync::atomic::Ordering;

use cairnfs_metadata::{Holders, MetadataError, PlacementFacts};

use super::state::Machine;
use crate::policy::Policy;

impl Machine {
    /// Loads the rules, and decides those that are open. The backends and the policies must be
    /// known, and nothing may have been planned yet.
    pub fn load_placement(&self) -> Result<(), MetadataError> {
        let mut placement = self.namespace.facts.placement()?;
        let locations = self.locations();

        let lacks_copy = |holders: &Holders| {
            locations.lacks_off_machine_copy(holders, &self.policies.of(&holders.policies))
        };
        if self.namespace.holdings.coverage().files(lacks_copy) == 0 {
            placement.off_machine_since_s = Some(0);
        } else {
            placement.off_machine_since_s.get_or_insert(self.clock.now().seconds.unsigned_abs());
        }

        // A new volume treats its backends as if they had been added one by one, unless its owner
        // has chosen a number of copies.
        let policy = self.policies.base();
        if self.namespace.stats().pins == 0
            && policy.target == Policy::default().target
            && !locations.is_pooling_chosen(&policy)
            && locations.copies_if_mirrored(&policy) <= usize::from(policy.max)
            && locations.partial_backends(&policy).next().is_some()
        {
            placement.mirrored_target.get_or_insert(policy.target);
        }

        self.backend_table.write().set_placement(placement);
        Ok(())
    }

    /// Notes that the volume has been written to, so that the next tick may store the rules.
    pub fn note_write(&self) {
        self.has_new_writes.store(true, Ordering::Release);
    }

    /// Stores the rules after a write, if they affect this volume.
    pub(super) fn save_placement(&self) -> Result<(), MetadataError> {
        if !self.has_new_writes.swap(false, Ordering::AcqRel) {
            return Ok(());
        }

        let _saving = self.saving.lock();
        let locations = self.locations();
        if locations.off_machine.is_empty() && locations.placement.mirrored_target.is_none() {
            return Ok(());
        }
        self.namespace.facts.note_placement(locations.placement)
    }

    /// Gives every backend each file whose policy has at least this `target`.
    pub fn start_mirroring(&self, target: u8) -> Result<(), MetadataError> {
        self.change_placement(|placement| placement.mirrored_target = Some(target))
    }

    /// Gives all files a copy off this machine, however old they are.
    pub fn start_off_machine_copies(&self) -> Result<(), MetadataError> {
        self.change_placement(|placement| placement.off_machine_since_s = Some(0))
    }

    fn change_placement(
        &self,
        change: impl FnOnce(&mut PlacementFacts),
    ) -> Result<(), MetadataError> {
        let _saving = self.saving.lock();
        let mut placement = self.locations().placement;
        change(&mut placement);

        self.namespace.facts.note_placement(placement)?;
        self.backend_table.write().set_placement(placement);
        Ok(())
    }
}
