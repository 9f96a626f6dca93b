//! `cairn diff`: the paths that differ between two states of the tree.
//!
//! The two trees are walked together. Every difference is counted, and the first ones are listed,
//! up to the limit of the request. If a restore point precedes both states, only the paths that have
//! changed since that point are visited.

use std::ops::ControlFlow;

use cairnfs_archive::copy::compare::{Compared, Comparison, Pair};
use cairnfs_archive::copy::node::Node;
use cairnfs_base::types::error::{Result, damaged, failed, not_found};
use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{Changes, EntryName};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::split_path;
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::restore_points::{
    ChangeKind, ChangedPath, CompareTrees, Differences,
};

use super::open::{OpenState, Timeline};
use super::select::select;
use super::state::{Source, State, joined, path_of};
use super::trail::PathState;
use crate::operation::{Context, Operation, Registered, register};
use crate::policy::ignore::is_ignored_path;

pub(crate) const OPERATIONS: &[Registered] = &[register::<CompareTrees>()];

/// Number of paths between progress reports.
const PROGRESS_EVERY: u64 = 1024;

/// Classifies the difference between the two versions of a path. Returns `None` if they are equal.
fn change_of(pair: &Pair) -> Option<ChangeKind> {
    match (&pair.old, &pair.new) {
        (None, _) => Some(ChangeKind::Added),
        (_, None) => Some(ChangeKind::Removed),
        (Some(old), Some(new)) if !old.has_content_of(new) => Some(ChangeKind::Modified),
        (Some(old), Some(new)) => (!old.has_attributes_of(new)).then_some(ChangeKind::Attributes),
    }
}

fn file_size(node: Option<&Node>) -> Option<u64> {
    node.filter(|node| node.kind == FileKind::File).map(Node::size)
}

/// Describes one change. The path of a directory gets a trailing slash.
fn changed_path(change: ChangeKind, mut path: String, pair: &Pair) -> ChangedPath {
    let old = pair.old.as_ref();
    let new = pair.new.as_ref();
    if new.or(old).is_some_and(Node::is_directory) && path != "/" {
        path.push('/');
    }
    ChangedPath { change, path, old_size: file_size(old), new_size: file_size(new) }
}

/// Returns whether everything that distinguishes `state` from an older restore point has a version
/// in the metadata.
fn is_tracked(timeline: &Timeline<'_>, state: &State) -> bool {
    match &state.source {
        Source::Current | Source::Point(_) => true,
        Source::Snapshot { has_sequence, .. } => *has_sequence,
        Source::Backup(backup) => {
            let sequences = &timeline.volume.namespace.sequences;
            state.is_chosen_by_default()
                && backup.manifest.sequence.is_some_and(|sequence| sequences.has_issued(sequence))
        }
        Source::Trash(_) => false,
    }
}

/// Returns the changes since the newest restore point that precedes both states, if there is one.
/// `written` are the files that were open for writing before the states were opened.
fn changes_since_both(
    timeline: &Timeline<'_>,
    states: [&State; 2],
    mut written: Vec<Ino>,
) -> Result<Option<Changes>> {
    if !states.iter().all(|state| is_tracked(timeline, state)) {
        return Ok(None);
    }

    let precedes_both =
        |anchor: &&State| states.iter().all(|state| anchor.sequence <= state.sequence);
    let anchor = timeline.in_volume.iter().filter(precedes_both).rev().find_map(|state| {
        if let Source::Point(point) = &state.source { Some(point) } else { None }
    });
    let Some(anchor) = anchor else { return Ok(None) };

    // A file that was closed meanwhile has a version once it is committed.
    let volume = timeline.volume;
    written.extend(volume.vfs.files_with_uncommitted_data());
    volume.namespace.views.changes_since(anchor, &written).map_err(failed)
}

/// One side of the comparison.
struct Side<'s> {
    open: OpenState<'s>,
    /// The path of the compared subtree from the top of the state.
    below_top: &'s [Name],
    top: Option<Node>,
}

impl<'s> Side<'s> {
    fn open(timeline: &'s Timeline<'_>, path: &'s PathState, names: &'s [Name]) -> Result<Self> {
        let open = timeline.open_exactly(&path.state)?;
        let names = path.found.as_ref().map_or(names, |found| &found.names);
        let below_top = path.state.scope(names).unwrap_or_default();
        Ok(Self { top: open.node_at(names)?, open, below_top })
    }

    /// Returns whether this side has left out the path of the last step of `walk` on purpose.
    fn omits(&self, walk: &Comparison<'_>, directory: Option<&Node>, other: &Node) -> Result<bool> {
        let path = joined(self.below_top.iter().chain(walk.names()));
        Ok(self.open.tree().omits(directory, &path, other.is_directory())?)
    }
}

/// Returns whether a rule covers the path `names` of an earlier `node`. Such a path has not been
/// deleted, although later states lack it.
fn is_ignored_now(volume: &Volume, names: &[Name], node: &Node) -> Result<bool> {
    let rows = &volume.namespace.ignored;
    let Some((name, parents)) = names.split_last().filter(|_| rows.is_in_use()) else {
        return Ok(false);
    };
    let now = volume.namespace.views.now()?;
    let Some(parent) = now.resolve(Ino::ROOT, parents)? else { return Ok(false) };
    rows.is_ignored_name(EntryName { parent, name }, node.kind).map_err(failed)
}

fn compare(
    timeline: &Timeline<'_>,
    request: &CompareTrees,
    progress: Progress<'_>,
) -> Result<Differences> {
    let (names, _) = split_path(&request.path)?;
    let from = select(timeline, &names, &request.from)?;
    let to = select(timeline, &names, &request.to)?;
    let mut differences =
        Differences { from: from.state.moment(), to: to.state.moment(), ..Differences::default() };
    each_change(timeline, &names, [&from, &to], progress, &mut |changed| {
        differences.count(changed.change);
        if differences.changes.len() < request.limit as usize {
            differences.changes.push(changed);
        }
        ControlFlow::Continue(())
    })?;
    Ok(Differences { notes: timeline.notes(), ..differences })
}

/// Returns whether anything at or below the path `names` differs between two states.
pub(super) fn differs(
    timeline: &Timeline<'_>,
    names: &[Name],
    states: [&PathState; 2],
) -> Result<bool> {
    let mut has_change = false;
    each_change(timeline, names, states, &mut |_| {}, &mut |_| {
        has_change = true;
        ControlFlow::Break(())
    })?;
    Ok(has_change)
}

/// Visits the changes at and below the path `names` between two states, in path order.
fn each_change(
    timeline: &Timeline<'_>,
    names: &[Name],
    [from, to]: [&PathState; 2],
    progress: Progress<'_>,
    visit: &mut dyn FnMut(ChangedPath) -> ControlFlow<()>,
) -> Result<()> {
    let written = timeline.volume.vfs.files_with_uncommitted_data();
    let old = Side::open(timeline, from, names)?;
    let new = Side::open(timeline, to, names)?;
    if old.top.is_none() && new.top.is_none() {
        let is_ignored = is_ignored_path(timeline.volume, names)?;
        let reason =
            if is_ignored { "is ignored, and so has no history" } else { "exists at neither time" };
        return Err(not_found(format!("{} {reason}", path_of(names))));
    }

    let is_renamed =
        [from, to].iter().flat_map(|path| &path.found).any(|found| found.names != names);
    let has_directory = old.top.iter().chain(&new.top).any(Node::is_directory);
    let changes = if is_renamed || !has_directory {
        None
    } else {
        changes_since_both(timeline, [&from.state, &to.state], written)?
    };

    // For each entered directory, its inode if only its changed names have to be compared.
    let mut tracked: Vec<Option<Ino>> = Vec::new();
    let tops = Pair { old: old.top.clone(), new: new.top.clone() };
    let mut walk = Comparison::new(old.open.tree(), new.open.tree(), tops);
    let mut done = 0u64;
    while let Some(step) = walk.step()? {
        let path = || path_of(names.iter().chain(walk.names()));
        let pair = match step {
            Compared::Entry(pair) => pair,
            Compared::Damage(reason) => return Err(damaged(format!("{}: {reason}", path()))),
            Compared::Leave(_) => {
                tracked.pop();
                continue;
            }
        };
        done += 1;
        if done.is_multiple_of(PROGRESS_EVERY) {
            timeline.interruption.check("the comparison")?;
            progress(ProgressReport { what: "paths compared".into(), done, total: None });
        }

        let is_unknown = match (&pair.old, &pair.new, walk.parents()) {
            (None, Some(node), Some(parents)) => old.omits(&walk, parents.old.as_ref(), node)?,
            (Some(node), None, Some(parents)) => {
                new.omits(&walk, parents.new.as_ref(), node)?
                    || is_ignored_now(timeline.volume, &[names, walk.names()].concat(), node)?
            }
            _ => false,
        };
        if is_unknown {
            continue;
        }

        if let Some(change) = change_of(&pair)
            && visit(changed_path(change, path(), &pair)).is_break()
        {
            break;
        }
        if !pair.has_directory() {
            continue;
        }

        let directory =
            changes.as_ref().and_then(|changes| match (tracked.last(), walk.names().last()) {
                (Some(parent), Some(name)) => changes.subdirectory((*parent)?, name),
                _ => changes.directory_at(names),
            });
        tracked.push(directory);
        match changes.as_ref().zip(directory) {
            Some((changes, directory)) => walk.enter_at(pair, Some(&changes.names_in(directory))),
            None => walk.enter(pair),
        }
    }

    Ok(())
}

impl Operation for CompareTrees {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<Differences> {
        Timeline::with(volume, client, &self.keys, |timeline| compare(timeline, &self, progress))
    }
}
