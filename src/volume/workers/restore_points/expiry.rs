//! Decides which automatic restore points are no longer kept.
//!
//! Points are thinned out as they age. Ages are in *mounted time*, which advances only while the
//! volume is mounted. A *burst* is a series of changes after a quiet period. The point before one
//! is the likeliest to be wanted, so more of those are kept than of the periodic ones.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::metadata::RestorePoint;

const HOUR_S: u64 = 3600;
/// The number of points that stay of each hour, among those that precede a burst of changes.
const KEPT_PER_HOUR: usize = 6;
/// A state that lasted this long counts as one before a burst. At most [`KEPT_PER_HOUR`] of them
/// begin in an hour, so all stay.
const LONG_S: u64 = HOUR_S / KEPT_PER_HOUR as u64;

/// Returns the numbers of the points to remove at the mounted time `now_s`.
///
/// All points of the last hour stay. Of each earlier hour within `keep_s`, the states before bursts
/// that lasted longest stay, and the last periodic point.
///
/// Age counts from the next point, since a point is the state of the tree until then. The newest
/// one of a quiet volume therefore stays, as long as the volume `creates_points`.
pub(super) fn expired(
    points: &[RestorePoint],
    now_s: u64,
    keep_s: u64,
    creates_points: bool,
) -> Vec<u64> {
    let mut expired_numbers = Vec::new();
    let mut hours = BTreeMap::<_, Vec<_>>::new();
    for point in points.iter().filter(|point| !point.is_pinned() && !point.is_kept(now_s)) {
        let until_s = match point.end {
            Some(end) => end.mounted_s,
            None if creates_points => now_s,
            None => point.mounted_s,
        };
        let age_s = now_s.saturating_sub(until_s);
        if age_s > keep_s.max(HOUR_S) {
            expired_numbers.push(point.number);
        } else if age_s > HOUR_S {
            let lasted_s = point.end.map_or(u64::MAX, |end| end.lasted_s);
            let is_burst = point.is_before_burst || lasted_s >= LONG_S;
            let hour = point.created.seconds.div_euclid(HOUR_S.cast_signed());
            // The best rank sorts first: the longest state before a burst, or the last periodic
            // point.
            let rank = Reverse((if is_burst { lasted_s } else { 0 }, point.number));
            hours.entry((hour, is_burst)).or_default().push(rank);
        }
    }

    for ((_, is_burst), mut ranks) in hours {
        ranks.sort_unstable();
        let thinned = ranks.into_iter().skip(if is_burst { KEPT_PER_HOUR } else { 1 });
        expired_numbers.extend(thinned.map(|Reverse((_, number))| number));
    }
    expired_numbers
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Timestamp;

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

    fn expire(points: &mut Vec<RestorePoint>, minute: u64, creates_points: bool) -> Vec<u64> {
        let expired_numbers = expired(points, minute * 60, DAY * 60, creates_points);
        points.retain(|point| !expired_numbers.contains(&point.number));
        points.iter().map(|point| point.number).collect()
    }

    #[test]
    fn periodic_points_thin_out_to_hourly_and_expire() {
        let mut points = Vec::new();
        for minute in (0..=3000).step_by(5) {
            add(&mut points, minute, false);
            expire(&mut points, minute, true);
        }
        let hourly = (1555..2930).step_by(60);
        let expected: Vec<u64> = hourly.chain((2930..=3000).step_by(5)).collect();
        assert_eq!(expire(&mut points, 3000, true), expected);
    }

    #[test]
    fn thinning_keeps_the_states_that_lasted_longest() {
        let mut points = Vec::new();
        for minute in [0, 1, 3, 4, 7, 8, 12, 17, 18, 24, 50, 51, 70] {
            add(&mut points, minute, true);
        }
        assert_eq!(expire(&mut points, 600, true), [4, 8, 12, 18, 24, 51, 70]);
    }

    #[test]
    fn long_state_survives_the_damage_that_follows_in_the_same_hour() {
        let mut points = Vec::new();
        for minute in [8, 50, 55, 200] {
            add(&mut points, minute, false);
        }
        assert!(expire(&mut points, 50 + DAY, true).contains(&8));
        assert!(!expire(&mut points, 51 + DAY, true).contains(&8));
    }

    #[test]
    fn quiet_volume_keeps_its_last_state_for_a_day_after_a_change() {
        let mut points = Vec::new();
        add(&mut points, 0, true);
        assert_eq!(expire(&mut points, 7 * DAY, true), [0]);
        add(&mut points, 7 * DAY, true);
        assert_eq!(expire(&mut points, 8 * DAY, true), [0, 7 * DAY]);
        assert_eq!(expire(&mut points, 8 * DAY + 1, true), [7 * DAY]);
    }

    #[test]
    fn point_before_a_mass_change_stays_until_its_own_limit() {
        let mut points = Vec::new();
        add(&mut points, 0, true);
        add(&mut points, 1, true);
        points[0].kept_until_s = 7 * DAY * 60;
        assert_eq!(expire(&mut points, 7 * DAY - 1, true), [0, 1]);
        assert_eq!(expire(&mut points, 7 * DAY, true), [1]);
    }

    #[test]
    fn only_pinned_points_outlive_the_setting() {
        let mut points = Vec::new();
        for minute in [0, 5, 10] {
            add(&mut points, minute, false);
        }
        (points[0].held, points[1].schedule) = (true, Some("daily".into()));
        assert_eq!(expire(&mut points, 3000, false), [0, 5]);
    }
}
