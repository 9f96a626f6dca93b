//! `cairn policy set --dry-run`: previews the effect of changing the volume's policy.

use std::collections::BTreeMap;

use crate::metadata::{ContentRecord, PinState};
use crate::protocol::handler::ProgressReport;
use crate::protocol::operations::policy::{PinStateCounts, PolicyPreview};
use crate::replication::Policy;
use crate::types::error::{Result, busy, failed};
use crate::volume::Volume;

/// Number of pins read per page.
const PAGE: usize = 1024;

fn count(counts: &mut PinStateCounts, pin: PinState) {
    match pin {
        PinState::BelowMin => counts.below_min += 1,
        PinState::BelowTarget => counts.below_target += 1,
        PinState::AtTarget => counts.at_target += 1,
        PinState::OverMax => counts.over_max += 1,
    }
}

fn copies(record: &ContentRecord) -> u64 {
    record.good_copies().count() as u64
}

/// Evaluates every pin against the proposed policy. Changes nothing.
pub(crate) fn preview(
    volume: &Volume,
    policy: &Policy,
    definitions: &BTreeMap<String, String>,
    progress: &mut dyn FnMut(ProgressReport),
) -> Result<PolicyPreview> {
    let book = volume.replicator.policies().tried(policy, definitions).map_err(failed)?;
    let mut before = PinStateCounts::default();
    let mut after = PinStateCounts::default();
    let mut copies_to_make = 0u64;
    let mut bytes_to_send = 0u64;
    let mut copies_to_give_up = 0u64;
    let mut contents = 0u64;
    let mut cursor = None;
    let total = volume.namespace.stats().pins;
    loop {
        let page = volume.namespace.contents_page(cursor.as_ref(), PAGE).map_err(failed)?;
        let Some((last, _)) = page.last() else { break };
        cursor = Some(*last);
        for (_, record) in page.iter().filter(|(_, record)| record.refs > 0) {
            let wanted = book.of(&record.policies);
            contents += 1;
            count(&mut before, record.pin);
            count(&mut after, volume.replicator.judge(&wanted, &record.copies));
            let missing = u64::from(wanted.target).saturating_sub(copies(record));
            copies_to_make += missing;
            bytes_to_send += missing.saturating_mul(record.stored_bytes());
            copies_to_give_up += copies(record).saturating_sub(u64::from(wanted.max));
        }

        progress(ProgressReport {
            what: "files checked".into(),
            done: contents,
            total: Some(total),
        });
        if volume.shutdown.is_triggered() {
            return Err(busy("the volume is being unmounted"));
        }
    }

    Ok(PolicyPreview {
        dry_run: true,
        policy: policy.to_string(),
        contents,
        before,
        after,
        copies_to_make,
        bytes_to_send,
        copies_to_give_up,
    })
}
