//! Decides how far the migration of one content (a file's data) has come.
//!
//! A migration moves a replica from a source backend to a destination. The new replica is written
//! first, then verified, and then the old one is released under the usual rules. The replication
//! policy takes precedence: a replica stays if moving it would violate the policy.
//!
//! The stage is not stored. It is derived from the current replicas, so a crash at any step neither
//! repeats nor loses work.

use cairnfs_base::types::BackendId;

use super::locations::{Candidate, DomainSet, Standing};
use super::planner::{Content, Moment, is_active, of_tier};
use crate::backend::status::BackendState;
use crate::policy::TierRule;

/// Progress of one content's migration.
///
/// The reasons are released JSON keys (`stays` and `waits` of a move), so their wording is fixed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Nothing is left to move.
    Done,
    /// The content will not be moved, for the given reason.
    Stays(&'static str),
    /// The content cannot be moved yet, for the given reason.
    Waits(&'static str),
    /// The new replica must be uploaded.
    Send,
    /// The new replica exists. The old one can be released once enough others are verified.
    Leave,
}

// These reasons appear as keys in JSON output, so their wording is fixed. In them, a "place" is a
// backend and "proven" means verified.
const BACKEND_REMOVED: &str = "its place is not the volume's any more";
const LOCAL_COPY: &str = "the local store has its own copy";
const EXCLUDED_BY_POLICY: &str = "its policy wants no copy there";
const BELOW_TARGET: &str = "without both it would have fewer copies than its target";
const MIRRORED: &str = "every backend gets every file, unless one has complete=0";
const LAST_OFF_MACHINE: &str = "the source has the only copy off this machine";
const TIER_TOO_SMALL: &str = "its tier would have too few copies";
pub(in crate::machine) const TOO_FEW_VERIFIED: &str = "others do not have enough proven copies yet";
const DESTINATION_DOWN: &str = "the place it goes to is down";

/// Rephrases the reason of a [`Stage`] for display. It takes the reason as text, because a client
/// gets it as a released JSON key.
pub fn plain_reason(reason: &str) -> String {
    let plain = match reason {
        BACKEND_REMOVED => "the backend was removed from the volume",
        LOCAL_COPY => "the copy in the local store is never moved",
        EXCLUDED_BY_POLICY => "the policy allows no copy on the destination",
        BELOW_TARGET => "without the source's copy, a file would have fewer copies than its target",
        TIER_TOO_SMALL => "the source's tier would have too few copies",
        TOO_FEW_VERIFIED => "the other backends do not have enough verified copies yet",
        DESTINATION_DOWN => "the destination is unreachable",
        other => return other.replace("the place it goes to", "the destination"),
    };
    plain.to_owned()
}

/// Returns why `destination` cannot take a replica of `bytes` bytes now, if it cannot.
fn reason_to_wait(destination: &Candidate, bytes: u64) -> Option<&'static str> {
    match destination.state {
        BackendState::Down => Some(DESTINATION_DOWN),
        BackendState::ReadOnly => Some("the place it goes to is read-only"),
        BackendState::Full => Some("the place it goes to is full"),
        _ if destination.paused => Some("the place it goes to is paused"),
        _ if destination.stopped => Some("the place it goes to is above its stop threshold"),
        _ if !destination.takes(bytes) => Some("the place it goes to has too little space"),
        _ => None,
    }
}

impl Content<'_> {
    /// Returns the stage of this content's migration from `from` to `to`.
    #[must_use]
    pub fn stage(&self, from: &BackendId, to: &BackendId, moment: &Moment<'_>) -> Stage {
        let locations = moment.places;
        let Some(from) = locations.number(from) else { return Stage::Stays(BACKEND_REMOVED) };
        let Some(to) = locations.number(to) else { return Stage::Stays(BACKEND_REMOVED) };
        if locations.all[from].id.is_local() || locations.all[to].id.is_local() || from == to {
            return Stage::Stays(LOCAL_COPY);
        }

        let standing = |index: usize| {
            let id = &locations.all[index].id;
            let copy = self.record.copies.iter().find(|copy| copy.backend == *id)?;
            locations.standing(copy).map(|(_, standing)| standing)
        };

        let source = &locations.all[from];
        let destination = &locations.all[to];
        if standing(from) != Some(Standing::Good) || self.is_unwanted(source, moment) {
            return Stage::Done;
        }
        if locations.complete.contains(&from) {
            return Stage::Stays("the source backend has complete=1");
        }
        if locations.must_hold(from, self.policy) {
            return Stage::Stays(MIRRORED);
        }

        let has_zero_weight = self.policy.has_zero_weight(&destination.id);
        if has_zero_weight || !destination.durable || self.is_unwanted(destination, moment) {
            return Stage::Stays(EXCLUDED_BY_POLICY);
        }

        let remaining = self.holders_after_move(from, to, moment);
        if let Err(reason) = self.check_policy(&remaining, source.settings.tier.as_deref(), moment)
        {
            return Stage::Stays(reason);
        }
        if locations.is_off_machine(from)
            && locations.places_off_machine(self.record, self.policy)
            && !remaining.iter().any(|index| locations.is_off_machine(*index))
        {
            return Stage::Stays(LAST_OFF_MACHINE);
        }
        if standing(to) == Some(Standing::Good) {
            return Stage::Leave;
        }

        match reason_to_wait(destination, self.record.stored_bytes()) {
            Some(reason) => Stage::Waits(reason),
            None => Stage::Send,
        }
    }

    /// Returns the indexes of the locations that have a good, wanted replica once that at `from`
    /// has moved to `to`.
    fn holders_after_move(&self, from: usize, to: usize, moment: &Moment<'_>) -> Vec<usize> {
        let locations = moment.places;
        let mut holders = vec![to];
        for copy in &self.record.copies {
            if let Some((index, Standing::Good)) = locations.standing(copy)
                && index != from
                && index != to
                && !self.is_unwanted(&locations.all[index], moment)
            {
                holders.push(index);
            }
        }
        holders
    }

    /// Checks that the replicas in `remaining` satisfy the policy's target, and its rules for the
    /// `tier` that loses a replica. The error is the reason why the content stays.
    fn check_policy(
        &self,
        remaining: &[usize],
        tier: Option<&str>,
        moment: &Moment<'_>,
    ) -> Result<(), &'static str> {
        let locations = moment.places;
        let policy = self.policy;
        let count_domains = |indexes: &mut dyn Iterator<Item = usize>| {
            let mut domains = DomainSet::default();
            for index in indexes {
                domains.insert(locations.domain(index, policy.distinct));
            }
            domains.len()
        };
        if count_domains(&mut remaining.iter().copied()) < usize::from(policy.target) {
            return Err(BELOW_TARGET);
        }

        let applies = |rule: &&TierRule| {
            tier == Some(rule.tier.as_str()) && is_active(rule, self.record, moment.now)
        };
        for rule in policy.tiers.iter().filter(applies) {
            let mut in_tier = remaining
                .iter()
                .copied()
                .filter(|index| of_tier(&locations.all[*index], &rule.tier));
            if count_domains(&mut in_tier) < usize::from(rule.copies) {
                return Err(TIER_TOO_SMALL);
            }
        }
        Ok(())
    }
}
