//! `cairn policy set --dry-run`: previews the effect of changing the volume's policy.
//!
//! The preview counts *pins*. A pin is one distinct file content, which identical files share.
//! Its good copies are compared with the target and the maximum of the policy that it would have.

use std::collections::BTreeMap;

use crate::metadata::{ContentRecord, PinState};
use crate::protocol::handler::ProgressReport;
use crate::protocol::operations::policy::{PinStateCounts, PolicyPreview};
use crate::replication::Policy;
use crate::types::error::{Result, busy, failed};
use crate::volume::Volume;

const PINS_PER_PAGE: usize = 1024;

/// The effect of the proposed policy on the pins that have been evaluated so far.
#[derive(Default)]
struct Totals {
    pins: u64,
    current_states: PinStateCounts,
    proposed_states: PinStateCounts,
    copies_to_make: u64,
    bytes_to_upload: u64,
    copies_to_release: u64,
}

impl Totals {
    /// Adds a pin that would have the policy `proposed`, and thereby the state `proposed_state`.
    fn add(&mut self, pin: &ContentRecord, proposed: &Policy, proposed_state: PinState) {
        self.pins += 1;
        count_state(&mut self.current_states, pin.pin);
        count_state(&mut self.proposed_states, proposed_state);

        let good_copies = pin.good_copies().count() as u64;
        let missing_copies = u64::from(proposed.target).saturating_sub(good_copies);
        self.copies_to_make += missing_copies;
        self.bytes_to_upload += missing_copies.saturating_mul(pin.stored_bytes());
        self.copies_to_release += good_copies.saturating_sub(u64::from(proposed.max));
    }

    fn into_preview(self, policy: &Policy) -> PolicyPreview {
        PolicyPreview {
            dry_run: true,
            policy: policy.to_string(),
            contents: self.pins,
            before: self.current_states,
            after: self.proposed_states,
            copies_to_make: self.copies_to_make,
            bytes_to_send: self.bytes_to_upload,
            copies_to_give_up: self.copies_to_release,
        }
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

/// Evaluates every referenced pin as if the volume had `policy`, and the named policies in
/// `definitions`. Changes nothing.
pub(crate) fn preview(
    volume: &Volume,
    policy: &Policy,
    definitions: &BTreeMap<String, String>,
    progress: &mut dyn FnMut(ProgressReport),
) -> Result<PolicyPreview> {
    let proposed_policies =
        volume.replicator.policies().tried(policy, definitions).map_err(failed)?;
    let total = Some(volume.namespace.stats().pins);
    let mut totals = Totals::default();
    let mut cursor = None;
    loop {
        let page =
            volume.namespace.contents_page(cursor.as_ref(), PINS_PER_PAGE).map_err(failed)?;
        let Some((last, _)) = page.last() else { break };
        cursor = Some(*last);

        for (_, pin) in page.iter().filter(|(_, pin)| pin.refs > 0) {
            let proposed = proposed_policies.of(&pin.policies);
            let proposed_state = volume.replicator.judge(&proposed, &pin.copies);
            totals.add(pin, &proposed, proposed_state);
        }

        progress(ProgressReport { what: "files checked".into(), done: totals.pins, total });
        if volume.shutdown.is_triggered() {
            return Err(busy("the volume is being unmounted"));
        }
    }

    Ok(totals.into_preview(policy))
}
