//! Predicts the effect of changing a policy, by running the planner with the new one.
//!
//! The preview counts pins.

use std::collections::HashSet;

use cairnfs_base::types::error::{Result, busy};
use cairnfs_base::types::{Cid, Ino, Timestamp, counted};
use cairnfs_metadata::{ContentRecord, PinState};
use cairnfs_replication::machine::{Content, DomainSet, Job, Locations, Standing, forecast};
use cairnfs_replication::{Policy, PolicyBook};
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::policy::{PinStateCounts, PolicyPreview};

use super::rule_change::{AffectedPin, RuleChange};
use crate::backend::drain::reserve_space;

const PINS_PER_PAGE: usize = 1024;
/// Maximum number of paths in a preview.
const MAX_LISTED_PATHS: usize = 5;

/// Says why no file can reach the target of `policy`, if the volume has too few failure domains.
pub(crate) fn unmet_target(volume: &Volume, policy: &Policy) -> Option<String> {
    let locations = volume.replicator.machine().locations();
    let possible = locations.configured(&DomainSet::default(), policy);
    if possible >= usize::from(policy.target) {
        return None;
    }

    let cause = if is_limited_by_exclusion(&locations, policy) {
        format!(
            "exclude= leaves independent locations for only {possible}; exclude fewer backends, \
             add one, or lower the target"
        )
    } else {
        format!(
            "the volume has independent locations for only {possible}; add a backend, or lower \
             the target"
        )
    };
    let target = counted(policy.target.into(), "copy", "copies");
    Some(format!("the target of {target} cannot be met: {cause}"))
}

/// Returns whether `policy` would have more failure domains without its `exclude`.
pub(crate) fn is_limited_by_exclusion(locations: &Locations, policy: &Policy) -> bool {
    let mut unrestricted = policy.clone();
    unrestricted.exclude.clear();
    let domains = |policy: &Policy| locations.configured(&DomainSet::default(), policy);
    domains(policy) < domains(&unrestricted)
}

/// Returns the locations as if all existing copies could be read. A policy outlasts an outage or a
/// pause, which only postpones the release of copies.
fn locations_without_outages(volume: &Volume) -> Locations {
    let mut locations = Locations::clone(&volume.replicator.machine().locations());
    for location in &mut locations.all {
        location.readable = true;
        location.given_up = false;
        location.paused = false;
        location.trusted_since = Timestamp { seconds: 0, nanoseconds: 0 };
    }
    locations
}

/// The effect of a proposed policy on the pins that have been evaluated so far.
struct Effect<'v> {
    volume: &'v Volume,
    locations: Locations,
    preview: PolicyPreview,
    /// The first pins that would have no copy on a backend any more.
    leaving_examples: Vec<Cid>,
}

impl<'v> Effect<'v> {
    fn new(volume: &'v Volume, policy: &Policy) -> Self {
        let preview = PolicyPreview {
            dry_run: true,
            policy: policy.to_string(),
            contents: 0,
            before: PinStateCounts::default(),
            after: PinStateCounts::default(),
            copies_to_make: 0,
            bytes_to_send: 0,
            copies_to_give_up: 0,
            files_leaving_backends: 0,
            paths_leaving_backends: Vec::new(),
            replaces: None,
            unmet_target: unmet_target(volume, policy),
        };
        let locations = locations_without_outages(volume);
        Self { volume, locations, preview, leaving_examples: Vec::new() }
    }

    fn is_on_a_backend(&self, record: &ContentRecord) -> bool {
        let mut remote = record.copies.iter().filter(|copy| !copy.backend.is_local());
        remote.any(|copy| matches!(self.locations.standing(copy), Some((_, Standing::Good))))
    }

    fn add(&mut self, pin: &AffectedPin<'_>) {
        let replicator = &self.volume.replicator;
        let Content { root, record, policy } = pin.content;
        self.preview.contents += 1;
        count_state(&mut self.preview.before, record.pin);
        count_state(&mut self.preview.after, replicator.judge(policy, &record.copies));

        let outcome = forecast(&pin.content, &replicator.machine().moment(&self.locations));
        for step in &outcome.steps {
            match step.job {
                Job::Send | Job::Repair => {
                    let bytes = record.stored_bytes();
                    reserve_space(&mut self.locations, &step.place, bytes);
                    self.preview.copies_to_make += 1;
                    self.preview.bytes_to_send = self.preview.bytes_to_send.saturating_add(bytes);
                }
                Job::Release => self.preview.copies_to_give_up += 1,
                Job::Verify | Job::Audit => {}
            }
        }

        if self.is_on_a_backend(record) && !self.is_on_a_backend(&outcome.record) {
            self.preview.files_leaving_backends += pin.files;
            if self.leaving_examples.len() < MAX_LISTED_PATHS {
                self.leaving_examples.push(*root);
            }
        }
    }

    fn into_preview(self) -> Result<PolicyPreview> {
        let paths = self.volume.paths.paths(self.leaving_examples)?;
        let mut paths_leaving_backends: Vec<String> = paths.into_values().collect();
        paths_leaving_backends.sort_unstable();
        Ok(PolicyPreview { paths_leaving_backends, ..self.preview })
    }
}

fn count_state(counts: &mut PinStateCounts, state: PinState) {
    match state {
        PinState::BelowMin => counts.below_min += 1,
        PinState::BelowTarget => counts.below_target += 1,
        PinState::AtTarget => counts.at_target += 1,
        PinState::OverMax => counts.over_max += 1,
    }
}

/// Evaluates every referenced pin as if the volume had the `proposed` default and named policies.
/// `policy` is the one among them that changes.
pub(super) fn preview_policies(
    volume: &Volume,
    proposed: &PolicyBook,
    policy: &Policy,
    progress: Progress<'_>,
) -> Result<PolicyPreview> {
    let total = Some(volume.namespace.stats().pins);
    let mut effect = Effect::new(volume, policy);
    let mut cursor = None;
    loop {
        let page = volume.namespace.contents_page(cursor.as_ref(), PINS_PER_PAGE)?;
        let Some((last, _)) = page.last() else { break };
        cursor = Some(*last);

        for (root, record) in page.iter().filter(|(_, record)| record.is_pin()) {
            let policy = proposed.of(&record.policies);
            let content = Content { root, record, policy: &policy };
            effect.add(&AffectedPin { content, files: record.refs });
        }

        let done = effect.preview.contents;
        progress(ProgressReport { what: "files checked".into(), done, total });
        if volume.shutdown.is_triggered() {
            return Err(busy("the volume is being unmounted"));
        }
    }

    effect.into_preview()
}

/// Evaluates the pins at or below `ino` as if it had `rule`, and thereby `policy`.
pub(super) fn preview_rule(
    volume: &Volume,
    ino: Ino,
    rule: &str,
    policy: &Policy,
    progress: Progress<'_>,
) -> Result<PolicyPreview> {
    let mut effect = Effect::new(volume, policy);
    let selected = HashSet::from([ino]);
    RuleChange::new(volume, &selected, rule)?.each_pin(progress, &mut |pin| effect.add(pin))?;
    effect.into_preview()
}
