//! Resolves a time or a name to a restore point, a snapshot or the current tree.
//!
//! [`State`] gives the three one interface. A snapshot may have been taken of a single directory,
//! so a path is first mapped into the state's scope, and then looked up in its tree.

use cairnfs_base::types::error::{Error, ErrorCode, Result, failed};
use cairnfs_base::types::input::time::{
    exact_local_time, local_time, parse_time, rfc3339, rfc3339_exact, rfc3339_rounded_up,
};
use cairnfs_base::types::input::zoneless::ZonelessTime;
use cairnfs_base::types::{Ino, Name, Timestamp, printable, printable_path};
use cairnfs_metadata::{
    MetadataError, RESTORE_POINTS_FOLDER, RestorePoint, SNAPSHOTS_FOLDER, TreeView,
};
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::operations::restore_points::Moment;

/// The name of the current tree.
const NOW: &str = "now";
/// The name that selects a snapshot which is called [`NOW`]. No snapshot's own name has a slash.
const SNAPSHOT_NOW: &str = ".snapshots/now";

/// The storage of a [`State`]'s tree.
enum Source {
    Current,
    Point(RestorePoint),
    Snapshot {
        top: Ino,
        /// The printable path of the directory that the snapshot was taken of.
        path: String,
    },
}

/// A state of the tree that can be read.
pub(crate) struct State {
    pub name: String,
    pub time: Timestamp,
    source: Source,
    /// Whether the next state falls in the same second, so that only an exact time selects this
    /// one.
    needs_exact_time: bool,
}

/// Returns the printable path from the root that consists of `names`.
pub(super) fn path_of<'n>(names: impl IntoIterator<Item = &'n Name>) -> String {
    let path: Vec<u8> =
        names.into_iter().flat_map(|name| [b"/", name.as_bytes()].concat()).collect();
    if path.is_empty() { "/".into() } else { printable_path(&path) }
}

impl State {
    fn new(name: String, time: Timestamp, source: Source) -> Self {
        Self { name, time, source, needs_exact_time: false }
    }

    /// Returns the current tree. Uncommitted writes are not part of it.
    pub fn current(volume: &Volume) -> Self {
        Self::new(NOW.into(), volume.clock.now(), Source::Current)
    }

    fn of_point(point: &RestorePoint) -> Self {
        Self::new(point.name(), point.created, Source::Point(point.clone()))
    }

    /// Returns every restore point and snapshot, oldest first.
    pub fn earlier(volume: &Volume) -> Result<Vec<Self>> {
        volume.vfs.finish_restore_point().map_err(failed)?;
        let mut states: Vec<_> =
            volume.namespace.points.list().all.iter().map(Self::of_point).collect();
        for (name, top, note) in volume.namespace.snapshots().map_err(failed)? {
            let name = String::from_utf8_lossy(name.as_bytes()).into_owned();
            let name = if name == NOW { SNAPSHOT_NOW.to_owned() } else { name };
            states.push(Self::new(name, note.created, Source::Snapshot { top, path: note.path }));
        }

        states.sort_by_key(|state| state.time.as_nanos());
        // Times are shown in whole seconds, unless that would select the following state instead.
        let mut next_second = None;
        for state in states.iter_mut().rev() {
            let second = Some(rfc3339_rounded_up(state.time));
            state.needs_exact_time = second == next_second;
            next_second = second;
        }
        Ok(states)
    }

    /// Returns the state with this name, or else the newest one at or before this time. A time
    /// selects no snapshot of a single directory. The caller's zone is not known here, so a time
    /// without one must select the same state in every zone.
    pub fn select(volume: &Volume, text: &str) -> Result<Self> {
        let text = text.trim();
        let mut states = Self::earlier(volume)?;
        if let Some(position) = states.iter().position(|state| state.name == text) {
            return Ok(states.swap_remove(position));
        }
        if text.eq_ignore_ascii_case(NOW) {
            return Ok(Self::current(volume));
        }

        let not_found = |text: String| Error::new(ErrorCode::NotFound, text);
        let time = parse_time(text, volume.clock.now()).map_err(|reason| {
            let reason = printable(&reason.to_string());
            not_found(format!("no restore point or snapshot has that name, and {reason}"))
                .with_hint("`cairn versions` lists the names")
        })?;

        states.retain(Self::covers_whole_volume);
        if let Some(zoneless) = ZonelessTime::parse(text, None, volume.clock.now()) {
            Self::resolve(&states, &zoneless)?;
        }
        let hint = Self::hint_for_too_early(volume, states.first());

        let is_earlier = |state: &Self| state.time.as_nanos() <= time.as_nanos();
        states.into_iter().rfind(is_earlier).ok_or_else(|| {
            let time = local_time(&rfc3339(time));
            not_found(format!("there is no restore point from {time} or earlier")).with_hint(hint)
        })
    }

    /// Returns the text for [`Self::select`] that stands for `time`, whose zone the caller knew.
    /// Fails if its readings select different states.
    pub fn selector_for(volume: &Volume, time: ZonelessTime) -> Result<String> {
        let mut states = Self::earlier(volume)?;
        // A snapshot may be named like a date.
        if states.iter().any(|state| state.name == time.text) {
            return Ok(time.text);
        }

        states.retain(Self::covers_whole_volume);
        Self::resolve(&states, &time).map(rfc3339_exact)
    }

    /// Returns a reading of `time`, if they all select the same one of `states`.
    fn resolve(states: &[Self], time: &ZonelessTime) -> Result<Timestamp> {
        time.resolve("restore points", |time| states.partition_point(|state| state.time <= time))
    }

    /// Returns the advice for a time before the `oldest` state, or for a volume that has none.
    fn hint_for_too_early(volume: &Volume, oldest: Option<&Self>) -> String {
        match oldest {
            Some(oldest) => format!(
                "the oldest is {} of {}; older states are in backups (`cairn backup ls`)",
                printable(&oldest.name),
                exact_local_time(&oldest.moment().time)
            ),
            None if volume.restore_points.interval().is_some() => {
                "the volume has none yet; `cairn trash ls` lists deleted files".to_owned()
            }
            None => "they are off, so try `cairn trash ls`; turn them on with `cairn config set \
                     restore_points.interval_s=5m`"
                .to_owned(),
        }
    }

    /// Returns false for a snapshot of a single directory.
    fn covers_whole_volume(&self) -> bool {
        match &self.source {
            Source::Snapshot { path, .. } => path == "/",
            Source::Current | Source::Point(_) => true,
        }
    }

    pub fn is_current(&self) -> bool {
        matches!(self.source, Source::Current)
    }

    /// Returns how long this state lasted, if it is a restore point before a burst of changes.
    pub fn lasted_before_burst_s(&self, now: Timestamp) -> Option<i64> {
        let Source::Point(point) = &self.source else { return None };
        if !point.is_before_burst {
            return None;
        }
        match point.end {
            Some(end) => Some(end.lasted_s.cast_signed()),
            None => Some(now.seconds.saturating_sub(point.created.seconds)),
        }
    }

    /// Returns the path from the volume's root at which the mount shows `names` in this state.
    pub fn browsable_path(&self, names: &[Name]) -> Vec<u8> {
        let is_point = matches!(self.source, Source::Point(_));
        let folder = if is_point { RESTORE_POINTS_FOLDER } else { SNAPSHOTS_FOLDER };
        let names_in_scope = self.scope(names).map_or(names, |(_, below)| below);

        let name = if self.name == SNAPSHOT_NOW { NOW } else { self.name.as_str() };
        let mut components: Vec<&[u8]> = vec![folder, name.as_bytes()];
        components.extend(names_in_scope.iter().map(Name::as_bytes));
        components.join(&b'/')
    }

    /// Returns whether the state is a restore point that has lost some of its files.
    pub fn is_incomplete(&self) -> bool {
        matches!(&self.source, Source::Point(point) if point.is_incomplete)
    }

    /// Returns the name and the time of the state, as responses show them.
    pub fn moment(&self) -> Moment {
        let format = match self.source {
            Source::Current => rfc3339,
            _ if self.needs_exact_time => rfc3339_exact,
            _ => rfc3339_rounded_up,
        };
        Moment { name: printable(&self.name), time: format(self.time) }
    }

    /// Returns the root of the state, and the part of a path that lies below it. Returns `None`
    /// if the state is a snapshot of a directory that does not contain the path.
    pub fn scope<'n>(&self, names: &'n [Name]) -> Option<(Ino, &'n [Name])> {
        let Source::Snapshot { top, path } = &self.source else { return Some((Ino::ROOT, names)) };
        let depth = (0..=names.len()).find(|depth| path_of(&names[..*depth]) == *path)?;
        Some((*top, &names[depth..]))
    }

    /// Opens the state, and looks up a path in it. Fails with `NotFound` if the state does not
    /// cover the path, or has been removed.
    pub fn open<'v>(
        &self,
        volume: &'v Volume,
        names: &[Name],
    ) -> Result<(TreeView<'v>, Option<Ino>)> {
        let name = printable(&self.name);
        let (top, below) = self.scope(names).ok_or_else(|| {
            let text = format!("snapshot `{name}` does not cover {}", path_of(names));
            Error::new(ErrorCode::NotFound, text)
                .with_hint("name a path in its directory; `cairn snapshot ls` shows it")
        })?;

        let view = match &self.source {
            Source::Point(point) => volume.namespace.views.at(point.number),
            _ => volume.namespace.views.now(),
        };
        let view = view.map_err(|error| match error {
            MetadataError::NotFound => {
                Error::new(ErrorCode::NotFound, format!("`{name}` has just been removed"))
            }
            error => failed(error),
        })?;
        let ino = view.resolve(top, below).map_err(failed)?;
        Ok((view, ino))
    }
}
