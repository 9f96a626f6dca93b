//! Measures a content's progress towards its policy's acknowledgement level. Performs no I/O.

use super::locations::{DomainSet, Locations, Standing};
use crate::metadata::{ContentRecord, CopyRecord, CopyState, VerifyMethod};
use crate::replication::policy::{Level, Policy};
use crate::types::{BackendId, Timestamp};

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

        let mut refilled = record.clone();
        refilled.copies.push(CopyRecord {
            backend: BackendId::local(),
            state: CopyState::Verified,
            at: Timestamp::default(),
            method: VerifyMethod::Written,
        });
        Self { have: Self::of(Some(&refilled), policy, locations).have, ..progress }
    }

    /// Computes the progress of `record`. `None` stands for a content that exists only locally.
    #[must_use]
    pub fn of(record: Option<&ContentRecord>, policy: &Policy, locations: &Locations) -> Self {
        let local = locations.local_replica();
        let domain = |number: usize| locations.domain(number, policy.distinct);
        let mut held = record
            .map(|record| locations.held(&record.copies, policy.distinct))
            .unwrap_or_default();
        if record.is_none()
            && let Some(local) = local
        {
            held.insert(domain(local));
        }

        let size = record.map_or(0, ContentRecord::stored_bytes);
        let target = usize::from(policy.target);
        let selected = locations.configured(&held, policy).min(target.max(held.len()));
        let want = policy.copies_to_wait_for(selected, local.is_some());
        let tier = match policy.tiers.first() {
            Some(rule) if policy.level == Level::Tiered => rule.tier.clone(),
            _ => {
                let reachable = locations.reachable(&held, size, policy);
                return Self { have: held.len(), want, held: held.len(), reachable, tier: None };
            }
        };

        // A local store without a tier belongs to the first tier.
        let counts = |number: usize| {
            let location = &locations.all[number];
            let is_in_tier =
                location.settings.tier.as_ref().map_or(location.id.is_local(), |own| *own == tier);
            is_in_tier && location.holds_copies()
        };

        let mut domains = DomainSet::default();
        for copy in record.into_iter().flat_map(|record| &record.copies) {
            if let Some((number, Standing::Good)) = locations.standing(copy)
                && counts(number)
            {
                domains.insert(domain(number));
            }
        }

        if record.is_none()
            && let Some(local) = local
            && counts(local)
        {
            domains.insert(domain(local));
        }

        let have = domains.len();
        for (number, location) in locations.all.iter().enumerate() {
            if counts(number) && (location.id.is_local() || location.takes(size)) {
                domains.insert(domain(number));
            }
        }
        Self { have, want, held: held.len(), reachable: domains.len(), tier: Some(tier) }
    }
}
