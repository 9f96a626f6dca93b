//! Orders the backends from which to read a block. Performs no I/O.
//!
//! 1. Backends recorded as holding the content precede the others.
//! 2. Within each group, backends that recently returned corrupt data are last, preceded by those
//!    that recently lacked a block, flap or fail intermittently.
//! 3. Next, the lowest measured read time for the block size wins. Times within a factor of about
//!    1.5 are equal, as are all times below one millisecond. An unverified replica counts as twice
//!    as slow.
//! 4. Ties are broken by the price per byte and per request, then by the fewest reads in flight.
//!    With the `cost` strategy, price takes precedence over rule 3.
//!
//! A backend with no measurement, or only an old one, is tried with one read at a time.

use std::time::Duration;

use cairnfs_backends::{Micros, Price};
use cairnfs_base::types::BackendId;

use super::read_stats::Trust;

/// Known state of a content's replica on a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Holds {
    /// The replica was verified.
    Verified,
    /// The backend acknowledged the replica. Also used when the content is unknown.
    Claimed,
    /// The backend has no known good replica.
    No,
}

/// A backend that may hold a block.
#[derive(Debug, Clone, Copy)]
pub struct Source<'p> {
    /// Backend ID, used as the final tie-breaker.
    pub id: &'p BackendId,
    /// Trust level of the backend.
    pub trust: Trust,
    /// State of the replica on this backend.
    pub holds: Holds,
    /// Expected read time for the block; `None` if never measured.
    pub expected: Option<Duration>,
    /// Expected read time, discounted by the age of the measurement.
    pub expected_now: Option<Duration>,
    /// Number of reads in flight.
    pub busy: u32,
    /// Prices that the backend charges.
    pub price: Price,
}

/// Read time assumed for an unmeasured backend that already has a read in flight.
const UNMEASURED_READ_TIME: Duration = Duration::from_millis(250);

/// Egress is priced per gigabyte.
const BYTES_PER_GB: u128 = 1_000_000_000;

/// The sort key of a source, with the most important criterion first. Lower is better.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SortKey<'r> {
    lacks_replica: bool,
    trust: Trust,
    /// The quantized read time, or the price under the `cost` strategy.
    primary: u128,
    /// The other of those two.
    secondary: u128,
    reads_in_flight: u32,
    time_us: u64,
    id: &'r BackendId,
}

impl Source<'_> {
    /// Returns the read time used for ranking, in microseconds.
    fn ranking_time_us(&self) -> u64 {
        let expected = if self.busy == 0 {
            self.expected_now.unwrap_or_default()
        } else {
            self.expected.unwrap_or(UNMEASURED_READ_TIME)
        };
        let micros = u64::try_from(expected.as_micros()).unwrap_or(u64::MAX);
        micros.saturating_mul(if self.holds == Holds::Verified { 1 } else { 2 })
    }

    /// Returns the cost of reading `bytes` bytes, in 10^-15 currency units.
    fn cost(&self, bytes: u64) -> u128 {
        let Price { request: Micros(per_request), gb_out: Micros(per_gb), .. } = self.price;
        u128::from(per_request) * BYTES_PER_GB + u128::from(per_gb) * u128::from(bytes)
    }

    /// Returns the sort key; lower is better.
    fn rank(&self, bytes: u64, by_cost: bool) -> SortKey<'_> {
        let time_step = u128::from(quantize_time(self.ranking_time_us()));
        let cost = self.cost(bytes);
        SortKey {
            lacks_replica: self.holds == Holds::No,
            trust: self.trust,
            primary: if by_cost { cost } else { time_step },
            secondary: if by_cost { time_step } else { cost },
            reads_in_flight: self.busy,
            time_us: self.ranking_time_us(),
            id: self.id,
        }
    }
}

/// Quantizes a time in steps of about the square root of two. All times below one millisecond share
/// a step.
fn quantize_time(micros: u64) -> u32 {
    let micros = micros.max(1000);
    let doublings = micros.ilog2();
    // The bit below the highest one is set from 1.5 times a power of two on, which approximates the
    // square root of two well enough.
    let is_upper_half = micros >> (doublings - 1) & 1 == 1;
    doublings * 2 + u32::from(is_upper_half)
}

/// Sorts `sources`, best first, for a block of `bytes` bytes. Set `by_cost` if the policy's
/// strategy is `cost`.
pub fn order(sources: &mut [Source<'_>], bytes: u64, by_cost: bool) {
    sources.sort_by(|a, b| a.rank(bytes, by_cost).cmp(&b.rank(bytes, by_cost)));
}

#[cfg(test)]
mod tests {
    use cairnfs_backends::Micros;
    use proptest::prelude::*;

    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    fn place(id: &BackendId) -> Source<'_> {
        let price = Price::default();
        let known = Some(MS(10));
        let trust = Trust::Good;
        let holds = Holds::Verified;
        Source { id, trust, holds, expected: known, expected_now: known, busy: 0, price }
    }

    fn first(change: impl Fn(&mut Source<'_>, &mut Source<'_>), by_cost: bool) -> &'static str {
        let ids: [BackendId; 2] = ["a".parse().unwrap(), "b".parse().unwrap()];
        let mut a = place(&ids[0]);
        let mut b = place(&ids[1]);
        change(&mut a, &mut b);
        let mut both = [a, b];
        order(&mut both, 1 << 20, by_cost);
        if both[0].id == &ids[0] { "a" } else { "b" }
    }

    fn takes(place: &mut Source<'_>, ms: u64) {
        (place.expected, place.expected_now) = (Some(MS(ms)), Some(MS(ms)));
    }

    #[test]
    fn read_order_is_by_speed_then_cost_then_load() {
        assert_eq!(first(|a, _| takes(a, 40), false), "b");
        assert_eq!(first(|a, _| a.price.gb_out = Micros(1), false), "b");
        assert_eq!(first(|a, _| a.price.request = Micros(1), false), "b");
        assert_eq!(first(|a, _| a.busy = 1, false), "b");

        let quicker = |a: &mut Source<'_>, b: &mut Source<'_>| {
            takes(b, 40);
            a.price.gb_out = Micros(90_000);
        };
        assert_eq!(first(quicker, false), "a", "speed outranks cost");
        assert_eq!(first(quicker, true), "b", "cost outranks speed when thrifty");
        assert_eq!(first(|a, _| takes(a, 40), true), "b", "speed breaks a cost tie");
        assert_eq!(first(|_, _| {}, false), "a");
    }

    #[test]
    fn penalized_and_copyless_backends_are_read_last() {
        let slow_and_dear = |b: &mut Source<'_>| {
            takes(b, 5000);
            b.price.gb_out = Micros(1_000_000);
        };
        for by_cost in [false, true] {
            let bad = |a: &mut Source<'_>, b: &mut Source<'_>| {
                a.trust = Trust::Bad;
                b.trust = Trust::Doubtful;
                slow_and_dear(b);
            };
            assert_eq!(first(bad, by_cost), "b");

            let absent = |a: &mut Source<'_>, b: &mut Source<'_>| {
                a.holds = Holds::No;
                b.trust = Trust::Bad;
                slow_and_dear(b);
            };
            assert_eq!(first(absent, by_cost), "b");
        }
    }

    #[test]
    fn verified_copy_is_preferred_unless_much_slower() {
        assert_eq!(first(|a, _| a.holds = Holds::Claimed, false), "b");
        let slower = |a: &mut Source<'_>, b: &mut Source<'_>| {
            a.holds = Holds::Claimed;
            takes(b, 60);
        };
        assert_eq!(first(slower, false), "a");
    }

    #[test]
    fn unmeasured_backend_gets_one_read_at_a_time() {
        let unknown = |place: &mut Source<'_>| (place.expected, place.expected_now) = (None, None);
        assert_eq!(first(|_, b| unknown(b), false), "b");
        let tried = |_: &mut Source<'_>, b: &mut Source<'_>| {
            unknown(b);
            b.busy = 1;
        };
        assert_eq!(first(tried, false), "a");
    }

    fn any_source(id: BackendId) -> impl proptest::strategy::Strategy<Value = (BackendId, Facts)> {
        let trust = prop_oneof![Just(Trust::Good), Just(Trust::Doubtful), Just(Trust::Bad)];
        let holds = prop_oneof![Just(Holds::Verified), Just(Holds::Claimed), Just(Holds::No)];
        let time = proptest::option::of(0u64..20_000);
        (trust, holds, time, 0u32..4, 0u64..3, 0u64..3).prop_map(move |facts| (id.clone(), facts))
    }

    type Facts = (Trust, Holds, Option<u64>, u32, u64, u64);

    fn of_facts((id, facts): &(BackendId, Facts)) -> Source<'_> {
        let (trust, holds, time, busy, gb_out, request) = *facts;
        let mut price = Price::default();
        (price.gb_out, price.request) = (Micros(gb_out * 50_000), Micros(request));
        let expected = time.map(MS);
        Source { id, trust, holds, expected, expected_now: expected, busy, price }
    }

    proptest! {
        /// For any input, the order is deterministic and lists each backend once. A distrusted
        /// holder never precedes a trusted one, nor a slower and costlier backend a better one.
        #[test]
        fn read_order_is_total_and_respects_dominance(
            places in ["a", "b", "c", "d", "e"].map(|id| any_source(id.parse().unwrap())),
            bytes in 0u64..(2 << 20),
            by_cost: bool,
            seed: u64,
        ) {
            let mut sorted: Vec<_> = places.iter().map(of_facts).collect();
            order(&mut sorted, bytes, by_cost);
            let ids = |all: &[Source<'_>]| all.iter().map(|s| s.id.clone()).collect::<Vec<_>>();
            let mut shuffled: Vec<_> = places.iter().map(of_facts).collect();
            fastrand::Rng::with_seed(seed).shuffle(&mut shuffled);
            order(&mut shuffled, bytes, by_cost);
            prop_assert_eq!(ids(&sorted), ids(&shuffled));
            let mut all = ids(&sorted);
            all.sort();
            all.dedup();
            prop_assert_eq!(all.len(), places.len());
            for (n, earlier) in sorted.iter().enumerate() {
                for later in &sorted[n + 1..] {
                    let no = |s: &Source<'_>| s.holds == Holds::No;
                    prop_assert!(no(later) || !no(earlier));
                    if no(later) != no(earlier) {
                        continue;
                    }
                    prop_assert!(earlier.trust <= later.trust);
                    if earlier.trust < later.trust {
                        continue;
                    }
                    let worse = earlier.ranking_time_us() >= later.ranking_time_us() * 3 / 2 + 1500
                        && earlier.cost(bytes) >= later.cost(bytes);
                    prop_assert!(!worse, "{earlier:?} before {later:?}");
                }
            }
        }
    }
}
