//! Resolves a name, a time or neither to one state of a path.
//!
//! The nearest source that can serve the request does, and only then are backups considered. While a
//! target is unknown, nothing is said not to exist.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use cairnfs_archive::backup::create::is_backup_id;
use cairnfs_archive::copy::compare::{Compared, Comparison, Pair};
use cairnfs_archive::copy::node::Node;
use cairnfs_archive::copy::rules::{SIDECAR_SUFFIXES, sidecar_of};
use cairnfs_base::types::error::{Error, ErrorCode, Result, damaged, not_found, usage};
use cairnfs_base::types::input::time::{
    exact_local_time, local_time, parse_time, rfc3339, rfc3339_exact,
};
use cairnfs_base::types::input::zoneless::ZonelessTime;
use cairnfs_base::types::{Name, Suggestion, Timestamp, printable};
use cairnfs_metadata::Availability;
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::operations::restore_points::NOW;

use super::last_state::last_state_with;
use super::open::{Contact, Timeline};
use super::state::{Source, State, joined, path_of};
use super::trail::{Found, PathState, add_trash, history, trash_state};
use crate::policy::ignore::is_ignored_path;
use crate::trash::tree::{TRASH, TrashTree};

/// A path as one saved state has it.
pub(crate) struct Version {
    pub state: State,
    pub found: Found,
}

impl Version {
    fn of(path: PathState) -> Option<Self> {
        Some(Self { found: path.found?, state: path.state })
    }

    /// Returns the version's path, if that differs from `names`.
    pub fn former_path(&self, names: &[Name]) -> Option<String> {
        (self.found.names != names).then(|| path_of(&self.found.names))
    }
}

/// Returns the command that lists the versions of a path.
pub(crate) fn versions_command(volume: &Volume, names: &[Name]) -> Suggestion {
    let path = [b"/", joined(names).as_slice()].concat();
    Suggestion::cairn("versions").path(OsStr::from_bytes(&path)).on(&volume.dir)
}

/// Returns `absence`, the error that says that something does not exist, unless a backup target is
/// unknown. The error then names that target, after saying what was not found.
pub(super) fn unless_unknown(timeline: &Timeline<'_>, sought: &str, absence: Error) -> Error {
    let Some(obstacle) = timeline.first_unknown() else { return absence };
    let error = damaged(format!("{sought} may be in a backup, but {}", obstacle.problem()));
    error.with_hint(obstacle.hint().unwrap_or("run this again"))
}

/// Returns the error for a path that no state has.
pub(super) fn never_existed(timeline: &Timeline<'_>, names: &[Name]) -> Error {
    let path = path_of(names);
    match is_ignored_path(timeline.volume, names) {
        Ok(true) => return not_found(format!("{path} is ignored, and so has no history")),
        Ok(false) => {}
        Err(error) => return error,
    }

    let problem = format!("{path} does not exist, and is in no restore point, snapshot or backup");
    let hint = "`cairn find NAME` searches all earlier names, and `cairn trash ls` lists deleted \
                data whose name is unknown";
    unless_unknown(timeline, &path, not_found(problem).with_hint(hint))
}

/// Returns whether a time can select the state. It selects no snapshot of a single directory.
fn is_selected_by_time(state: &State) -> bool {
    state.is_chosen_by_default() && (state.backup().is_some() || state.top_path() == "/")
}

/// Returns a reading of `time`, if they all select the same one of `states`.
fn resolve(states: &[State], time: &ZonelessTime) -> Result<Timestamp> {
    let count_until = |time| {
        states.iter().filter(|state| is_selected_by_time(state) && state.time <= time).count()
    };
    time.resolve("restore points", count_until)
}

/// Returns the text for [`select`] that stands for `time`, whose zone the caller knew. Fails if its
/// readings select different states.
pub(super) fn selector_for(timeline: &Timeline<'_>, time: ZonelessTime) -> Result<String> {
    // A snapshot may be named like a date.
    if timeline.in_volume.iter().any(|state| state.name == time.text) {
        return Ok(time.text);
    }
    resolve(&timeline.states(Contact::Unlisted)?, &time).map(rfc3339_exact)
}

/// Looks a path up in `state`, which is one of `states`. Fails if the state does not cover it.
fn locate(
    timeline: &Timeline<'_>,
    states: &[State],
    state: &State,
    names: &[Name],
) -> Result<PathState> {
    state.backup().inspect(|backup| timeline.need(backup));
    if let Some(node) = timeline.open(state)?.node_at(names)? {
        let found = Some(Found { names: names.to_vec(), node });
        return Ok(PathState { state: state.clone(), found });
    }

    let older = states.partition_point(|other| other.sequence < state.sequence);
    let path_states = history(timeline, &states[older..], names)?;
    let path_state = path_states.into_iter().find(|path| path.state.name == state.name);
    path_state.ok_or_else(|| state.not_covered(names))
}

/// Returns the state with this name, or else the newest one at or before this time. The caller's
/// zone is not known here, so a time without one must select the same state in every zone.
pub(crate) fn select(timeline: &Timeline<'_>, names: &[Name], text: &str) -> Result<PathState> {
    let text = text.trim();
    let is_named = |state: &&State| state.name == text;
    if let Some(state) = timeline.in_volume.iter().find(is_named) {
        return locate(timeline, &timeline.in_volume, state, names);
    }
    if text.eq_ignore_ascii_case(NOW) {
        return locate(timeline, &[], &State::current(timeline.volume), names);
    }
    if let Some(path_state) = select_in_trash(timeline, names, text)? {
        return Ok(path_state);
    }

    let reason = match parse_time(text, timeline.volume.clock.now()) {
        Ok(time) => return select_by_time(timeline, names, text, time),
        Err(reason) => printable(&reason.to_string()),
    };
    let absence = not_found(format!(
        "no restore point or snapshot has that name, nor a backup, and {reason}"
    ))
    .with_hint("`cairn versions` lists the names");
    if !is_backup_id(text) {
        return Err(absence);
    }

    for contact in [Contact::Brief, Contact::Patient] {
        let states = timeline.states(contact)?;
        if let Some(state) = states.iter().find(is_named) {
            return locate(timeline, &states, state, names);
        }
    }
    Err(unless_unknown(timeline, &printable(text), absence))
}

/// Resolves `trash`, or the name of one version in it.
fn select_in_trash(
    timeline: &Timeline<'_>,
    names: &[Name],
    text: &str,
) -> Result<Option<PathState>> {
    if text == TRASH {
        let state = trash_state(TrashTree::below(timeline.volume, names)?);
        let node = timeline.open(&state)?.node_at(names)?;
        let found = node.map(|node| Found { names: names.to_vec(), node });
        return Ok(Some(PathState { state, found }));
    }
    if !text.starts_with(TRASH) {
        return Ok(None);
    }

    let mut path_states = history(timeline, &[], names)?;
    add_trash(timeline, &mut path_states, names)?;
    Ok(path_states.into_iter().find(|path| path.state.name == text))
}

fn select_by_time(
    timeline: &Timeline<'_>,
    names: &[Name],
    text: &str,
    time: Timestamp,
) -> Result<PathState> {
    let is_candidate = |state: &State| is_selected_by_time(state) && state.time <= time;
    let nearest = timeline.in_volume.iter().filter(|state| is_candidate(state));
    let nearest = nearest.max_by_key(|state| state.time);
    let is_better = |state: &State| {
        state.backup().is_some()
            && is_candidate(state)
            && nearest.is_none_or(|near| near.time < state.time)
    };
    let best_backup = |states: &[State]| -> Result<Option<PathState>> {
        if !states.iter().any(is_better) {
            return Ok(None);
        }
        let path_states = history(timeline, states, names)?.into_iter();
        Ok(path_states.filter(|path| is_better(&path.state)).max_by_key(|path| path.state.time))
    };

    let states =
        timeline.states(if nearest.is_some() { Contact::Unlisted } else { Contact::Brief })?;
    if let Some(zoneless) = ZonelessTime::parse(text, None, timeline.volume.clock.now()) {
        resolve(&states, &zoneless)?;
    }

    let backup = best_backup(&states)?;
    let near =
        nearest.map(|state| locate(timeline, &timeline.in_volume, state, names)).transpose()?;
    let contact = match (&near, &backup) {
        (Some(near), Some(backup)) if !is_known_equal(timeline, near, backup) => Contact::Brief,
        (Some(near), _) => return Ok(near.clone()),
        (None, Some(_)) => Contact::Brief,
        (None, None) => Contact::Patient,
    };

    // The catalog may be out of date, and the backup pruned.
    let states = timeline.states(contact)?;
    let chosen = best_backup(&states)?.or(near);
    let chosen = chosen.ok_or_else(|| too_early(timeline, &states, time))?;
    chosen.state.backup().inspect(|backup| timeline.need(backup));
    Ok(chosen)
}

/// Returns whether `near` has all that a later `backup` has of a path, and nothing else.
fn is_known_equal(timeline: &Timeline<'_>, near: &PathState, backup: &PathState) -> bool {
    let compare = || -> Result<bool> {
        let Some((found, saved)) = near.found.as_ref().zip(backup.found.as_ref()) else {
            return Ok(near.found.is_none() && backup.found.is_none());
        };
        let old = timeline.open(&near.state)?;
        let new = timeline.open(&backup.state)?;
        let top = backup.state.scope(&saved.names).unwrap_or_default();

        let tops = Pair { old: Some(found.node.clone()), new: Some(saved.node.clone()) };
        let mut walk = Comparison::new(old.tree(), new.tree(), tops);
        while let Some(step) = walk.step()? {
            let pair = match step {
                Compared::Entry(pair) => pair,
                Compared::Damage(_) => return Ok(false),
                Compared::Leave(_) => continue,
            };

            let directory = walk.parents().and_then(|parents| parents.new.as_ref());
            let path = || joined(top.iter().chain(walk.names()));
            match (&pair.old, &pair.new) {
                (Some(old), Some(new)) if old.has_content_of(new) && old.has_attributes_of(new) => {
                }
                (Some(old), None)
                    if new.tree().omits(directory, &path(), old.is_directory())? =>
                {
                    continue;
                }
                _ => return Ok(false),
            }
            if pair.has_directory() {
                walk.enter(pair);
            }
        }
        Ok(true)
    };
    compare().unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot compare a backup with a nearer state");
        false
    })
}

/// Returns the error for a `time` before all of `states`.
fn too_early(timeline: &Timeline<'_>, states: &[State], time: Timestamp) -> Error {
    let oldest =
        states.iter().filter(|state| is_selected_by_time(state)).min_by_key(|state| state.time);
    let hint = match oldest.map(State::moment) {
        Some(oldest) => {
            format!("the oldest is {} of {}", oldest.name, exact_local_time(&oldest.time))
        }
        None if timeline.volume.restore_points.interval().is_some() => {
            "the volume has none yet; `cairn trash ls` lists deleted files".to_owned()
        }
        None => "they are off, so try `cairn trash ls`; turn them on with `cairn config set \
                 restore_points.interval_s=5m`"
            .to_owned(),
    };

    let time = local_time(&rfc3339(time));
    let absence =
        format!("there is no restore point from {time} or earlier, nor a backup of that path");
    let absence = Error::new(ErrorCode::NotFound, absence).with_hint(hint);
    unless_unknown(timeline, &format!("the state of {time}"), absence)
}

/// Returns the newest backup in `path_states` that has the path, and may be chosen by default.
fn newest_backup(path_states: &[PathState]) -> Option<&PathState> {
    path_states.iter().rfind(|path| {
        path.state.backup().is_some() && path.state.is_chosen_by_default() && path.found.is_some()
    })
}

/// Returns the last version of a path in the restore points, the snapshots and the trash.
fn last_near_version(timeline: &Timeline<'_>, names: &[Name]) -> Result<Option<PathState>> {
    let mut path_states = history(timeline, &timeline.in_volume, names)?;
    add_trash(timeline, &mut path_states, names)?;
    path_states.pop();
    last_state_with(timeline, path_states)
}

/// Returns the version that a restore without a name or a time goes back to.
fn last_version(timeline: &Timeline<'_>, names: &[Name]) -> Result<PathState> {
    if let Some(near) = last_near_version(timeline, names)? {
        mention_later_backup(timeline, &near, names)?;
        return Ok(near);
    }

    let mut path_states = Vec::new();
    for contact in [Contact::Brief, Contact::Patient] {
        path_states = history(timeline, &timeline.states(contact)?, names)?;
        if let Some(backup) = newest_backup(&path_states) {
            return Ok(backup.clone());
        }

        // A folder in the trash is no one moment, and may lack files, so any backup comes first.
        if contact == Contact::Brief
            && let Some(trash) = select_in_trash(timeline, names, TRASH)?
            && trash.found.is_some()
        {
            timeline.remark(
                "only the trash has this folder, so it has the last known version of each file \
                 that was ever deleted from it, and is not of one moment"
                    .into(),
            );
            return Ok(trash);
        }
    }

    let by_name_only =
        path_states.iter().rfind(|path| path.state.backup().is_some() && path.found.is_some());
    let Some(PathState { state, .. }) = by_name_only else {
        return Err(never_existed(timeline, names));
    };
    let moment = state.moment();
    let problem = format!(
        "{} is only in {}, a partial or another volume's backup",
        path_of(names),
        moment.name
    );
    Err(usage(problem).with_hint(format!("pass --at {} to restore it from there", moment.name)))
}

/// Tells the user if a backup that is known locally has a later version than `near`.
fn mention_later_backup(timeline: &Timeline<'_>, near: &PathState, names: &[Name]) -> Result<()> {
    let mut later = timeline.states(Contact::None)?;
    later.retain(|state| state.backup().is_some() && state.sequence > near.state.sequence);
    let path_states = history(timeline, &later, names)?;
    if let Some(backup) = newest_backup(&path_states)
        && !is_known_equal(timeline, near, backup)
    {
        let name = backup.state.moment().name;
        timeline.remark(format!("a backup has a later version; `--at {name}` restores that"));
    }
    Ok(())
}

/// Fails unless a version can be read: a backup's target must open, and a single file must have its
/// content.
fn require_readable(timeline: &Timeline<'_>, version: &Version) -> Result<()> {
    let path = path_of(&version.found.names);
    if let Some(backup) = version.state.backup() {
        let context =
            format!("that version of {path} is in backup {}", version.state.moment().name);
        return timeline.await_target(backup).map(drop).map_err(|error| error.after(&context));
    }

    let Some(content) = version.found.node.data() else { return Ok(()) };
    match timeline.open(&version.state)?.volume_data.availability(content)? {
        Availability::Readable => Ok(()),
        Availability::Unreachable(backends) => {
            let backend = backends.first().map(ToString::to_string).unwrap_or_default();
            let problem =
                format!("that version of {path} is on backend \"{backend}\", which is unreachable");
            Err(damaged(problem).with_hint("attach it, and restore again"))
        }
        Availability::Lost => {
            let versions = versions_command(timeline.volume, &version.found.names);
            Err(damaged(format!("the content of that version of {path} is no longer stored"))
                .with_hint(format!("{versions} shows which versions are")))
        }
    }
}

/// Returns whether the state has something that looks like a sidecar of the version's file.
fn has_sidecars(timeline: &Timeline<'_>, version: &Version) -> Result<bool> {
    let Some((name, parents)) = version.found.names.split_last() else { return Ok(false) };
    let open = timeline.open(&version.state)?;
    for sidecar in SIDECAR_SUFFIXES.iter().filter_map(|suffix| sidecar_of(name, suffix)) {
        if open.node_at(&[parents, &[sidecar]].concat())?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Looks for another state that has the same file as `version`, and can supply it.
fn equal_readable_version(
    timeline: &Timeline<'_>,
    version: &Version,
    names: &[Name],
) -> Result<Option<Version>> {
    let wanted = &version.found.node;
    if wanted.data().is_none() || has_sidecars(timeline, version)? {
        return Ok(None);
    }

    let is_equal = |node: &Node| node.has_content_of(wanted) && node.has_attributes_of(wanted);
    let mut path_states = history(timeline, &timeline.states(Contact::Brief)?, names)?;
    path_states.retain(|path| !path.state.is_current() && path.node().is_some_and(is_equal));
    path_states.sort_by_key(|path| path.state.backup().is_some());
    for other in path_states.into_iter().filter_map(Version::of) {
        if require_readable(timeline, &other).is_ok() && !has_sidecars(timeline, &other)? {
            return Ok(Some(other));
        }
    }
    Ok(None)
}

/// Returns the state that `at` selects, or without it the last one before the path was deleted.
fn select_or_last(timeline: &Timeline<'_>, names: &[Name], at: Option<&str>) -> Result<PathState> {
    match at {
        Some(at) => select(timeline, names, at),
        None => last_version(timeline, names),
    }
}

/// Like [`select_or_last`], for a command that reads only restore points and snapshots.
pub(crate) fn select_in_volume(volume: &Volume, names: &[Name], at: Option<&str>) -> Result<State> {
    let path_state =
        Timeline::without_backups(volume, |timeline| select_or_last(timeline, names, at))?;
    if matches!(path_state.state.source, Source::Trash(_)) {
        let problem = format!("only the trash has {} in that state", path_of(names));
        return Err(not_found(problem).with_hint("name a restore point or a snapshot"));
    }
    Ok(path_state.state)
}

/// Returns the version of a path to restore. Fails if there is none, or if it cannot be read at all.
pub(crate) fn version_to_restore(
    timeline: &Timeline<'_>,
    names: &[Name],
    at: Option<&str>,
) -> Result<Version> {
    let path_state = select_or_last(timeline, names, at)?;
    if path_state.state.is_current() {
        return Err(
            usage("choose an earlier time than now").with_hint("`cairn versions` lists them")
        );
    }
    readable_version(timeline, names, path_state)
}

/// Like [`version_to_restore`], and the current version may be selected too.
pub(crate) fn version_to_read(
    timeline: &Timeline<'_>,
    names: &[Name],
    at: Option<&str>,
) -> Result<Version> {
    readable_version(timeline, names, select_or_last(timeline, names, at)?)
}

fn readable_version(
    timeline: &Timeline<'_>,
    names: &[Name],
    path_state: PathState,
) -> Result<Version> {
    let moment = path_state.state.moment();
    let version = Version::of(path_state).ok_or_else(|| {
        let time = exact_local_time(&moment.time);
        not_found(format!("{} did not exist at {time} ({})", path_of(names), moment.name))
            .with_hint(format!("{} shows when it did", versions_command(timeline.volume, names)))
    })?;
    match require_readable(timeline, &version) {
        Ok(()) => Ok(version),
        Err(error) => equal_readable_version(timeline, &version, names)?.ok_or(error),
    }
}
