//! Chooses the state that a restore without `--at` returns to.
//!
//! The choice is usually the newest snapshot or restore point that has the path. But a restore
//! point can be taken in the middle of an `rm -r`, and then has only a part of the tree. Such
//! states are skipped in favour of the one before the deletion began.

use cairnfs_archive::copy::compare::{Compared, Comparison, Pair};
use cairnfs_archive::copy::node::Node;
use cairnfs_base::types::error::Result;

use super::open::Timeline;
use super::trail::PathState;

/// A directory that changed at most this many seconds before a state may still have been changing.
const RECENT_CHANGE_S: i64 = 10;
/// The longest time, in seconds, that a tree can stay unchanged within one deletion.
const MAX_DELETION_PAUSE_S: i64 = 60;

/// The change of a tree from one state to the next.
enum Change {
    /// Both states have the same names and contents.
    Nothing,
    /// The later state was taken while the tree was being deleted.
    PartialDeletion,
    Other,
}

/// Classifies how a tree changed from `previous` to `later`.
fn change_between(
    timeline: &Timeline<'_>,
    previous: &PathState,
    later: &PathState,
) -> Result<Change> {
    let state = &later.state;
    let precedes_burst = state.lasted_before_burst_s(timeline.volume.clock.now()).is_some();
    let old = timeline.open(&previous.state)?;
    let new = timeline.open(state)?;
    let tops = Pair { old: previous.node().cloned(), new: later.node().cloned() };
    let mut walk = Comparison::new(old.tree(), new.tree(), tops);
    let mut removed = 0u64;
    let mut added_or_changed = 0u64;
    let mut has_recent_change = false;
    while let Some(step) = walk.step()? {
        let Compared::Entry(pair) = step else { continue };
        match (&pair.old, &pair.new) {
            (Some(_), None) => removed += 1,
            (Some(old), Some(new)) if old.has_content_of(new) => {
                let is_changed_directory = new.is_directory() && new.mtime != old.mtime;
                let change_age_s =
                    state.time.seconds.saturating_sub(new.mtime.unwrap_or_default().seconds);
                has_recent_change |= is_changed_directory && change_age_s <= RECENT_CHANGE_S;
            }
            _ => added_or_changed += 1,
        }

        if pair.has_directory() {
            walk.enter(pair);
        }
    }

    if removed == 0 && added_or_changed == 0 {
        return Ok(Change::Nothing);
    }

    // A deletion was in progress if a directory had just changed, and removals outnumber the other
    // changes. A state that precedes a burst of changes was taken in a pause, so it counts only if
    // there were no other changes at all.
    let looks_like_deletion =
        if precedes_burst { added_or_changed == 0 } else { removed > added_or_changed };
    if has_recent_change && looks_like_deletion {
        Ok(Change::PartialDeletion)
    } else {
        Ok(Change::Other)
    }
}

/// Returns the newest of `history` that has the path, or the one before its deletion began.
pub(super) fn last_state_with(
    timeline: &Timeline<'_>,
    history: Vec<PathState>,
) -> Result<Option<PathState>> {
    // Consider only the latest run of consecutive states in which the path exists.
    let newest_first = history.into_iter().rev().skip_while(|path| path.found.is_none());
    let mut paths = newest_first.take_while(|path| path.found.is_some());
    let Some(mut last) = paths.next() else { return Ok(None) };
    if !last.node().is_some_and(Node::is_directory) {
        return Ok(Some(last));
    }

    // The oldest state so far that has the same tree as `last`. Changes elsewhere in the volume
    // cause such states.
    let mut oldest_equal: Option<PathState> = None;
    for previous in paths {
        let oldest = oldest_equal.as_ref().unwrap_or(&last);
        let unchanged_before_s = last.state.time.seconds.saturating_sub(oldest.state.time.seconds);
        let now = timeline.volume.clock.now();
        let unchanged_after_s = last.state.lasted_before_burst_s(now).unwrap_or(0);
        if unchanged_before_s.saturating_add(unchanged_after_s) > MAX_DELETION_PAUSE_S {
            break;
        }

        match change_between(timeline, &previous, oldest)? {
            Change::Nothing => oldest_equal = Some(previous),
            Change::PartialDeletion => {
                last = previous;
                oldest_equal = None;
            }
            Change::Other => break,
        }
    }

    Ok(Some(last))
}
