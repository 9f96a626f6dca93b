//! A saved state: its name, its time, its place in the order, its source and the folder it covers.

use std::rc::Rc;

use cairnfs_archive::backup::manifest::Manifest;
use cairnfs_base::types::error::{Error, ErrorCode, Result, failed};
use cairnfs_base::types::input::time::{rfc3339, rfc3339_exact, rfc3339_rounded_up};
use cairnfs_base::types::{HIDDEN, Ino, Name, Timestamp, printable, printable_path};
use cairnfs_metadata::{
    MetadataError, RESTORE_POINTS_FOLDER, RestorePoint, SNAPSHOTS_FOLDER, TreeView,
};
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::operations::restore_points::{
    Moment, NOW, SNAPSHOT_NOW, StateSource, snapshot_moment,
};

use crate::trash::tree::TrashTree;

/// A backup in one of the volume's targets.
pub(crate) struct Backup {
    /// The position of its target in the timeline.
    pub target: usize,
    /// The printable address of that target.
    pub location: String,
    pub manifest: Manifest,
    /// Whether this volume has made it.
    pub is_own: bool,
}

/// The storage of a [`State`]'s tree.
#[derive(Clone)]
pub(crate) enum Source {
    Current,
    Point(Rc<RestorePoint>),
    Snapshot {
        top: Ino,
        /// The printable path of the directory that the snapshot was taken of.
        path: String,
        /// Whether the state's sequence was recorded, rather than derived from its time.
        has_sequence: bool,
    },
    Trash(Rc<TrashTree>),
    Backup(Rc<Backup>),
}

/// A state of the tree that can be read.
#[derive(Clone)]
pub(crate) struct State {
    pub name: String,
    pub time: Timestamp,
    /// Its place in the order of creation.
    pub sequence: i64,
    pub source: Source,
    /// Whether another state follows in the same second, so that only an exact time selects this one.
    needs_exact_time: bool,
}

/// Returns the path from the root that consists of `names`, without a leading slash.
pub(crate) fn joined<'n>(names: impl IntoIterator<Item = &'n Name>) -> Vec<u8> {
    names.into_iter().map(Name::as_bytes).collect::<Vec<_>>().join(&b'/')
}

/// Returns the printable path from the root that consists of `names`.
pub(crate) fn path_of<'n>(names: impl IntoIterator<Item = &'n Name>) -> String {
    printable_path(&[b"/", joined(names).as_slice()].concat())
}

/// Returns whether a name belongs to an import or upload that was in progress.
pub(crate) fn is_hidden(name: &[u8]) -> bool {
    name.starts_with(HIDDEN.as_bytes())
}

/// Sorts states in the order of their creation.
pub(super) fn put_in_order(states: &mut [State]) {
    // Times are shown in whole seconds, unless that would select the following state instead.
    states.sort_by_key(|state| state.time);
    let mut next_second = None;
    for state in states.iter_mut().rev() {
        let second = Some(rfc3339_rounded_up(state.time));
        state.needs_exact_time = second == next_second;
        next_second = second;
    }

    states.sort_by_key(|state| state.sequence);
}

impl State {
    pub(super) fn new(name: String, time: Timestamp, sequence: i64, source: Source) -> Self {
        Self { name, time, sequence, source, needs_exact_time: false }
    }

    /// Returns the current tree.
    pub fn current(volume: &Volume) -> Self {
        Self::new(NOW.into(), volume.clock.now(), i64::MAX, Source::Current)
    }

    /// Returns every restore point and snapshot, oldest first.
    pub fn in_volume(volume: &Volume) -> Result<Vec<Self>> {
        volume.vfs.finish_restore_point()?;
        let mut states = Vec::new();
        let mut sequence = i64::MIN;
        for point in &volume.namespace.points.list().all {
            // The numbers of points give their order even if they have no sequence.
            sequence = point.place_in_order().max(sequence.saturating_add(1));
            let source = Source::Point(Rc::new(point.clone()));
            states.push(Self::new(point.name(), point.created, sequence, source));
        }

        for (name, top, note) in volume.namespace.snapshots()? {
            let name = String::from_utf8_lossy(name.as_bytes()).into_owned();
            let name = snapshot_moment(&name).to_owned();
            let sequence = volume.namespace.sequences.of_snapshot(top)?;
            let source =
                Source::Snapshot { top, path: note.path, has_sequence: sequence.is_some() };
            let sequence = sequence.unwrap_or_else(|| note.created.as_nanos());
            states.push(Self::new(name, note.created, sequence, source));
        }

        put_in_order(&mut states);
        Ok(states)
    }

    /// Returns whether `text` is the name under which the state was saved.
    pub fn has_own_name(&self, text: &str) -> bool {
        self.name == snapshot_moment(text)
    }

    pub fn is_current(&self) -> bool {
        matches!(self.source, Source::Current)
    }

    pub fn backup(&self) -> Option<&Backup> {
        if let Source::Backup(backup) = &self.source { Some(backup) } else { None }
    }

    /// Returns the printable path of the directory that the state is of.
    pub fn top_path(&self) -> &str {
        match &self.source {
            Source::Snapshot { path, .. } => path,
            Source::Backup(backup) => &backup.manifest.path,
            Source::Current | Source::Point(_) | Source::Trash(_) => "/",
        }
    }

    /// Returns whether the state may be chosen without its name: as the newest, or by a time.
    pub(super) fn is_chosen_by_default(&self) -> bool {
        self.backup().is_none_or(|backup| {
            let lacks_metadata = backup.manifest.excludes.as_ref().is_some_and(|all| all.metadata);
            backup.is_own && backup.manifest.backend.is_none() && !lacks_metadata
        })
    }

    /// Returns how long this state lasted, if it is a restore point before a burst of changes.
    pub(super) fn lasted_before_burst_s(&self, now: Timestamp) -> Option<i64> {
        let Source::Point(point) = &self.source else { return None };
        if !point.is_before_burst {
            return None;
        }
        match point.end {
            Some(end) => Some(end.lasted_s.cast_signed()),
            None => Some(now.seconds.saturating_sub(point.created.seconds)),
        }
    }

    /// Returns the path from the volume's root at which the mount shows `names` in this restore
    /// point or snapshot.
    pub(super) fn browsable_path(&self, names: &[Name]) -> Vec<u8> {
        let is_point = matches!(self.source, Source::Point(_));
        let folder = if is_point { RESTORE_POINTS_FOLDER } else { SNAPSHOTS_FOLDER };
        let names_in_scope = self.scope(names).unwrap_or(names);

        let name = if self.name == SNAPSHOT_NOW { NOW } else { self.name.as_str() };
        let mut components: Vec<&[u8]> = vec![folder, name.as_bytes()];
        components.extend(names_in_scope.iter().map(Name::as_bytes));
        components.join(&b'/')
    }

    /// Returns whether the state is known to lack the data of some of its files.
    pub(super) fn is_incomplete(&self) -> bool {
        match &self.source {
            Source::Point(point) => point.is_incomplete,
            Source::Backup(backup) => backup.manifest.unreadable_files > 0,
            _ => false,
        }
    }

    /// Returns the state as responses show it.
    pub fn moment(&self) -> Moment {
        let format = match self.source {
            Source::Current => rfc3339,
            _ if self.needs_exact_time => rfc3339_exact,
            _ => rfc3339_rounded_up,
        };
        let source = match &self.source {
            Source::Current => StateSource::Current,
            Source::Point(point) if point.schedule.is_none() => StateSource::RestorePoint,
            Source::Point(_) | Source::Snapshot { .. } => StateSource::Snapshot,
            Source::Trash(_) => StateSource::Trash,
            Source::Backup(backup) if backup.is_own => StateSource::Backup,
            Source::Backup(_) => StateSource::OtherVolume,
        };
        let target = self.backup().map(|backup| backup.location.clone());
        Moment { name: printable(&self.name), time: format(self.time), source, target }
    }

    /// Returns the part of a path that lies below the state's top directory, or `None` if that does
    /// not contain the path.
    pub fn scope<'n>(&self, names: &'n [Name]) -> Option<&'n [Name]> {
        let top_path = self.top_path();
        let depth = (0..=names.len()).find(|depth| path_of(&names[..*depth]) == top_path)?;
        Some(&names[depth..])
    }

    /// Returns the error for a path that the state says nothing about.
    pub(super) fn not_covered(&self, names: &[Name]) -> Error {
        let name = printable(&self.name);
        let path = path_of(names);
        let error = |text: String| Error::new(ErrorCode::NotFound, text);
        match &self.source {
            Source::Backup(_) => {
                error(format!("backup {name} does not cover {path}, or excludes it"))
                    .with_hint("`cairn versions` lists the states that have it")
            }
            _ => error(format!("snapshot `{name}` does not cover {path}"))
                .with_hint("name a path in its directory; `cairn snapshot ls` shows it"),
        }
    }

    /// Opens a state that is stored in the volume's metadata, and returns it with its top directory.
    /// Fails with `NotFound` if it has been removed.
    pub(super) fn view<'v>(&self, volume: &'v Volume) -> Result<(TreeView<'v>, Ino)> {
        let views = &volume.namespace.views;
        let (view, top) = match &self.source {
            Source::Point(point) => (views.at(point.number), Ino::ROOT),
            Source::Snapshot { top, .. } => (views.now(), *top),
            _ => (views.now().map(|view| views.protected_part(view)), Ino::ROOT),
        };
        match view {
            Ok(view) => Ok((view, top)),
            Err(MetadataError::NotFound) => {
                let text = format!("`{}` has just been removed", printable(&self.name));
                Err(Error::new(ErrorCode::NotFound, text))
            }
            Err(error) => Err(failed(error)),
        }
    }

    /// Like [`Self::view`], with the inode of a path. Also fails if the state does not cover that.
    pub fn view_of<'v>(
        &self,
        volume: &'v Volume,
        names: &[Name],
    ) -> Result<(TreeView<'v>, Option<Ino>)> {
        debug_assert!(!matches!(self.source, Source::Trash(_) | Source::Backup(_)), "no view");
        let below = self.scope(names).ok_or_else(|| self.not_covered(names))?;
        let (view, top) = self.view(volume)?;
        let ino = view.resolve(top, below)?;
        Ok((view, ino))
    }
}
