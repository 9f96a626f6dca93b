//! Warns the operator about a data set's funds, proofs and session key.
//!
//! The provider keeps a data set only while the wallet pays, and shows that it has the data by
//! submitting *proofs* to the blockchain. Each probe reads the state of the funds, the proofs and
//! the session key into a [`Health`], which raises or clears the notices.

use std::time::Duration;

use cairnfs_base::types::counted;

use super::chain::EPOCHS_PER_DAY;
use crate::notice::{Notices, Topic};

const SECONDS_PER_DAY: u64 = 86_400;
/// A data set is proven once a day, so this allows for one missed proof.
const PROOF_OVERDUE_DAYS: u64 = 3;
/// A session key that expires sooner than this raises a notice.
const KEY_WARNING_DAYS: u64 = 14;

/// The state of a data set's payments and proofs at one probe. Times are *epochs*, the chain's
/// 30-second rounds, unless their name says seconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct Health {
    /// The current epoch.
    pub epoch: u64,
    /// The epoch of the last proof, or 0 before the first proving period.
    pub last_proven: u64,
    /// The epoch at which the wallet's deposit runs out.
    pub funded_until: u64,
    /// The epoch at which the service ends, if it has been terminated.
    pub end_epoch: Option<u64>,
    /// The remaining time for which the session key is authorized, if one is used.
    pub key_seconds_left: Option<u64>,
    /// The number of stored objects whose header the provider does not serve intact.
    pub unreadable_pieces: usize,
}

fn format_days(count: u64) -> String {
    counted(count, "day", "days")
}

impl Health {
    /// Raises or clears each notice. Funds that last for less than `funds_alarm` raise one.
    pub fn report(&self, funds_alarm: Duration, notices: &Notices) {
        notices.set(Topic::Funds, self.funds_notice(funds_alarm));
        notices.set(Topic::Proofs, self.proofs_notice());
        notices.set(Topic::SigningKey, self.key_notice());
    }

    fn days_until(&self, epoch: u64) -> u64 {
        epoch.saturating_sub(self.epoch) / EPOCHS_PER_DAY
    }

    fn funds_notice(&self, alarm: Duration) -> Option<String> {
        if self.funded_until <= self.epoch {
            return Some(
                "the wallet's funds have run out, so the provider may end the service".into(),
            );
        }

        let days_left = self.days_until(self.funded_until);
        if days_left.saturating_mul(SECONDS_PER_DAY) < alarm.as_secs() {
            return Some(format!("the wallet's funds last for {}", format_days(days_left)));
        }
        None
    }

    /// Returns the most serious sign that the provider may not keep the data, if there is one.
    fn proofs_notice(&self) -> Option<String> {
        if let Some(end) = self.end_epoch {
            let time_left = format_days(self.days_until(end));
            return Some(format!(
                "the service was terminated, and the provider may delete the data in {time_left}"
            ));
        }

        let days_since_proof = self.epoch.saturating_sub(self.last_proven) / EPOCHS_PER_DAY;
        if self.last_proven > 0 && days_since_proof >= PROOF_OVERDUE_DAYS {
            let elapsed = format_days(days_since_proof);
            return Some(format!("the provider has not proven the data set for {elapsed}"));
        }

        if self.unreadable_pieces > 0 {
            let pieces = counted(self.unreadable_pieces as u64, "piece", "pieces");
            return Some(format!("the provider does not serve {pieces} intact"));
        }
        None
    }

    fn key_notice(&self) -> Option<String> {
        match self.key_seconds_left? {
            0 => Some(
                "the session key is not authorized for the wallet, so nothing can be stored".into(),
            ),
            seconds if seconds < KEY_WARNING_DAYS * SECONDS_PER_DAY => Some(format!(
                "the session key expires in {}",
                format_days(seconds / SECONDS_PER_DAY)
            )),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notices_follow_the_standing() {
        let day = |number: u64| number * EPOCHS_PER_DAY;
        let good = Health {
            epoch: day(100),
            last_proven: day(98),
            funded_until: u64::MAX,
            end_epoch: None,
            key_seconds_left: Some(14 * SECONDS_PER_DAY),
            unreadable_pieces: 0,
        };

        let notices = Notices::default();
        for (health, expected) in [
            (Health { funded_until: day(129), ..good }, "last for 29 days"),
            (Health { funded_until: day(99), ..good }, "have run out"),
            (Health { last_proven: day(97), ..good }, "not proven the data set for 3 days"),
            (Health { end_epoch: Some(day(120)), ..good }, "delete the data in 20 days"),
            (Health { unreadable_pieces: 2, ..good }, "does not serve 2 pieces"),
            (Health { key_seconds_left: Some(90_000), ..good }, "expires in 1 day"),
        ] {
            health.report(Duration::from_hours(30 * 24), &notices);
            let all = notices.all();
            assert!(all.len() == 1 && all[0].text.contains(expected), "{all:?}");
        }

        Health { last_proven: 0, ..good }.report(Duration::from_hours(30 * 24), &notices);
        assert_eq!(notices.all(), []);
    }
}
