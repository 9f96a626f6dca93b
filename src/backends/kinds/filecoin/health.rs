//! Turns the chain's view of a data set into notices: funds, proofs and the session key.
//!
//! A provider keeps data only while it is paid, and shows that it has the data by submitting proofs
//! to the chain. These notices warn the operator when either stops, or when the key that authorizes
//! writes is about to expire.

use std::time::Duration;

use super::chain::EPOCHS_PER_DAY;
use crate::backends::notice::{Notices, Topic};
use crate::types::counted;

const SECONDS_PER_DAY: u64 = 86_400;
/// A data set is proven once a day, so this allows for one missed proof.
const PROOF_OVERDUE_DAYS: u64 = 3;
const KEY_WARNING_DAYS: u64 = 14;

/// The state of a data set's payments and proofs at one probe. Times are epochs of the chain,
/// unless their name says seconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct Standing {
    /// The current epoch.
    pub epoch: u64,
    /// The epoch of the last proof, or 0 before the first proving period.
    pub last_proven: u64,
    /// The epoch at which the wallet's deposit runs out.
    pub funded_until: u64,
    /// The epoch at which the service ends, if it has been terminated.
    pub ends: Option<u64>,
    /// The remaining time for which the session key is authorized, if one is used.
    pub key_seconds_left: Option<u64>,
    /// The number of stored objects whose header the provider does not serve intact.
    pub unreadable_pieces: usize,
}

fn days(count: u64) -> String {
    counted(count, "day", "days")
}

impl Standing {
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
        let left = self.days_until(self.funded_until);
        (left.saturating_mul(SECONDS_PER_DAY) < alarm.as_secs())
            .then(|| format!("the wallet's funds last for {}", days(left)))
    }

    fn proofs_notice(&self) -> Option<String> {
        let days_since_proof = self.epoch.saturating_sub(self.last_proven) / EPOCHS_PER_DAY;
        if let Some(end) = self.ends {
            let left = days(self.days_until(end));
            Some(format!(
                "the service was terminated, and the provider may delete the data in {left}"
            ))
        } else if self.last_proven > 0 && days_since_proof >= PROOF_OVERDUE_DAYS {
            Some(format!("the provider has not proven the data set for {}", days(days_since_proof)))
        } else {
            let pieces = counted(self.unreadable_pieces as u64, "piece", "pieces");
            (self.unreadable_pieces > 0)
                .then(|| format!("the provider does not serve {pieces} intact"))
        }
    }

    fn key_notice(&self) -> Option<String> {
        match self.key_seconds_left? {
            0 => Some(
                "the session key is not authorized for the wallet, so nothing can be stored".into(),
            ),
            left if left < KEY_WARNING_DAYS * SECONDS_PER_DAY => {
                Some(format!("the session key expires in {}", days(left / SECONDS_PER_DAY)))
            }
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
        let good = Standing {
            epoch: day(100),
            last_proven: day(98),
            funded_until: u64::MAX,
            ends: None,
            key_seconds_left: Some(14 * SECONDS_PER_DAY),
            unreadable_pieces: 0,
        };

        let notices = Notices::default();
        for (standing, expected) in [
            (Standing { funded_until: day(129), ..good }, "last for 29 days"),
            (Standing { funded_until: day(99), ..good }, "have run out"),
            (Standing { last_proven: day(97), ..good }, "not proven the data set for 3 days"),
            (Standing { ends: Some(day(120)), ..good }, "delete the data in 20 days"),
            (Standing { unreadable_pieces: 2, ..good }, "does not serve 2 pieces"),
            (Standing { key_seconds_left: Some(90_000), ..good }, "expires in 1 day"),
        ] {
            standing.report(Duration::from_hours(30 * 24), &notices);
            let all = notices.all();
            assert!(all.len() == 1 && all[0].text.contains(expected), "{all:?}");
        }

        Standing { last_proven: 0, ..good }.report(Duration::from_hours(30 * 24), &notices);
        assert_eq!(notices.all(), []);
    }
}
