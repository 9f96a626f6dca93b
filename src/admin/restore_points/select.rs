//! Resolves a time or a name to a restore point, a snapshot or the current tree.

use crate::admin::error::{Error, failed};
use crate::metadata::{MetadataError, RestorePoint, TreeView};
use crate::protocol::failure::ErrorCode;
use crate::protocol::operations::restore_points::Moment;
use crate::types::input::time::{local_time, parse_time, rfc3339};
use crate::types::{Ino, Name, Timestamp, printable, printable_path};
use crate::volume::Volume;

/// The name of the current tree.
const NOW: &str = "now";

enum Source {
    Current,
    Point(u64),
    /// A snapshot's root, and the printable path of the directory that it was taken of.
    Snapshot(Ino, String),
}

/// A state of the tree that can be read.
pub(super) struct State {
    pub name: String,
    time: Timestamp,
    source: Source,
}

/// Returns the printable path from the root that consists of `names`.
pub(super) fn path_of<'n>(names: impl IntoIterator<Item = &'n Name>) -> String {
    let path: Vec<u8> =
        names.into_iter().flat_map(|name| [b"/", name.as_bytes()].concat()).collect();
    if path.is_empty() { "/".into() } else { printable_path(&path) }
}

impl State {
    /// Returns the current tree. Uncommitted writes are not part of it.
    pub fn current(volume: &Volume) -> Self {
        Self { name: NOW.into(), time: volume.clock.now(), source: Source::Current }
    }

    fn of_point(point: &RestorePoint) -> Self {
        Self { name: point.name(), time: point.created, source: Source::Point(point.number) }
    }

    /// Returns every restore point and snapshot, oldest first.
    pub fn earlier(volume: &Volume) -> Result<Vec<Self>, Error> {
        let mut all: Vec<_> =
            volume.namespace.restore_points().all.iter().map(Self::of_point).collect();
        for (name, top, note) in volume.namespace.snapshots().map_err(failed)? {
            let name = String::from_utf8_lossy(name.as_bytes()).into_owned();
            all.push(Self { name, time: note.created, source: Source::Snapshot(top, note.path) });
        }
        all.sort_by_key(|state| state.time.as_nanos());
        Ok(all)
    }

    /// Returns the state with this name, or else the newest one at or before this time. A time
    /// selects no snapshot of a single directory.
    pub fn select(volume: &Volume, text: &str) -> Result<Self, Error> {
        let (text, mut all) = (text.trim(), Self::earlier(volume)?);
        if let Some(position) = all.iter().position(|state| state.name == text) {
            return Ok(all.swap_remove(position));
        }
        if text.eq_ignore_ascii_case(NOW) {
            return Ok(Self::current(volume));
        }
        let not_found = |text: String| Error::new(ErrorCode::NotFound, text);
        let time = parse_time(text, volume.clock.now()).map_err(|reason| {
            not_found(format!(
                "no restore point or snapshot has that name, and {}\nhint: `cairn versions` lists \
                 the names",
                printable(&reason)
            ))
        })?;
        all.retain(|state| !matches!(&state.source, Source::Snapshot(_, path) if path != "/"));
        let hint = match all.first() {
            Some(first) => format!(
                "the oldest is {} of {}; older states are in backups (`cairn backup ls`)",
                printable(&first.name),
                local_time(&first.moment().time)
            ),
            None if volume.restore_points.interval().is_some() => {
                "the volume has none yet; `cairn trash ls` lists deleted files".to_owned()
            }
            None => "they are off, so try `cairn trash ls`; turn them on with `cairn config set \
                     restore_points.interval_s=5m`"
                .to_owned(),
        };
        let is_earlier = |state: &Self| state.time.as_nanos() <= time.as_nanos();
        all.into_iter().rfind(is_earlier).ok_or_else(|| {
            let time = local_time(&rfc3339(time));
            not_found(format!("there is no restore point from {time} or earlier\nhint: {hint}"))
        })
    }

    pub fn is_current(&self) -> bool {
        matches!(self.source, Source::Current)
    }

    pub fn moment(&self) -> Moment {
        // Rounded up, so that the time that is shown selects this state and not the one before.
        let is_rounded = self.time.nanoseconds > 0 && !self.is_current();
        let time = Timestamp { seconds: self.time.seconds + i64::from(is_rounded), nanoseconds: 0 };
        Moment { name: printable(&self.name), time: rfc3339(time) }
    }

    /// Returns the root of the state, and the part of a path that lies below it. A snapshot of one
    /// directory knows nothing of other paths.
    pub fn scope<'n>(&self, names: &'n [Name]) -> Option<(Ino, &'n [Name])> {
        let Source::Snapshot(top, path) = &self.source else { return Some((Ino::ROOT, names)) };
        let depth = (0..=names.len()).find(|depth| path_of(&names[..*depth]) == *path)?;
        Some((*top, &names[depth..]))
    }

    /// Opens the state, and looks up a path in it. Fails with `NotFound` if the state does not
    /// cover the path, or has been removed.
    pub fn open<'v>(
        &self,
        volume: &'v Volume,
        names: &[Name],
    ) -> Result<(TreeView<'v>, Option<Ino>), Error> {
        let name = printable(&self.name);
        let (top, below) = self.scope(names).ok_or_else(|| {
            let text = format!(
                "snapshot `{name}` does not cover {}\nhint: name a path in its directory; `cairn \
                 snapshot ls` shows it",
                path_of(names)
            );
            Error::new(ErrorCode::NotFound, text)
        })?;
        let view = match self.source {
            Source::Point(number) => TreeView::at(&volume.namespace, number),
            _ => TreeView::of(&volume.namespace),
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
