//! Decides whether the local store may drop the blocks of a content: a cache to evict it, and a
//! replica to offload it.
//!
//! The cache may hold the only intact data, so eviction needs replicas in enough failure domains
//! that are readable and recently verified. A content that does not meet this is called *dirty*.

use cairnfs_base::types::BackendId;

use super::{ClassifiedCopies, Content, Dirty, KeptCopy, Moment};
use crate::machine::planning::locations::{DomainSet, Locations};

impl Content<'_> {
    /// Returns whether this content may be evicted from the local cache, given that the locations
    /// in `confirmed` just confirmed their replicas. Pass `None` to check beforehand, assuming that
    /// all will confirm.
    #[must_use]
    pub fn may_evict(&self, confirmed: Option<&[BackendId]>, moment: &Moment<'_>) -> bool {
        moment.places.is_local_cache() && self.is_safe_on_backends(confirmed, moment)
    }

    /// Like [`Self::classify`], without the local replica.
    fn classify_backends(&self, moment: &Moment<'_>) -> ClassifiedCopies<'_> {
        let mut classified = self.classify(moment);
        classified.kept.retain(|kept| !kept.copy.backend.is_local());
        classified
    }

    /// Like [`Self::may_evict`], whatever the role of the local store.
    pub(crate) fn is_safe_on_backends(
        &self,
        confirmed: Option<&[BackendId]>,
        moment: &Moment<'_>,
    ) -> bool {
        let classified = self.classify_backends(moment);
        let is_unconfirmed = |index: &usize| {
            let id = &moment.places.all[*index].id;
            confirmed.is_some_and(|confirmed| !confirmed.contains(id))
        };
        let ignored: Vec<usize> = (0..moment.places.all.len()).filter(is_unconfirmed).collect();
        let verified = self.verified_domains(&classified, &ignored, moment).len();
        verified >= self.replicas_required_to_evict(&classified, moment.places)
    }

    /// Returns the reason why this content cannot be evicted, if any.
    #[must_use]
    pub fn dirty(&self, moment: &Moment<'_>) -> Option<Dirty> {
        if self.may_evict(None, moment) {
            return None;
        }
        let classified = self.classify(moment);
        let lacks_replicas = classified.kept_domains.len() < usize::from(self.policy.min).max(1);
        Some(if lacks_replicas { Dirty::Copies } else { Dirty::Proof })
    }

    /// Returns the fewest backends to verify so that this content can be evicted, lowest latency
    /// first.
    #[must_use]
    pub fn backends_to_verify_for_eviction(&self, moment: &Moment<'_>) -> Vec<BackendId> {
        let classified = self.classify_backends(moment);
        let required = self.replicas_required_to_evict(&classified, moment.places);
        let mut covered = self.verified_domains(&classified, &[], moment);
        let all = &moment.places.all;
        let mut unverified = classified.kept;
        unverified.retain(|kept| {
            let location = &all[kept.index];
            location.readable && !Self::is_fresh_verification(kept.copy, location, moment)
        });
        unverified.sort_by_key(|kept| (all[kept.index].latency, &all[kept.index].id));

        let mut to_verify = Vec::new();
        for KeptCopy { index, .. } in unverified {
            let domain = moment.places.domain(index, self.policy.distinct);
            if covered.len() < required && covered.insert(domain) {
                to_verify.push(all[index].id.clone());
            }
        }
        to_verify
    }

    /// Returns the backends whose replica counts and can be read now, however old its verification
    /// is.
    pub(crate) fn readable_holders(&self, moment: &Moment<'_>) -> Vec<BackendId> {
        let classified = self.classify(moment);
        let holders = classified.kept.iter().map(|kept| &moment.places.all[kept.index]);
        holders.filter(|location| location.readable).map(|location| location.id.clone()).collect()
    }

    /// Like [`Self::may_evict`], for a content whose cached blocks all came from backends. It needs
    /// as many replicas, but no recent verification of them.
    pub(crate) fn may_drop_downloads(&self, confirmed: &[BackendId], moment: &Moment<'_>) -> bool {
        let classified = self.classify(moment);
        let locations = moment.places;
        let mut domains = DomainSet::default();
        for KeptCopy { index, .. } in &classified.kept {
            let location = &locations.all[*index];
            if location.readable && confirmed.contains(&location.id) {
                domains.insert(locations.domain(*index, self.policy.distinct));
            }
        }

        locations.is_local_cache()
            && domains.len() >= self.replicas_required_to_evict(&classified, locations)
    }

    /// Returns how many distinct verified remote replicas eviction requires: the target or the
    /// number that exist, whichever is lower, but at least the policy's minimum. A replica on an
    /// unplugged disk cannot be verified, so it neither allows nor prevents an eviction.
    fn replicas_required_to_evict(
        &self,
        classified: &ClassifiedCopies<'_>,
        locations: &Locations,
    ) -> usize {
        let mut attached = DomainSet::default();
        for KeptCopy { index, .. } in &classified.kept {
            if !locations.unplugged.contains(index) {
                attached.insert(locations.domain(*index, self.policy.distinct));
            }
        }

        let wanted = usize::from(self.policy.target).min(attached.len());
        // The minimum of a volume with a local replica counts that one too.
        let local_replicas = usize::from(!locations.is_local_cache());
        wanted.max(usize::from(self.policy.min).saturating_sub(local_replicas)).max(1)
    }
}
