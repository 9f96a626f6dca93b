//! `cairn policy set --dry-run`: previews the effect of changing the volume's policy.

use serde_json::{Value, json};

use super::rules::changed_policy;
use crate::metadata::{ContentRecord, PinState};
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::handler::ProgressReport;
use crate::volume::Volume;

/// Number of pins read per page.
const PAGE: usize = 1024;

/// Number of pins in each `PinState`.
#[derive(Default)]
struct Counts([u64; 4]);

impl Counts {
    fn add(&mut self, pin: PinState) {
        self.0[pin as usize] += 1;
    }

    fn json(&self) -> Value {
        let [below_min, below_target, at_target, over_max] = self.0;
        json!({
            "below_min": below_min, "below_target": below_target, "at_target": at_target,
            "over_max": over_max,
        })
    }
}

fn copies(record: &ContentRecord) -> u64 {
    record.good_copies().count() as u64
}

/// Evaluates every pin against the proposed policy. Changes nothing.
pub(crate) fn preview(
    volume: &Volume,
    text: &str,
    progress: &mut dyn FnMut(ProgressReport),
) -> Result<Value, Failure> {
    let (policy, definitions) = changed_policy(volume, text)?;
    let book = volume.replicator.policies().tried(&policy, &definitions).map_err(failed)?;
    let (mut before, mut after) = (Counts::default(), Counts::default());
    let (mut made, mut made_bytes, mut given_up, mut contents) = (0u64, 0u64, 0u64, 0u64);
    let (mut at, total) = (None, volume.namespace.stats().pins);
    loop {
        let page = volume.namespace.contents_page(at.as_ref(), PAGE).map_err(failed)?;
        let Some((last, _)) = page.last() else { break };
        at = Some(*last);
        for (_, record) in page.iter().filter(|(_, record)| record.refs > 0) {
            let wanted = book.of(&record.policies);
            contents += 1;
            before.add(record.pin);
            after.add(volume.replicator.judge(&wanted, &record.copies));
            let missing = u64::from(wanted.target).saturating_sub(copies(record));
            made += missing;
            made_bytes += missing.saturating_mul(record.stored_bytes());
            given_up += copies(record).saturating_sub(u64::from(wanted.max));
        }
        progress(ProgressReport {
            what: "contents looked at".into(),
            done: contents,
            total: Some(total),
        });
        if volume.shutdown.is_triggered() {
            return Err(Failure::new(ErrorCode::Busy, "the volume is being unmounted"));
        }
    }
    Ok(json!({
        "dry_run": true, "policy": policy.to_string(), "contents": contents,
        "before": before.json(), "after": after.json(),
        "copies_to_make": made, "bytes_to_send": made_bytes, "copies_to_give_up": given_up,
    }))
}
