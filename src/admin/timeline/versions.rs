//! `cairn versions`: the states that a path has had.
//!
//! A run of states in which the path did not change is listed as one version, under the nearest
//! source that can restore it.

use std::time::{Duration, Instant};

use cairnfs_archive::copy::node::Node;
use cairnfs_base::types::error::Result;
use cairnfs_base::types::input::time::rfc3339;
use cairnfs_base::types::{FileKind, Name};
use cairnfs_metadata::Availability;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::split_path;
use cairnfs_volume::protocol::operations::restore_points::{ListVersions, PathVersion, Versions};

use super::diff::differs;
use super::open::{Contact, Timeline};
use super::select::never_existed;
use super::sources::VolumeSources;
use super::state::path_of;
use super::trail::{PathState, add_trash, history};
use crate::operation::{Context, Operation, Registered, register};
use crate::policy::ignore::is_ignored_path;

pub(crate) const OPERATIONS: &[Registered] = &[register::<ListVersions>()];

/// The time after which directories are no longer compared, and so count as changed.
const COMPARISON_TIME: Duration = Duration::from_secs(5);

/// Returns whether a path is unchanged between two states. A directory always counts as changed,
/// because its entries are not compared.
fn is_same_version(older: &PathState, newer: &PathState) -> bool {
    match (older.node(), newer.node()) {
        (Some(older), Some(newer)) => {
            !older.is_directory() && older.has_content_of(newer) && older.has_attributes_of(newer)
        }
        (older, newer) => older.is_none() && newer.is_none(),
    }
}

/// Returns whether a path is a directory in both states, and has the same contents. A state that
/// cannot be read or lacks files is not known to be the same.
fn is_same_directory(timeline: &Timeline<'_>, names: &[Name], states: [&PathState; 2]) -> bool {
    let is_whole_directory = |path: &&PathState| {
        path.node().is_some_and(Node::is_directory) && !path.state.is_incomplete()
    };
    states.iter().all(is_whole_directory)
        && differs(timeline, names, states).is_ok_and(|differs| !differs)
}

/// Splits a path's history into the runs of states in which it did not change.
fn runs<'h>(
    timeline: &Timeline<'_>,
    names: &[Name],
    history: &'h [PathState],
    compares_directories: bool,
) -> Vec<&'h [PathState]> {
    let deadline = Instant::now() + COMPARISON_TIME;
    let is_same = |older: &PathState, newer: &PathState| {
        let may_compare = compares_directories && Instant::now() < deadline;
        is_same_version(older, newer)
            || (may_compare && is_same_directory(timeline, names, [older, newer]))
    };

    // The newest states matter most, and so are compared first.
    let mut runs: Vec<_> = history.chunk_by(is_same).rev().collect();
    runs.reverse();
    runs
}

/// Returns whether the volume no longer stores the content that a state in it has for the path.
fn is_lost(volume: &Volume, path: &PathState) -> Result<bool> {
    let content = path.node().and_then(Node::data).filter(|_| path.state.backup().is_none());
    let Some(content) = content else { return Ok(false) };
    let sources = VolumeSources::as_known(volume);
    let availability = volume.namespace.deltas.availability(&content.root, &sources);
    Ok(availability? == Availability::Lost)
}

fn describe(volume: &Volume, path: &PathState, names: &[Name]) -> Result<PathVersion> {
    let node = path.node();
    let former_names = path.found.as_ref().map(|found| &found.names).filter(|old| *old != names);
    Ok(PathVersion {
        at: path.state.moment(),
        former_path: former_names.map(path_of),
        kind: node.map_or("deleted", |node| node.kind.as_str()).to_owned(),
        size: node.filter(|node| node.kind == FileKind::File).map(Node::size),
        modified: node.and_then(|node| node.mtime).map(rfc3339),
        cid: node.and_then(Node::data).map(|content| content.root.to_string()),
        restorable: node.is_some() && !is_lost(volume, path)?,
        incomplete: path.state.is_incomplete() && node.is_some_and(Node::is_directory),
    })
}

/// Chooses the states under which a `run` of equal versions is listed: the last one in the volume,
/// or else the last backup. If the volume has lost the current file, its backup is listed too.
fn representatives<'r>(volume: &Volume, run: &'r [PathState]) -> Result<Vec<&'r PathState>> {
    let near = run.iter().rfind(|path| path.state.backup().is_none());
    let backups = run.iter().filter(|path| path.state.backup().is_some());
    let backup = backups.max_by_key(|path| path.state.is_chosen_by_default());
    Ok(match (near, backup) {
        (Some(near), Some(backup)) if is_lost(volume, near)? => {
            [backup].into_iter().chain(near.state.is_current().then_some(near)).collect()
        }
        _ => Vec::from_iter(near.or(backup)),
    })
}

fn list(timeline: &Timeline<'_>, names: &[Name], request: &ListVersions) -> Result<Versions> {
    let ListVersions { stays_local, compares_directories, .. } = *request;
    let volume = timeline.volume;
    let contacts: &[Contact] =
        if stays_local { &[Contact::None] } else { &[Contact::Brief, Contact::Patient] };
    for contact in contacts {
        let mut path_states = history(timeline, &timeline.states(*contact)?, names)?;
        add_trash(timeline, &mut path_states, names)?;
        // That another volume lacked the path says nothing about this one.
        path_states.retain(|path| path.found.is_some() || path.state.is_chosen_by_default());
        let Some(first) = path_states.iter().position(|path| path.found.is_some()) else {
            continue;
        };

        let mut versions = Vec::new();
        for run in runs(timeline, names, &path_states[first..], compares_directories) {
            for path in representatives(volume, run)? {
                versions.push(describe(volume, path, names)?);
            }
        }

        // The states since the rule lack the path, which has not been deleted.
        let is_ignored = is_ignored_path(volume, names)?;
        versions.pop_if(|last| is_ignored && last.kind == "deleted");

        let interval_s = volume.restore_points.interval().unwrap_or_default().as_secs();
        let mut notes = if stays_local { Vec::new() } else { timeline.notes() };
        notes.extend(
            is_ignored.then(|| "it is ignored now, and gets no further versions".to_owned()),
        );
        return Ok(Versions { path: path_of(names), versions, interval_s, notes });
    }
    Err(never_existed(timeline, names))
}

impl Operation for ListVersions {
    fn run(self, Context { volume, client, .. }: Context<'_>) -> Result<Versions> {
        let (names, _) = split_path(&self.path)?;
        Timeline::with(volume, client, &self.keys, |timeline| list(timeline, &names, &self))
    }
}
