//! Notices that much of the volume was overwritten or deleted, however slowly.
//!
//! Each restore point has a count of its files that have been *lost* since, that is overwritten or
//! deleted. Ordinary work raises that count as the point ages, which is called *drift*. The
//! *suspect* is the point whose count exceeds the drift the most, and so is the last one before the
//! damage.
//!
//! A point does not expire while it is the suspect. Once a quarter of its files are lost, that is a
//! *mass change*, and the point is held for a week. So is the one just before the
//! [accident](super::accident), if the loss was sudden. A point is *judged* once its losses have been
//! reported or were intended, and can then no longer become the suspect.

use std::time::{Duration, Instant};

use cairnfs_metadata::{FileCounts, InodeRecord, MetadataError, Namespace, RestorePoint};
use cairnfs_vfs::Vfs;

use super::accident::point_before_accident;

const DAY_S: u64 = 24 * 3600;
/// Mounted time for which the point before a mass change stays.
pub const HOLD_S: u64 = 7 * DAY_S;
/// A mass change loses at least one file in this many, and at least [`MIN_LOST_FILES`] in all.
const MASS_CHANGE_DIVISOR: u64 = 4;
pub(super) const MIN_LOST_FILES: u64 = 20;
/// Ordinary work changes up to one file in this many a day.
const DAILY_DRIFT_DIVISOR: u64 = 25;

/// Files that are younger than this may be the output of a daily job.
const SHORT_LIVED_S: i64 = 2 * DAY_S.cast_signed();
/// Short-lived files stop counting as lost once a hold is this old, or once there are
/// [`MAX_HOLDS_FOR_NEW_FILES`] holds.
const RECURRENCE_S: u64 = 3600;
const MAX_HOLDS_FOR_NEW_FILES: usize = 2;

/// A burst of changes has ended after this time without a request that changes the filesystem.
const BURST_END: Duration = Duration::from_secs(2);
/// The warning of a mass change waits this long for the change to end, because only then can its
/// command spare the other folders and the later work.
const MAX_WARNING_DELAY: Duration = Duration::from_secs(10);
/// On a volume that is never quiet, the losses are counted at this interval.
const BUSY_INTERVAL: Duration = Duration::from_secs(10);
/// Counting pauses for this multiple of its own duration, up to [`MAX_PAUSE`].
const PAUSE_FACTOR: u32 = 100;
const MAX_PAUSE: Duration = Duration::from_mins(10);

/// The last point before the largest unusual loss of files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Suspect {
    pub point: u64,
    pub lost_files: u64,
    pub is_mass_change: bool,
}

/// A point that has lost at least as many files as ordinary work explains.
struct Candidate<'p> {
    point: &'p RestorePoint,
    lost_files: u64,
    /// The loss beyond the drift, in a unit that serves only for comparison.
    excess: u128,
}

pub(super) fn is_mass_loss(lost_files: u64, point: &RestorePoint) -> bool {
    lost_files >= point.files / MASS_CHANGE_DIVISOR
}

/// Returns the suspect among the listed `points` at the mounted time `now_s`.
fn find_suspect(points: &[RestorePoint], lost: &FileCounts, now_s: u64) -> Option<Suspect> {
    let candidates = points.iter().filter(|point| !point.is_judged).filter_map(|point| {
        let lost_files = *lost.get(&point.number)?;
        // A point is the state of the tree until the next one.
        let age_s = now_s.saturating_sub(point.end.map_or(now_s, |end| end.mounted_s));
        // Ordinary work explains `files * age_s / (DAILY_DRIFT_DIVISOR * DAY_S)` lost files. Both
        // sides of the comparison are multiplied by that divisor, so that integers suffice.
        let drift = u128::from(point.files) * u128::from(age_s);
        let loss = u128::from(lost_files) * u128::from(DAILY_DRIFT_DIVISOR * DAY_S);
        Some(Candidate { point, lost_files, excess: loss.checked_sub(drift)? })
    });
    let Candidate { point, lost_files, .. } =
        candidates.max_by_key(|candidate| (candidate.excess, candidate.point.number))?;

    let is_mass_change = is_mass_loss(lost_files, point);
    (lost_files >= MIN_LOST_FILES).then_some(Suspect {
        point: point.number,
        lost_files,
        is_mass_change,
    })
}

/// Returns the Unix time from which short-lived files do not count as lost, or `None` if all do.
/// This keeps a build directory that is rewritten again and again from causing ever more holds.
fn recurrence_since_s(points: &[RestorePoint], now_s: u64) -> Option<i64> {
    let is_hold = |point: &&RestorePoint| point.is_kept(now_s) && point.lost_files.is_some();
    let holds: Vec<&RestorePoint> = points.iter().filter(is_hold).collect();
    let first = holds.first()?;

    let held_s = HOLD_S.saturating_sub(first.kept_until_s - now_s);
    (held_s >= RECURRENCE_S || holds.len() >= MAX_HOLDS_FOR_NEW_FILES)
        .then_some(first.created.seconds)
}

fn count_lost_files(namespace: &Namespace) -> Result<FileCounts, MetadataError> {
    let points = namespace.points.list();
    let recurrence = recurrence_since_s(&points.all, points.clock.seconds());
    let counts_as_lost = |file: &InodeRecord, point: &RestorePoint| {
        let age_s = point.created.seconds.saturating_sub(file.ctime.seconds);
        recurrence.is_none_or(|since_s| file.ctime.seconds < since_s || age_s >= SHORT_LIVED_S)
    };
    namespace.census.lost_files(&counts_as_lost)
}

/// Keeps the losses that have been counted from being reported again.
fn mark_judged(namespace: &Namespace, lost: &FileCounts) -> Result<(), MetadataError> {
    match lost.keys().last() {
        Some(last) => namespace.points.mark_judged(*last),
        None => Ok(()),
    }
}

/// Keeps the files that are lost so far from being reported as a mass change. Call this after Cairn
/// itself has replaced files for the user.
pub fn excuse_losses(namespace: &Namespace) -> Result<(), MetadataError> {
    let lost = count_lost_files(namespace)?;
    let points = namespace.points.list();
    match find_suspect(&points.all, &lost, points.clock.seconds()) {
        Some(suspect) if suspect.is_mass_change => mark_judged(namespace, &lost),
        _ => Ok(()),
    }
}

/// The counters that change whenever the counts of lost files may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TreeState {
    /// The number of requests that have changed the filesystem.
    requests: u64,
    /// The number of the newest finished point, or 0 if there is none.
    last_point: u64,
    /// The number of metadata commits.
    commits: u64,
}

impl TreeState {
    fn of(vfs: &Vfs) -> Self {
        Self {
            requests: vfs.bursts().changes(),
            last_point: vfs
                .namespace()
                .points
                .list()
                .newest_finished()
                .map_or(0, |point| point.number),
            commits: vfs.namespace().commits(),
        }
    }
}

/// Keeps the counts of lost files current, at a bounded cost.
#[derive(Default)]
pub(super) struct LossCounter {
    /// The number of lost files, by the number of the point.
    lost: FileCounts,
    /// The state in which `lost` was counted.
    counted_at: Option<TreeState>,
    /// No new count starts before this time.
    paused_until: Option<Instant>,
    last_request: Option<RequestCount>,
    /// The mass change whose warning waits for its end.
    ongoing: Option<Ongoing>,
}

/// A mass change as it was first counted.
#[derive(Clone, Copy)]
struct Ongoing {
    lost_files: u64,
    first_seen: Instant,
}

/// A value of the request counter, and the time at which it was first seen.
#[derive(Clone, Copy)]
struct RequestCount {
    requests: u64,
    first_seen: Instant,
}

impl LossCounter {
    /// Counts the lost files again after a burst, after a new point, at intervals, or if
    /// `is_needed`. Returns whether the counts are those of the present tree.
    pub fn update(&mut self, vfs: &Vfs, is_needed: bool) -> Result<bool, MetadataError> {
        let state = TreeState::of(vfs);
        let now = Instant::now();
        let last_request_at = match self.last_request {
            Some(RequestCount { requests, first_seen }) if requests == state.requests => first_seen,
            _ => now,
        };
        self.last_request =
            Some(RequestCount { requests: state.requests, first_seen: last_request_at });
        if self.counted_at == Some(state) {
            return Ok(true);
        }

        let has_new_point = self.counted_at.is_none_or(|old| old.last_point != state.last_point);
        let is_paused = self.paused_until.is_some_and(|until| now < until);
        let is_overdue = self.paused_until.is_some_and(|until| now >= until + BUSY_INTERVAL);
        let is_due = match self.ongoing {
            Some(ongoing) => self.is_warning_due(ongoing),
            None => (is_needed || has_new_point || is_overdue || self.is_quiet()) && !is_paused,
        };
        if !is_due || vfs.bursts().are_losses_intended() {
            return Ok(false);
        }

        let lost = count_lost_files(vfs.namespace())?;
        self.paused_until = Some(now + MAX_PAUSE.min(now.elapsed() * PAUSE_FACTOR));
        // A restore may have begun during the count. The files that it replaces are no loss.
        if vfs.bursts().are_losses_intended() {
            return Ok(false);
        }
        self.lost = lost;
        self.counted_at = Some(state);
        Ok(true)
    }

    fn is_quiet(&self) -> bool {
        self.last_request.is_some_and(|last| last.first_seen.elapsed() >= BURST_END)
    }

    fn is_warning_due(&self, ongoing: Ongoing) -> bool {
        self.is_quiet() || ongoing.first_seen.elapsed() >= MAX_WARNING_DELAY
    }

    /// Notes the `suspect` of the present counts, and returns whether it is a mass change whose
    /// warning should wait for its end.
    pub fn awaits_end(&mut self, suspect: Option<Suspect>) -> bool {
        let Some(change) = suspect.filter(|suspect| suspect.is_mass_change) else {
            self.ongoing = None;
            return false;
        };
        let first = Ongoing { lost_files: change.lost_files, first_seen: Instant::now() };
        let ongoing = *self.ongoing.get_or_insert(first);
        !self.is_warning_due(ongoing)
    }

    /// Returns whether a request or a new point has come since the last count.
    pub fn needs_recount(&self, vfs: &Vfs) -> bool {
        let state = TreeState::of(vfs);
        self.counted_at
            .is_none_or(|old| old.requests != state.requests || old.last_point != state.last_point)
    }

    pub fn suspect(&self, namespace: &Namespace) -> Option<Suspect> {
        let points = namespace.points.list();
        find_suspect(&points.all, &self.lost, points.clock.seconds())
    }

    /// Holds the points before a mass change whose suspect is `change`.
    pub fn hold(&mut self, namespace: &Namespace, change: Suspect) -> Result<Held, MetadataError> {
        let accident = point_before_accident(&namespace.points.list().all, &self.lost, change);
        let Suspect { point, lost_files, .. } = accident.unwrap_or(change);
        let earlier =
            (point != change.point).then(|| namespace.points.keep(change.point, HOLD_S, None));
        // A volume that is never quiet shows the end by losing no further files.
        let has_stopped = self.ongoing.take().is_some_and(|ongoing| {
            ongoing.first_seen.elapsed() >= BURST_END && change.lost_files <= ongoing.lost_files
        });
        let held = Held {
            earlier: earlier.transpose()?,
            point: namespace.points.keep(point, HOLD_S, Some(lost_files))?,
            lost_files,
            has_ended: accident.is_some() && (self.is_quiet() || has_stopped),
        };
        mark_judged(namespace, &self.lost)?;
        Ok(held)
    }
}

/// The points that are held after a mass change.
pub(super) struct Held {
    /// The one to go back to.
    pub point: RestorePoint,
    pub lost_files: u64,
    /// The suspect, if that is older.
    pub earlier: Option<RestorePoint>,
    /// Whether the loss was sudden and has stopped, so that no other folders are going to be hit.
    pub has_ended: bool,
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::Timestamp;

    use super::*;

    const HOUR_S: u64 = 3600;

    /// Returns hourly points of 1,000 files. Each has its hour as its number.
    fn hourly_points(hours: u64) -> Vec<RestorePoint> {
        let mut points = Vec::<RestorePoint>::new();
        for hour in 0..=hours {
            let point = RestorePoint {
                number: hour,
                created: Timestamp { seconds: (hour * HOUR_S).cast_signed(), nanoseconds: 0 },
                mounted_s: hour * HOUR_S,
                files: 1000,
                ..RestorePoint::default()
            };
            if let Some(previous) = points.last_mut() {
                previous.end_at(&point);
            }
            points.push(point);
        }

        points
    }

    /// Returns the suspect after `hours`, if `rate` files an hour were lost from hour `start` on.
    fn suspect_after(hours: u64, start: u64, rate: u64) -> Option<(u64, bool)> {
        let lost = (0..=hours).map(|hour| (hour, rate * hours.saturating_sub(hour.max(start))));
        let found = find_suspect(&hourly_points(hours), &lost.collect(), hours * HOUR_S);
        found.map(|suspect| (suspect.point, suspect.is_mass_change))
    }

    #[test]
    fn last_point_before_the_damage_is_held() {
        assert_eq!(suspect_after(11, 10, 249), Some((10, false)));
        assert_eq!(suspect_after(11, 10, 250), Some((10, true)));
        assert_eq!(suspect_after(11, 10, 19), None);
    }

    #[test]
    fn slow_damage_keeps_its_point_until_it_is_a_mass_change() {
        for hours in 15..73 {
            assert_eq!(suspect_after(hours, 10, 4), Some((10, false)), "after {hours} hours");
        }
        assert_eq!(suspect_after(73, 10, 4), Some((10, true)));
    }

    #[test]
    fn ordinary_work_has_no_suspect() {
        assert_eq!(suspect_after(1000, 0, 1), None);
    }

    #[test]
    fn judged_points_are_not_suspected_again() {
        let mut points = hourly_points(2);
        points[0].is_judged = true;
        assert_eq!(find_suspect(&points, &[(0, 900)].into(), 2 * HOUR_S), None);
    }

    #[test]
    fn new_files_stop_counting_once_a_mass_change_recurs() {
        let mut points = hourly_points(3);
        let hold = |point: &mut RestorePoint| {
            point.kept_until_s = 3 * HOUR_S + HOLD_S;
            point.lost_files = Some(500);
        };
        hold(&mut points[1]);
        assert_eq!(recurrence_since_s(&points, 3 * HOUR_S), None);
        assert_eq!(recurrence_since_s(&points, 4 * HOUR_S), Some(3600));
        assert_eq!(recurrence_since_s(&points, 3 * HOUR_S + HOLD_S), None);

        hold(&mut points[2]);
        assert_eq!(recurrence_since_s(&points, 3 * HOUR_S), Some(3600));
    }
}
