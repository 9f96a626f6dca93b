//! Predicts which replicas unpinning releases, by running the planner with the new policies.

use std::collections::{BTreeMap, HashSet};

use cairnfs_base::types::error::Result;
use cairnfs_base::types::{BackendId, Ino};
use cairnfs_replication::machine::{Content, Job, Moment, forecast};
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::handler::Progress;
use cairnfs_volume::protocol::operations::pins::BackendTotals;

use crate::policy::rule_change::{AffectedPin, RuleChange};

/// The predicted effect of unpinning.
#[derive(Default)]
pub(super) struct UnpinEffect {
    pub files: u64,
    pub bytes: u64,
    /// Files whose policy still requires several replicas.
    pub files_kept: u64,
    /// The replicas that each location would release.
    released: BTreeMap<BackendId, BackendTotals>,
}

impl UnpinEffect {
    /// Predicts the effect of setting `rule` on each inode of `selected_inodes`.
    pub fn predict(
        volume: &Volume,
        selected_inodes: &HashSet<Ino>,
        rule: &str,
        progress: Progress<'_>,
    ) -> Result<Self> {
        let machine = volume.replicator.machine();
        let locations = machine.locations();
        let plan_context = machine.moment(&locations);

        let mut effect = Self::default();
        let change = RuleChange::new(volume, selected_inodes, rule)?;
        change.each_pin(progress, &mut |pin| effect.add(pin, &plan_context))?;
        Ok(effect)
    }

    /// Plans one pin, and counts the replicas that it releases.
    fn add(&mut self, pin: &AffectedPin<'_>, plan_context: &Moment<'_>) {
        let Content { record, policy, .. } = pin.content;
        self.files += pin.files;
        self.bytes = self.bytes.saturating_add(record.size.saturating_mul(pin.files));
        if policy.max > 1 {
            self.files_kept += pin.files;
        }

        let steps = forecast(&pin.content, plan_context).steps;
        for step in steps.into_iter().filter(|step| step.job == Job::Release) {
            let totals = self.released.entry(step.place).or_insert_with_key(|id| BackendTotals {
                id: id.to_string(),
                copies: 0,
                bytes: 0,
            });
            totals.copies += 1;
            totals.bytes = totals.bytes.saturating_add(record.size);
        }
    }

    /// Returns the released replicas of each backend.
    pub fn into_released(self) -> Vec<BackendTotals> {
        self.released.into_values().collect()
    }
}
