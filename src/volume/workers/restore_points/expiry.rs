//! Decides which automatic restore points are no longer kept.
//!
//! Points are thinned out as they age. Ages are in *mounted time*, which advances only while the
//! volume is mounted. A *burst* is a series of changes after a quiet period. The point before one
//! is the likeliest to be wanted, so more of those are kept than of the periodic ones.
//!
//! The first of these rules that applies to a point decides:
//!
//! - A pinned point stays. So does one whose own retention time has not passed.
//! - A point that is at most an hour old stays.
//! - A point that is older than the configured retention time expires.
//! - Of the points before bursts, the [`KEPT_PER_HOUR`] of each hour that lasted longest stay.
//!   A periodic point counts as one of them if its state lasted [`LONG_LIVED_STATE_S`] or longer.
//! - Of the other periodic points, the last one of each hour stays.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use cairnfs_metadata::RestorePoint;

const HOUR_S: u64 = 3600;
/// The number of points that stay of each hour, among those that precede a burst of changes.
const KEPT_PER_HOUR: usize = 6;
/// A point counts as one before a burst if the next point came at least this much later. At most
/// [`KEPT_PER_HOUR`] such points can be created in an hour, so thinning removes none of them.
const LONG_LIVED_STATE_S: u64 = HOUR_S / KEPT_PER_HOUR as u64;

/// A group of points that compete for retention.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Bucket {
    /// The hour in which the points were created, counted from the Unix epoch.
    hour: i64,
    is_before_burst: bool,
}

impl Bucket {
    /// Returns how many of its points survive thinning.
    fn capacity(&self) -> usize {
        if self.is_before_burst { KEPT_PER_HOUR } else { 1 }
    }
}

/// The priority of a point within its [`Bucket`]. The highest ranks stay.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// How long the state lasted. It is zero for periodic points, so that the newest one wins.
    lasted_s: u64,
    number: u64,
}

/// Returns the numbers of the points to remove at the mounted time `now_s`, given the retention
/// time `keep_s`.
pub(super) fn expired(
    points: &[RestorePoint],
    now_s: u64,
    keep_s: u64,
    creates_points: bool,
) -> Vec<u64> {
    let mut expired_numbers = Vec::new();
    let mut to_thin = Vec::new();
    for point in points.iter().filter(|point| !point.is_pinned() && !point.is_kept(now_s)) {
        let age_s = age_in_seconds(point, now_s, creates_points);
        if age_s > keep_s.max(HOUR_S) {
            expired_numbers.push(point.number);
        } else if age_s > HOUR_S {
            to_thin.push(point);
        }
    }

    expired_numbers.extend(thin_hourly(&to_thin));
    expired_numbers
}

/// Returns the age of `point` at the mounted time `now_s`.
///
/// Age counts from the next point, since a point is the state of the tree until then. The newest
/// one of a quiet volume therefore does not age, as long as the volume `creates_points`.
fn age_in_seconds(point: &RestorePoint, now_s: u64, creates_points: bool) -> u64 {
    let until_s = match point.end {
        Some(end) => end.mounted_s,
        None if creates_points => now_s,
        None => point.mounted_s,
    };
    now_s.saturating_sub(until_s)
}

/// Groups `points` into buckets, and returns the numbers of those that do not fit into theirs.
fn thin_hourly(points: &[&RestorePoint]) -> Vec<u64> {
    let mut buckets = BTreeMap::<Bucket, Vec<Rank>>::new();
    for point in points {
        let lasted_s = point.end.map_or(u64::MAX, |end| end.lasted_s);
        let is_before_burst = point.is_before_burst || lasted_s >= LONG_LIVED_STATE_S;
        let hour = point.created.seconds.div_euclid(HOUR_S.cast_signed());
        let lasted_s = if is_before_burst { lasted_s } else { 0 };
        let rank = Rank { lasted_s, number: point.number };
        buckets.entry(Bucket { hour, is_before_burst }).or_default().push(rank);
    }

    let mut surplus = Vec::new();
    for (bucket, mut ranks) in buckets {
        ranks.sort_unstable_by_key(|rank| Reverse(*rank));
        surplus.extend(ranks.iter().skip(bucket.capacity()).map(|rank| rank.number));
    }
    surplus
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::Timestamp;

    use super::*;

    const DAY: u64 = 24 * 60;

    /// Adds a point, whose number is its minute, to a volume that was mounted all the time.
    fn add(points: &mut Vec<RestorePoint>, minute: u64, is_before_burst: bool) {
        let point = RestorePoint {
            number: minute,
            created: Timestamp { seconds: minute.cast_signed() * 60, nanoseconds: 0 },
            mounted_s: minute * 60,
            is_before_burst,
            ..RestorePoint::default()
        };
        if let Some(previous) = points.last_mut() {
            previous.end_at(&point);
        }
        points.push(point);
    }

    /// Removes the points that have expired at `minute`, and returns the numbers of the others.
    fn survivors_at(points: &mut Vec<RestorePoint>, minute: u64, creates_points: bool) -> Vec<u64> {
        let expired_numbers = expired(points, minute * 60, DAY * 60, creates_points);
        points.retain(|point| !expired_numbers.contains(&point.number));
        points.iter().map(|point| point.number).collect()
    }

    #[test]
    fn periodic_points_thin_out_to_hourly_and_expire() {
        let mut points = Vec::new();
        for minute in (0..=3000).step_by(5) {
            add(&mut points, minute, false);
            survivors_at(&mut points, minute, true);
        }
        // Point 1555 ended at minute 1560, exactly a day ago, so it is the oldest that stays.
        // Point 2930 is the newest that ended over an hour ago, so it wins its hour, and the later
        // ones are not thinned yet.
        let hourly = (1555..2930).step_by(60);
        let expected: Vec<u64> = hourly.chain((2930..=3000).step_by(5)).collect();
        assert_eq!(survivors_at(&mut points, 3000, true), expected);
    }

    #[test]
    fn thinning_keeps_the_states_that_lasted_longest() {
        let mut points = Vec::new();
        for minute in [0, 1, 3, 4, 7, 8, 12, 17, 18, 24, 50, 51, 70] {
            add(&mut points, minute, true);
        }
        assert_eq!(survivors_at(&mut points, 600, true), [4, 8, 12, 18, 24, 51, 70]);
    }

    #[test]
    fn long_state_survives_the_damage_that_follows_in_the_same_hour() {
        let mut points = Vec::new();
        for minute in [8, 50, 55, 200] {
            add(&mut points, minute, false);
        }
        assert!(survivors_at(&mut points, 50 + DAY, true).contains(&8));
        assert!(!survivors_at(&mut points, 51 + DAY, true).contains(&8));
    }

    #[test]
    fn quiet_volume_keeps_its_last_state_for_a_day_after_a_change() {
        let mut points = Vec::new();
        add(&mut points, 0, true);
        assert_eq!(survivors_at(&mut points, 7 * DAY, true), [0]);
        add(&mut points, 7 * DAY, true);
        assert_eq!(survivors_at(&mut points, 8 * DAY, true), [0, 7 * DAY]);
        assert_eq!(survivors_at(&mut points, 8 * DAY + 1, true), [7 * DAY]);
    }

    #[test]
    fn point_before_a_mass_change_stays_until_its_own_limit() {
        let mut points = Vec::new();
        add(&mut points, 0, true);
        add(&mut points, 1, true);
        points[0].kept_until_s = 7 * DAY * 60;
        assert_eq!(survivors_at(&mut points, 7 * DAY - 1, true), [0, 1]);
        assert_eq!(survivors_at(&mut points, 7 * DAY, true), [1]);
    }

    #[test]
    fn only_pinned_points_outlive_the_setting() {
        let mut points = Vec::new();
        for minute in [0, 5, 10] {
            add(&mut points, minute, false);
        }
        (points[0].held, points[1].schedule) = (true, Some("daily".into()));
        assert_eq!(survivors_at(&mut points, 3000, false), [0, 5]);
    }
}
