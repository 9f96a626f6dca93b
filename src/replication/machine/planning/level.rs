//! Measures a content's progress towards its policy's acknowledgement level. Performs no I/O.
//!
//! Replicas are counted by failure domain, so two on storage that fails together count once. The
//! `TIERED` level counts only those in the policy's first tier.

use cairnfs_base::types::{BackendId, Timestamp};
use cairnfs_metadata::{ContentRecord, CopyRecord, CopyState, VerifyMethod};

use super::locations::{DomainSet, Locations, Standing};
use crate::policy::{Level, Policy};

/// A content's progress towards its acknowledgement level, counted in failure domains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LevelProgress {
    /// Number of distinct replicas that count towards the level.
    pub have: usize,
    /// Number of replicas that the level requires.
    pub want: usize,
    /// Total number of distinct replicas.
    pub held: usize,
    /// Number of eligible failure domains that hold a replica or can accept one now.
    pub reachable: usize,
    /// If set, only replicas in this tier count.
    pub tier: Option<String>,
}

impl LevelProgress {
    /// Like [`LevelProgress::of`], for the acknowledgement of a write. The written bytes are on the
    /// local disk, so the write does not wait for the rest of a recovered file to be downloaded.
    pub(crate) fn of_write(record: &ContentRecord, policy: &Policy, locations: &Locations) -> Self {
        let progress = Self::of(Some(record), policy, locations);
        let has_local = record.copies.iter().any(|copy| copy.backend.is_local());
        if has_local || progress.have == 0 || locations.local_replica().is_none() {
            return progress;
        }

        // Count the local replica as if its download had finished.
        let mut with_local = record.clone();
        with_local.copies.push(CopyRecord {
            backend: BackendId::local(),
            state: CopyState::Verified,
            at: Timestamp::default(),
            method: VerifyMethod::Written,
        });
        Self { have: Self::of(Some(&with_local), policy, locations).have, ..progress }
    }

    /// Computes the progress of `record`. `None` stands for a content that exists only locally.
    #[must_use]
    pub fn of(record: Option<&ContentRecord>, policy: &Policy, locations: &Locations) -> Self {
        let local = locations.local_replica();

        let mut held = record
            .map(|record| locations.held(&record.copies, policy.distinct))
            .unwrap_or_default();
        if record.is_none_or(ContentRecord::is_offloaded)
            && let Some(local) = local
        {
            held.insert(locations.domain(local, policy.distinct));
        }

        let size = record.map_or(0, ContentRecord::stored_bytes);
        let target = usize::from(policy.target);
        // The domains to aim for: the target or those already held, but no more than are eligible.
        let selected = locations.configured(&held, policy).min(target.max(held.len()));
        let want = policy.copies_to_wait_for(selected, local.is_some());
        if policy.level == Level::Tiered
            && let Some(rule) = policy.tiers.first()
        {
            let tier = Tier { name: &rule.tier, policy, locations };
            let mut domains = tier.domains_holding(record);
            let have = domains.len();
            tier.add_domains_with_space(size, &mut domains);
            let tier = Some(rule.tier.clone());
            return Self { have, want, held: held.len(), reachable: domains.len(), tier };
        }

        let reachable = locations.reachable(&held, size, policy);
        Self { have: held.len(), want, held: held.len(), reachable, tier: None }
    }
}

/// The locations of the one tier whose replicas count towards a level.
struct Tier<'t> {
    name: &'t str,
    policy: &'t Policy,
    locations: &'t Locations,
}

impl Tier<'_> {
    /// Returns whether a replica at the location with this `index` counts. A local store without a
    /// tier belongs to this one.
    fn includes(&self, index: usize) -> bool {
        let location = &self.locations.all[index];
        let is_in_tier = match &location.settings.tier {
            Some(tier) => tier == self.name,
            None => location.id.is_local(),
        };
        is_in_tier && location.holds_copies()
    }

    /// Returns the domains of the tier that have a good replica. Without a `record`, the content
    /// exists only locally.
    fn domains_holding(&self, record: Option<&ContentRecord>) -> DomainSet {
        let mut domains = DomainSet::default();
        let mut add_holder = |index: usize| {
            if self.includes(index) {
                domains.insert(self.locations.domain(index, self.policy.distinct));
            }
        };

        if let Some(record) = record {
            for copy in &record.copies {
                if let Some((index, Standing::Good)) = self.locations.standing(copy) {
                    add_holder(index);
                }
            }
        } else if let Some(local) = self.locations.local_replica() {
            add_holder(local);
        }
        domains
    }

    /// Adds the domains of the tier that can accept a replica of `size` bytes now.
    fn add_domains_with_space(&self, size: u64, domains: &mut DomainSet) {
        for (index, location) in self.locations.all.iter().enumerate() {
            if self.includes(index) && (location.id.is_local() || location.takes(size)) {
                domains.insert(self.locations.domain(index, self.policy.distinct));
            }
        }
    }
}
