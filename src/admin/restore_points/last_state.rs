//! Chooses the state that a restore without `--at` returns to.
//!
//! The choice is usually the newest snapshot or restore point that has the path. But a restore
//! point can be taken in the middle of an `rm -r`, and then has only a part of the tree. Such
//! states are skipped in favour of the one before the deletion began.

use cairnfs_base::types::Name;
use cairnfs_base::types::error::{Result, failed};
use cairnfs_metadata::{Compared, Comparison, TreeNode};
use cairnfs_volume::Volume;

use super::select::State;
use super::versions::{history, never_existed};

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

/// Classifies how the tree at `names` changed from `previous` to `state`.
fn change_between(
    volume: &Volume,
    names: &[Name],
    previous: &State,
    state: &State,
) -> Result<Change> {
    let precedes_burst = state.lasted_before_burst_s(volume.clock.now()).is_some();
    let (old, old_top) = previous.open(volume, names)?;
    let (new, new_top) = state.open(volume, names)?;
    let mut walk = Comparison::new(&old, old_top, &new, new_top).map_err(failed)?;
    let mut removed = 0u64;
    let mut added_or_changed = 0u64;
    let mut has_recent_change = false;
    while let Some(step) = walk.step().map_err(failed)? {
        let Compared::Entry(pair) = step else { continue };
        match (&pair.old, &pair.new) {
            (Some(_), None) => removed += 1,
            (Some(old), Some(new)) if old.has_content_of(new) => {
                let is_changed_directory = new.is_directory() && new.inode.mtime != old.inode.mtime;
                let change_age_s = state.time.seconds.saturating_sub(new.inode.mtime.seconds);
                has_recent_change |= is_changed_directory && change_age_s <= RECENT_CHANGE_S;
            }
            _ => added_or_changed += 1,
        }

        if pair.old.iter().chain(&pair.new).any(TreeNode::is_directory) {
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

/// Returns the newest state that has a path, or the one before its deletion began.
pub(super) fn last_state_with(volume: &Volume, names: &[Name]) -> Result<State> {
    // Consider only the latest run of consecutive states in which the path exists.
    let newest_first =
        history(volume, names)?.into_iter().rev().skip_while(|path| path.node.is_none());
    let mut states = newest_first.map_while(|path| path.node.is_some().then_some(path.state));
    let mut state = states.next().ok_or_else(|| never_existed(names))?;

    // The oldest state so far that has the same tree as `state`. Changes elsewhere in the volume
    // cause such states.
    let mut oldest_equal: Option<State> = None;
    for previous in states {
        let oldest = oldest_equal.as_ref().unwrap_or(&state);
        let unchanged_before_s = state.time.seconds.saturating_sub(oldest.time.seconds);
        let unchanged_after_s = state.lasted_before_burst_s(volume.clock.now()).unwrap_or(0);
        if unchanged_before_s.saturating_add(unchanged_after_s) > MAX_DELETION_PAUSE_S {
            break;
        }

        match change_between(volume, names, &previous, oldest)? {
            Change::Nothing => oldest_equal = Some(previous),
            Change::PartialDeletion => {
                state = previous;
                oldest_equal = None;
            }
            Change::Other => break,
        }
    }

    Ok(state)
}
