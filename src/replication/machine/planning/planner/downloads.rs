//! Decides whether a cache may drop blocks that it has downloaded.

use super::{Content, DomainSet, Moment};
use crate::types::BackendId;

impl Content<'_> {
    /// Returns the backends whose replica counts and can be read now, however old its verification is.
    pub(crate) fn readable_holders(&self, moment: &Moment<'_>) -> Vec<BackendId> {
        let sorted = self.sorted(moment);
        let holders = sorted.kept.iter().map(|(number, _)| &moment.places.all[*number]);
        holders.filter(|place| place.readable).map(|place| place.id.clone()).collect()
    }

    /// Like [`Self::may_evict`], for a content whose cached blocks all came from backends. It needs as
    /// many replicas, but no recent verification of them.
    pub(crate) fn may_drop_downloads(&self, confirmed: &[BackendId], moment: &Moment<'_>) -> bool {
        let sorted = self.sorted(moment);
        let places = moment.places;
        let mut domains = DomainSet::default();
        for (number, _) in &sorted.kept {
            let place = &places.all[*number];
            if place.readable && confirmed.contains(&place.id) {
                domains.insert(places.domain(*number, self.policy.distinct));
            }
        }

        places.is_local_cache() && domains.len() >= self.required_remote(&sorted, places)
    }
}
