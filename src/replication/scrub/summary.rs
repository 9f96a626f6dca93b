//! Summarizes scrub results once an hour, because one event per replica would flood the event log.
//!
//! A pending summary is dropped at unmount, so that the unmount event stays last.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cairnfs_base::types::{BackendId, ByteSize, Cid};

use crate::machine::Outcome;

const REPORT_INTERVAL: Duration = Duration::from_hours(1);

/// The numbers of good and bad replicas found at one location, and the bytes read to check them.
#[derive(Debug, Default)]
struct Tally {
    good: u64,
    bad: u64,
    bytes: u64,
}

/// Per-backend counts of the replicas verified since the last report.
#[derive(Debug)]
pub(crate) struct ScrubSummary {
    reported_at: Instant,
    tallies: BTreeMap<BackendId, Tally>,
}

impl ScrubSummary {
    pub fn new(now: Instant) -> Self {
        Self { reported_at: now, tallies: BTreeMap::new() }
    }

    /// Counts the results of a batch of checks on one backend, which have read `bytes` in total.
    pub fn add(&mut self, id: &BackendId, outcomes: &[(Cid, Outcome)], bytes: u64) {
        let tally = self.tallies.entry(id.clone()).or_default();
        for (_, outcome) in outcomes {
            match outcome {
                Outcome::Bad(_) => tally.bad += 1,
                _ => tally.good += 1,
            }
        }
        tally.bytes = tally.bytes.saturating_add(bytes);
    }

    /// If a report is due, returns one line for each location with new results, and resets the
    /// counts.
    pub fn due(&mut self, now: Instant) -> Vec<(BackendId, String)> {
        if now.duration_since(self.reported_at) < REPORT_INTERVAL {
            return Vec::new();
        }

        self.reported_at = now;
        let tallies = std::mem::take(&mut self.tallies).into_iter();
        let active = tallies.filter(|(_, tally)| tally.good + tally.bad > 0);
        active
            .map(|(id, Tally { good, bad, bytes })| {
                (id, format!("{good} copies are good, {bad} bad; {} read", ByteSize(bytes)))
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::cid;
    use cairnfs_metadata::{CopyState, VerifyMethod};

    use super::*;

    #[test]
    fn summary_is_emitted_hourly() {
        let start = Instant::now();
        let mut scrubbed = ScrubSummary::new(start);
        let id = BackendId::local();
        let root = cid::of_raw(b"x");
        let good = (root, Outcome::Verified(VerifyMethod::ReadBack));
        scrubbed.add(&id, &[good.clone(), good.clone()], 1 << 20);
        scrubbed.add(&id, &[(root, Outcome::Bad(CopyState::Lost))], 1 << 20);
        assert!(scrubbed.due(start + REPORT_INTERVAL / 2).is_empty());

        let reported_at = scrubbed.due(start + REPORT_INTERVAL);
        assert_eq!(
            reported_at,
            [(id.clone(), "2 copies are good, 1 bad; 2.0 MiB read".to_owned())]
        );
        assert!(
            scrubbed.due(start + REPORT_INTERVAL * 2).is_empty(),
            "no summary without new activity"
        );

        scrubbed.add(&id, &[good], 0);
        assert!(scrubbed.due(start + REPORT_INTERVAL * 2).is_empty());
        assert_eq!(scrubbed.due(start + REPORT_INTERVAL * 3).len(), 1);
    }
}
