//! Chooses the state that a restore without `--at` returns to.

use super::select::State;
use super::versions::{history, never_existed};
use crate::metadata::{Compared, Comparison, TreeNode};
use crate::types::Name;
use crate::types::error::{Result, failed};
use crate::volume::Volume;

/// A directory that changed this shortly before a state may still have been changing.
const RECENT_S: i64 = 10;
/// A state before a burst that lasted no longer than this may be a pause within one deletion.
const PAUSE_S: i64 = 60;

/// Returns whether `state` was taken while the tree at `names` was being deleted.
fn is_mid_deletion(
    volume: &Volume,
    names: &[Name],
    previous: &State,
    state: &State,
) -> Result<bool> {
    let lasted_s = state.lasted_before_burst_s(volume.clock.now());
    if lasted_s.is_some_and(|seconds| seconds > PAUSE_S) {
        return Ok(false);
    }
    let ((old, old_top), (new, new_top)) =
        (previous.open(volume, names)?, state.open(volume, names)?);
    let mut walk = Comparison::new((&old, old_top), (&new, new_top)).map_err(failed)?;
    let mut removed = 0u64;
    let mut newer = 0u64;
    let mut is_recent = false;
    while let Some(step) = walk.step().map_err(failed)? {
        let Compared::Entry(pair) = step else { continue };
        match (&pair.old, &pair.new) {
            (Some(_), None) => removed += 1,
            (Some(old), Some(new)) if old.has_content_of(new) => {
                is_recent |= new.is_directory()
                    && new.inode.mtime != old.inode.mtime
                    && state.time.seconds.saturating_sub(new.inode.mtime.seconds) <= RECENT_S;
            }
            _ => newer += 1,
        }
        if pair.old.iter().chain(&pair.new).any(TreeNode::is_directory) {
            walk.enter(pair);
        }
    }
    Ok(is_recent && removed > newer && (lasted_s.is_none() || newer == 0))
}

/// Returns the newest state that has a path, or the one before its deletion began.
pub(super) fn last_state_with(volume: &Volume, names: &[Name]) -> Result<State> {
    let newest_first =
        history(volume, names)?.into_iter().rev().skip_while(|(_, node)| node.is_none());
    let mut states = newest_first.map_while(|(state, node)| node.map(|_| state));
    let mut state = states.next().ok_or_else(|| never_existed(names))?;
    for previous in states {
        if !is_mid_deletion(volume, names, &previous, &state)? {
            break;
        }
        state = previous;
    }
    Ok(state)
}
