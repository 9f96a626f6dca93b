//! Accounts for a backend's requests and egress in the current month. Performs no I/O.

use cairnfs_backends::{Micros, Price};
use cairnfs_base::types::Timestamp;
use serde::{Deserialize, Serialize};

const SECONDS_PER_DAY: i64 = 86_400;
/// Minimum elapsed time assumed by a forecast, in seconds. The first hours of a month hold too
/// little data to extrapolate from.
const MIN_ELAPSED_SECONDS: i64 = SECONDS_PER_DAY;

/// The days from 1 March of the year 0 to 1970-01-01.
const DAYS_TO_UNIX_EPOCH: i64 = 719_468;
/// The mean length of a month is 30.4369 days.
const DAYS_PER_10000_MONTHS: i64 = 304_369;

/// Requests and bytes read in one month (UTC).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MonthlyUsage {
    /// Months since the year 0.
    pub month: i64,
    /// Bytes downloaded.
    pub bytes_out: u64,
    /// Number of requests.
    pub requests: u64,
}

/// Returns the days from 1970-01-01 to the first of `month`, which is counted from January of the
/// year 0 in the proleptic Gregorian calendar.
fn first_day(month: i64) -> i64 {
    // Start the year in March, so that the leap day is its last day.
    let year = (month - 2).div_euclid(12);
    let months_since_march = (month - 2).rem_euclid(12);
    // From March on, the lengths of the months repeat as 31, 30, 31, 30, 31: 153 days in five
    // months.
    let day_of_year = (153 * months_since_march + 2) / 5;
    let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
    year * 365 + leap_days + day_of_year - DAYS_TO_UNIX_EPOCH
}

/// Returns the month that contains `at`, counted from the year 0.
#[must_use]
pub fn month_of(at: Timestamp) -> i64 {
    let day = at.seconds.div_euclid(SECONDS_PER_DAY);
    // Estimate from the mean month length, then correct against the calendar.
    let mut month = 1970 * 12 + day.saturating_mul(10_000) / DAYS_PER_10000_MONTHS;
    while first_day(month + 1) <= day {
        month += 1;
    }

    while first_day(month) > day {
        month -= 1;
    }
    month
}

impl MonthlyUsage {
    /// Resets the counters if `now` is in a different month, including after a clock change.
    pub fn roll_over(&mut self, now: Timestamp) {
        let month = month_of(now);
        if month != self.month {
            *self = Self { month, ..Self::default() };
        }
    }

    /// Returns the cost of this usage at `price`.
    #[must_use]
    pub fn cost(&self, price: &Price) -> Micros {
        price.of_use(self.bytes_out, self.requests)
    }

    /// Extrapolates the cost linearly to the end of the month.
    #[must_use]
    pub fn forecast(&self, price: &Price, now: Timestamp) -> Micros {
        if month_of(now) != self.month {
            return Micros(0);
        }
        let start = first_day(self.month) * SECONDS_PER_DAY;
        let length = (first_day(self.month + 1) * SECONDS_PER_DAY - start).max(1);
        let elapsed = (now.seconds - start).clamp(MIN_ELAPSED_SECONDS, length);
        let Micros(so_far) = self.cost(price);
        let total = u128::from(so_far) * u128::from(length.unsigned_abs())
            / u128::from(elapsed.unsigned_abs());
        Micros(u64::try_from(total).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> Timestamp {
        let time = humantime::parse_rfc3339(text).unwrap();
        let seconds = time.duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
        Timestamp { seconds: seconds.cast_signed(), nanoseconds: 0 }
    }

    #[test]
    fn months_follow_the_calendar() {
        for year in 1970..2200i64 {
            for month in 1..=12i64 {
                let first = at(&format!("{year}-{month:02}-01T00:00:00Z"));
                let number = year * 12 + month - 1;
                assert_eq!(month_of(first), number, "{year}-{month}");
                assert_eq!(first_day(number) * SECONDS_PER_DAY, first.seconds);
                let before = Timestamp { seconds: first.seconds - 1, nanoseconds: 0 };
                assert_eq!(month_of(before), number - 1);
            }
        }
    }

    #[test]
    fn monthly_usage_resets_and_is_extrapolated() {
        let price = Price { gb_out: Micros(90_000), request: Micros(5), ..Price::default() };
        let mut spent = MonthlyUsage::default();
        let middle = at("2026-11-16T00:00:00Z");
        spent.roll_over(middle);
        (spent.bytes_out, spent.requests) = (2_000_000_000, 1000);
        assert_eq!(spent.cost(&price), Micros(185_000));
        assert_eq!(spent.forecast(&price, middle), Micros(370_000));
        // On the first day, the factor is capped at the number of days in the month.
        assert_eq!(spent.forecast(&price, at("2026-11-01T00:00:01Z")), Micros(30 * 185_000));

        let last = at("2026-11-30T23:59:59Z");
        spent.roll_over(last);
        assert_eq!(spent.requests, 1000);

        let next = at("2026-12-01T00:00:00Z");
        assert_eq!(spent.forecast(&price, next), Micros(0));
        spent.roll_over(next);
        assert_eq!((spent.requests, spent.bytes_out), (0, 0));
    }
}
