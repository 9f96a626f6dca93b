//! Detects where a burst of changes begins, so that a restore point can be created just before it.
//! A mistaken `rm -r` can then be undone without losing the work that preceded it.
//!
//! A burst begins after a quiet time without any change. Since some volumes are never quiet, one
//! also begins with a removal after a quiet time without removals. Temporary files are removed all
//! the time, so removals of older files are timed on their own as well.
//!
//! Weaker signs are a removal after several new files, and the first of a series of files that are
//! opened to be overwritten. Ordinary work shows them often, so they have a lower priority.
//!
//! The rate of these restore points is limited by a token bucket: each takes a *permit*, and one
//! permit is returned per `PERMIT_INTERVAL`.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cairnfs_base::types::Timestamp;
use cairnfs_metadata::InodeRecord;
use parking_lot::Mutex;

/// A file that was modified more recently than this may be a temporary one.
const MAX_TEMPORARY_AGE_S: i64 = 10;
/// A removal after this many new files may start to delete them.
const MIN_NEW_FILES: u64 = 3;
/// The size of the token bucket: the number of restore points that bursts can cause in a row. Each
/// may store and upload a version of every open file, so their rate is limited.
const MAX_PERMITS: u32 = 30;
const PERMIT_INTERVAL: Duration = Duration::from_mins(1);

/// The strength with which a change suggests that a burst begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BurstSign {
    /// The first removal after a quiet time.
    Strong,
    /// A sign that ordinary work shows often. It may use only half of the permits, which leaves the
    /// rest to the strong signs.
    Weak,
}

/// Notes an event at `now`, and returns whether `quiet` has passed since the `last` one.
fn ends_quiet_time(last: &mut Option<Instant>, now: Instant, quiet: Duration) -> bool {
    last.replace(now).is_none_or(|last| now - last >= quiet)
}

#[derive(Default)]
struct State {
    /// The time of the last removal.
    last_removal: Option<Instant>,
    /// The time of the last removal of a file that was too old to be a temporary one.
    last_old_removal: Option<Instant>,
    /// When a file that had not changed recently was last opened to be overwritten.
    last_overwrite: Option<Instant>,
    /// The time at which all permits are available again.
    full_at: Option<Instant>,
    /// The number of restores in progress. The files that they replace do not count as losses.
    restores: u32,
}

impl State {
    /// Returns the value of `full_at` after one more permit is taken, or `None` if no permit is
    /// available.
    fn full_at_after_permit(&self, sign: BurstSign, now: Instant) -> Option<Instant> {
        // Each permit that is taken delays the time at which the bucket is full by one interval. So
        // the distance to that time, in intervals, is the number of permits in use.
        let permits = if sign == BurstSign::Strong { MAX_PERMITS } else { MAX_PERMITS / 2 };
        let full_at = self.full_at.map_or(now, |time| time.max(now)) + PERMIT_INTERVAL;
        (full_at - now <= PERMIT_INTERVAL * permits).then_some(full_at)
    }
}

/// A guard that marks the files that are removed or replaced as lost on purpose. While one exists,
/// the worker that watches for mass changes does not count lost files.
pub struct IntendedLosses<'b> {
    bursts: &'b Bursts,
}

impl Drop for IntendedLosses<'_> {
    fn drop(&mut self) {
        let mut state = self.bursts.state.lock();
        debug_assert!(state.restores > 0, "more restores have ended than begun");
        state.restores -= 1;
    }
}

/// Counts the changes to a volume, detects the start of bursts, and limits the rate of the restore
/// points that they cause.
#[derive(Default)]
pub struct Bursts {
    /// The quiet time that precedes a burst. It is unset until [`Bursts::enable`] is called for
    /// automatic restore points, and `None` if those are created only at intervals.
    quiet: OnceLock<Option<Duration>>,
    /// The number of requests so far that may have changed the tree.
    requests: AtomicU64,
    /// The number of changes so far to staged (written but uncommitted) data.
    writes: AtomicU64,
    /// Files created since the last removal.
    new_files: AtomicU64,
    state: Mutex<State>,
}

impl Bursts {
    /// Starts watching. Without `quiet`, no removal starts a burst.
    pub fn enable(&self, quiet: Option<Duration>) {
        self.quiet.get_or_init(|| quiet);
    }

    pub fn is_enabled(&self) -> bool {
        self.quiet.get().is_some()
    }

    /// Returns the quiet time that precedes a burst, or `None` if no change starts one.
    fn quiet_time(&self) -> Option<Duration> {
        self.quiet.get().copied().flatten()
    }

    /// Counts a request that may change the tree.
    pub(crate) fn note_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a change of staged data.
    pub(crate) fn note_write(&self) {
        self.writes.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns the number of changes to staged data so far.
    pub fn writes(&self) -> u64 {
        self.writes.load(Ordering::SeqCst)
    }

    /// Returns a number that stays the same while the volume is quiet.
    pub fn changes(&self) -> u64 {
        self.requests.load(Ordering::Relaxed) + self.writes()
    }

    pub(crate) fn note_new_file(&self) {
        self.new_files.fetch_add(1, Ordering::Relaxed);
    }

    /// Notes a removal, and returns whether it starts a burst.
    pub(super) fn note_removal(&self, record: &InodeRecord, time: Timestamp) -> Option<BurstSign> {
        let quiet = self.quiet_time()?;
        let now = Instant::now();
        let mut state = self.state.lock();
        let follows_new_files = self.new_files.swap(0, Ordering::Relaxed) >= MIN_NEW_FILES;
        let is_old = time.seconds.saturating_sub(record.mtime.seconds) >= MAX_TEMPORARY_AGE_S;

        let is_first_old = is_old && ends_quiet_time(&mut state.last_old_removal, now, quiet);
        let is_first = ends_quiet_time(&mut state.last_removal, now, quiet);
        if is_first || is_first_old {
            return Some(BurstSign::Strong);
        }
        follows_new_files.then_some(BurstSign::Weak)
    }

    /// Notes that a file is opened to be overwritten, and returns whether that starts a burst. A
    /// file that is changing anyway starts none.
    pub(super) fn note_overwrite(
        &self,
        record: &InodeRecord,
        time: Timestamp,
    ) -> Option<BurstSign> {
        let quiet = self.quiet_time()?;
        let age_s = time.seconds.saturating_sub(record.mtime.seconds);
        let is_at_rest = record.size > 0 && age_s > quiet.as_secs().cast_signed();
        if !is_at_rest {
            return None;
        }

        let starts_series =
            ends_quiet_time(&mut self.state.lock().last_overwrite, Instant::now(), quiet);
        starts_series.then_some(BurstSign::Weak)
    }

    /// Keeps the time since `start`, for which a request has waited for its point, from counting as
    /// a quiet time. The next request of the same burst would otherwise begin another.
    pub(super) fn discount_wait(&self, start: Instant) {
        let waited = start.elapsed();
        let State { last_removal, last_old_removal, last_overwrite, .. } = &mut *self.state.lock();
        for last in [last_removal, last_old_removal, last_overwrite].into_iter().flatten() {
            *last = (*last + waited).min(Instant::now());
        }
    }

    /// Returns whether the rate limit allows another point before a burst.
    pub(crate) fn has_permit(&self, sign: BurstSign) -> bool {
        self.state.lock().full_at_after_permit(sign, Instant::now()).is_some()
    }

    /// Like [`Bursts::has_permit`], and counts the point if it is allowed.
    pub fn take_permit(&self, sign: BurstSign) -> bool {
        self.take_permit_at(sign, Instant::now())
    }

    fn take_permit_at(&self, sign: BurstSign, now: Instant) -> bool {
        let mut state = self.state.lock();
        let Some(full_at) = state.full_at_after_permit(sign, now) else { return false };
        state.full_at = Some(full_at);
        true
    }

    /// Declares that files are about to be removed or replaced on purpose, as by a restore.
    pub fn intend_losses(&self) -> IntendedLosses<'_> {
        self.state.lock().restores += 1;
        IntendedLosses { bursts: self }
    }

    pub fn are_losses_intended(&self) -> bool {
        self.state.lock().restores > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_allow_a_series_and_then_one_per_interval() {
        let bursts = Bursts::default();
        let start = Instant::now();
        let granted_to = |sign, at| (0..100).filter(|_| bursts.take_permit_at(sign, at)).count();
        let granted = |at| granted_to(BurstSign::Strong, at);
        assert_eq!([granted_to(BurstSign::Weak, start), granted(start)], [15, 15]);
        assert_eq!(granted(start + PERMIT_INTERVAL), 1);
        assert_eq!(granted(start + Duration::from_hours(5)), 30);
    }
}
