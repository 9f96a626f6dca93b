//! Finds the last whole state among the restore points of a recovered tree. A state is *whole* if
//! it shows the volume exactly as it was at one moment.
//!
//! The newest state on a backend that lagged has gaps, which a recovery fills file by file. The
//! result can mix moments: it may keep the deletion of a file, and lack the file that replaced it.
//!
//! A restore point is marked for each backend that was known to have all of its data.

use std::collections::BTreeSet;

use cairnfs_base::runtime::{Clock, SystemClock};
use cairnfs_base::types::error::{Error, damaged};
use cairnfs_base::types::{BackendId, Timestamp, counted};
use cairnfs_metadata::{
    CopyState, EventKind, EventRecord, FileCounts, InodeRecord, MetadataError, Namespace, Points,
    RestorePoint,
};
use cairnfs_replication::{RolledBack, Survey, Unsent, is_unpinned, may_be_acknowledged};

use crate::workers::restore_points::mass_change::excuse_losses;

/// The state that the user has requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wanted {
    /// The newest version of each file that the backends have, even if that mixes moments.
    Newest,
    /// The last whole state.
    Whole,
}

/// The rollbacks and unreadable files of the newest state.
#[derive(Debug, Clone, Copy)]
pub(super) struct Gaps<'r> {
    /// The changes that were undone, because the backends lack their data.
    pub rolled_back: &'r RolledBack,
    pub has_unreadable_files: bool,
}

/// A restore point of which the reachable backends have the data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WholeState {
    pub name: String,
    pub time: Timestamp,
    pub files: u64,
    pub bytes: u64,
    /// The number of the point's files that the backends have lost since, or were not to get.
    pub unreadable_files: u64,
}

/// The extent to which the newest state matches a single moment in time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wholeness {
    /// Some file cannot be read, or was rolled back or removed although it was not unpinned.
    pub has_gaps: bool,
    /// The newest state lacks an acknowledged change, and may have later ones.
    pub is_mixed: bool,
    /// The state to go back to. `None` if the newest one is whole, or no restore point qualifies.
    pub whole: Option<WholeState>,
}

/// Returns the error of a recovery for which [`Wholeness::is_mixed`] holds.
pub fn mixed_error() -> Error {
    damaged(
        "the volume was recovered and can be mounted, but it mixes moments: the reachable backends \
         lack some saved changes and have later ones, so files that belong together, such as those \
         of a repository or a database, may not match",
    )
}

/// Fails if a recovery has removed or rolled back any `unpinned_files`.
pub(super) fn check_unpinned(unpinned_files: u64) -> Result<(), Error> {
    if unpinned_files == 0 {
        return Ok(());
    }

    let files = counted(unpinned_files, "unpinned file", "unpinned files");
    let text = format!("the volume was recovered and can be mounted, but no backend has {files}");
    Err(damaged(text).with_hint("restore what is missing from a backup"))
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

/// The files that the reachable backends cannot supply.
#[derive(Default)]
struct UnreadableCounts {
    /// Their number in each point.
    all: FileCounts,
    /// The same without the files that the marked point lacks by design, because their rules kept
    /// them off these backends. Deleting such a file does not make a later point more whole.
    unexpected: FileCounts,
    /// Whether the present tree has one that may have been acknowledged, and was not unpinned.
    lacks_acknowledged: bool,
}

impl UnreadableCounts {
    fn take(
        namespace: &Namespace,
        reachable: &BTreeSet<BackendId>,
        marked: Option<&RestorePoint>,
    ) -> Result<Self, MetadataError> {
        let is_marked =
            |point: &&RestorePoint| marked.is_some_and(|marked| marked.number == point.number);

        let mut counts = Self::default();
        namespace.census.each_unreadable_file(reachable, &mut |file| {
            let is_withheld = file.seen_by.iter().any(is_marked)
                && was_never_sent(namespace, reachable, file.inode)?;
            for point in file.seen_by {
                *counts.all.entry(point.number).or_default() += 1;
                *counts.unexpected.entry(point.number).or_default() += u64::from(!is_withheld);
            }

            if file.is_present && !counts.lacks_acknowledged {
                counts.lacks_acknowledged = may_be_acknowledged(namespace, file.inode)?
                    && !is_unpinned(namespace, file.inode)?;
            }
            Ok(())
        })?;
        Ok(counts)
    }
}

/// Returns whether none of the `reachable` backends was expected to have the content of a file.
fn was_never_sent(
    namespace: &Namespace,
    reachable: &BTreeSet<BackendId>,
    inode: &InodeRecord,
) -> Result<bool, MetadataError> {
    let Some(root) = &inode.content else { return Ok(false) };
    let Some(record) = namespace.content(root)? else {
        // A record goes with its last copy. A version that is stored as a delta has never had one.
        return Ok(namespace.deltas.version_delta(root)?.is_none());
    };

    let mut copies = record.copies.iter().filter(|copy| reachable.contains(&copy.backend));
    Ok(copies.all(|copy| copy.state == CopyState::Released))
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
    gaps: Gaps<'_>,
    wanted: Wanted,
) -> Result<Wholeness, MetadataError> {
    let RolledBack { unsent, has_undone_acknowledged, unpinned_files, .. } = gaps.rolled_back;
    let undone_files = unsent.earlier.count + unsent.missing.count;
    if undone_files > 0 {
        // The rollbacks must not raise the alarm about a mass change of files.
        excuse_losses(namespace)?;
    }
    let points = namespace.points.list();
    let marked = last_marked_point(&points, reachable);
    let has_gaps = undone_files > *unpinned_files || gaps.has_unreadable_files;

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

    let unreadable = UnreadableCounts::take(namespace, reachable, marked)?;
    let point = choose_point(&points, marked, &unreadable.unexpected);

    // Unreadable files show that the backends lagged only if they once had everything. A backend
    // that holds only a share of the files was never expected to have the others.
    let have_backends_lagged =
        marked.is_some() && point.is_some_and(|point| unreadable_in(point, &unreadable.all) == 0);
    let is_mixed =
        *has_undone_acknowledged || (unreadable.lacks_acknowledged && have_backends_lagged);
    if let Some(point) = point {
        let should_hold = point.held || (is_mixed && wanted == Wanted::Newest);
        namespace.points.hold(point.number, should_hold)?;
    }

    let whole = point.map(|point| WholeState {
        name: point.name(),
        time: point.created,
        files: point.files,
        bytes: point.bytes,
        unreadable_files: unreadable_in(point, &unreadable.all),
    });
    Ok(Wholeness { has_gaps, is_mixed, whole })
}

/// Runs [`examine`] on a tree that was taken over from another machine, by a fast-forward or by the
/// promotion of a follower. If the tree mixes moments, an event names the restore point to use.
pub(crate) fn hold_if_mixed(
    namespace: &Namespace,
    survey: &Survey,
    unsent: &Unsent,
    has_undone_acknowledged: bool,
) -> Result<(), MetadataError> {
    let reachable = survey.backends.iter().map(|surveyed| surveyed.id.clone()).collect();
    hold_after_rollback(namespace, &reachable, unsent, has_undone_acknowledged)
}

/// Like [`hold_if_mixed`], for any tree in which the files `unsent` were rolled back.
pub(crate) fn hold_after_rollback(
    namespace: &Namespace,
    reachable: &BTreeSet<BackendId>,
    unsent: &Unsent,
    has_undone_acknowledged: bool,
) -> Result<(), MetadataError> {
    let rolled_back =
        RolledBack { unsent: unsent.clone(), has_undone_acknowledged, ..RolledBack::default() };
    let gaps = Gaps { rolled_back: &rolled_back, has_unreadable_files: false };
    let wholeness = examine(namespace, reachable, gaps, Wanted::Newest)?;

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
