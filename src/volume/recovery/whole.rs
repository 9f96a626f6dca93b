//! Finds the last whole state among the restore points of a recovered tree. A state is *whole* if
//! it shows the volume exactly as it was at one moment.
//!
//! The newest state on a backend that lagged has gaps, which a recovery fills file by file. The
//! result can mix moments: it may keep the deletion of a file, and lack the file that replaced it.
//!
//! A restore point is *marked* for each backend that was known to have all of its data. A point
//! that is *held* does not expire.

use std::collections::BTreeSet;

use crate::metadata::{
    EventKind, EventRecord, FileCounts, MetadataError, Namespace, Points, RestorePoint,
};
use crate::replication::{Survey, Unsent, may_be_acknowledged};
use crate::runtime::{Clock, SystemClock};
use crate::types::{BackendId, Timestamp};
use crate::volume::workers::restore_points::mass_change::excuse_losses;

/// The state that the user has requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// The newest version of each file that the backends have, even if that mixes moments.
    Newest,
    /// The last whole state.
    Whole,
}

/// The rollbacks and unreadable files of the newest state.
#[derive(Debug, Clone, Copy)]
pub(super) struct Gaps {
    /// Some changes were undone, because the backends lack their data.
    pub has_undone_changes: bool,
    /// Some of those may have been acknowledged to a program.
    pub has_undone_acknowledged: bool,
    pub has_unreadable_files: bool,
}

/// A restore point of which the reachable backends have the data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WholeState {
    pub name: String,
    pub time: Timestamp,
    pub files: u64,
    pub bytes: u64,
    /// The number of the point's files that the backends have lost since.
    pub unreadable_files: u64,
}

/// The extent to which the newest state matches a single moment in time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Wholeness {
    /// Some file was rolled back or removed, or cannot be read.
    pub has_gaps: bool,
    /// The newest state lacks an acknowledged change, and may have later ones.
    pub is_mixed: bool,
    /// The state to go back to. `None` if the newest one is whole, or no restore point qualifies.
    pub whole: Option<WholeState>,
}

/// Returns the newest point that one of the `reachable` backends is known to have had in full.
fn last_marked_point<'p>(
    points: &'p Points,
    reachable: &BTreeSet<BackendId>,
) -> Option<&'p RestorePoint> {
    let is_marked =
        |point: &&RestorePoint| point.whole_on.iter().any(|mark| reachable.contains(&mark.backend));
    points.finished().filter(is_marked).max_by_key(|point| point.number)
}

/// Returns the number of files of `point` that cannot be read.
fn unreadable_in(point: &RestorePoint, unreadable: &FileCounts) -> u64 {
    unreadable.get(&point.number).copied().unwrap_or(0)
}

/// Returns the point with the fewest unreadable files, and the newest among equals.
///
/// Damage to old files must not make a much older point win, so none before the `marked` one is
/// taken. Without a marked point, only one that has files and can read them all qualifies.
fn choose_point<'p>(
    points: &'p Points,
    marked: Option<&RestorePoint>,
    unreadable: &FileCounts,
) -> Option<&'p RestorePoint> {
    let is_candidate = |point: &&RestorePoint| match marked {
        Some(marked) => point.number >= marked.number,
        None => point.files > 0 && unreadable_in(point, unreadable) == 0,
    };
    let candidates = points.finished().filter(is_candidate);
    candidates
        .min_by_key(|point| (unreadable_in(point, unreadable), std::cmp::Reverse(point.number)))
}

/// Determines whether a loaded tree has gaps, and finds the last whole state if so. That state is
/// listed as a restore point. It is also held, so that it does not expire, if the user keeps a tree
/// that mixes moments.
pub(super) fn examine(
    namespace: &Namespace,
    reachable: &BTreeSet<BackendId>,
    gaps: Gaps,
    wanted: Wanted,
) -> Result<Wholeness, MetadataError> {
    if gaps.has_undone_changes {
        // The rollbacks must not raise the alarm about a mass change of files.
        excuse_losses(namespace)?;
    }
    let points = namespace.points.list();
    let marked = last_marked_point(&points, reachable);
    let has_gaps = gaps.has_undone_changes || gaps.has_unreadable_files;

    // A write to an open file that no backend has received leaves no gap that could be seen.
    let may_lack_writes = match marked {
        Some(point) if wanted == Wanted::Whole => {
            namespace.facts.has_unreplicated_acknowledgement(point.created.seconds)?
        }
        _ => false,
    };
    if !has_gaps && !may_lack_writes {
        return Ok(Wholeness::default());
    }

    let mut lacks_acknowledged = false;
    let unreadable = namespace.census.unreadable_files(reachable, &mut |inode| {
        lacks_acknowledged = lacks_acknowledged || may_be_acknowledged(namespace, inode)?;
        Ok(())
    })?;
    let point = choose_point(&points, marked, &unreadable);

    // Unreadable files show that the backends lagged only if they once had everything. A backend
    // that holds only a share of the files was never expected to have the others.
    let have_backends_lagged =
        marked.is_some() && point.is_some_and(|point| unreadable_in(point, &unreadable) == 0);
    let is_mixed = gaps.has_undone_acknowledged || (lacks_acknowledged && have_backends_lagged);
    if let Some(point) = point {
        let should_hold = point.held || (is_mixed && wanted == Wanted::Newest);
        namespace.points.hold(point.number, should_hold)?;
    }

    let whole = point.map(|point| WholeState {
        name: point.name(),
        time: point.created,
        files: point.files,
        bytes: point.bytes,
        unreadable_files: unreadable_in(point, &unreadable),
    });
    Ok(Wholeness { has_gaps, is_mixed, whole })
}

/// Runs [`examine`] on a tree that was taken over from another machine, by a fast-forward or by the
/// promotion of a follower. If the tree mixes moments, an event names the restore point to use.
pub(in crate::volume) fn hold_if_mixed(
    namespace: &Namespace,
    survey: &Survey,
    unsent: &Unsent,
    has_undone_acknowledged: bool,
) -> Result<(), MetadataError> {
    let reachable = survey.backends.iter().map(|surveyed| surveyed.id.clone()).collect();
    let has_undone_changes = *unsent != Unsent::default();
    let gaps = Gaps { has_undone_changes, has_undone_acknowledged, has_unreadable_files: false };
    let wholeness = examine(namespace, &reachable, gaps, Wanted::Newest)?;

    if wholeness.is_mixed
        && let Some(WholeState { name, .. }) = wholeness.whole
    {
        let detail = format!(
            "the files mix moments, because the backends lack some saved changes and have later \
             ones; the last whole state is held as the restore point {name}"
        );
        tracing::warn!("{detail}");
        let event = EventRecord::new(SystemClock.now(), EventKind::WriteLost, "volume");
        namespace.append_event(&event.detail(detail))?;
    }
    Ok(())
}
