//! Opens views of the tree, and shows the restore points as read-only directories below
//! [`Ino::RESTORE_POINTS`].
//!
//! Nothing is stored for this. Each point that is visited gets a slot, and reads in its range of
//! inode numbers are translated to reads at the point.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{FileKind, Ino, Name};
use parking_lot::Mutex;

use super::browsing::{BY_TIME_FOLDER, Browsing, ShownPoint};
use super::changes::Changes;
use super::reader::PointReader;
use super::records::{Points, RestorePoint};
use crate::database::Database;
use crate::engine::scan::Scan;
use crate::engine::traits::Reader;
use crate::error::{MetadataError, Result};
use crate::ignored::filter::WithoutIgnored;
use crate::keys;
use crate::namespace::directory::DirectoryPage;
use crate::namespace::entries::{NewNode, new_inode};
use crate::namespace::limits::FIRST_COOKIE;
use crate::namespace::view::TreeView;
use crate::records::{DentryRecord, InodeRecord, decode, encode};

/// The snapshot number that stands for the inode numbers of the live tree.
const LIVE_TREE: u64 = 0;

/// An engine snapshot that also has the rows of the browsed points.
struct BrowsingReader<'n> {
    views: &'n Views,
    rows: Box<dyn Reader + 'n>,
}

/// Returns the inode number in `key` if the row belongs to a browsed point, or to a directory that
/// lists points. Such a row is not stored, but computed when it is read.
fn browsed_ino(key: &[u8]) -> Option<Ino> {
    let is_tree = matches!(key.first(), Some(&(keys::INODE | keys::DENTRY | keys::XATTR)));
    let ino = Ino(keys::number_in(key)?);
    (is_tree && ino.is_in_restore_points()).then_some(ino)
}

/// Returns `key` with the inode number `ino`.
fn with_ino(key: &[u8], ino: Ino) -> Vec<u8> {
    keys::under(key[0], ino, keys::rest_of(key).unwrap_or_default())
}

/// Returns the name of a point in `folder`. A time has the form that Samba's `shadow_copy2`
/// expects.
fn name_in(folder: Ino, point: &RestorePoint) -> String {
    match jiff::Timestamp::from_second(point.created.seconds) {
        Ok(time) if folder == Ino::POINTS_BY_TIME => {
            time.strftime("@GMT-%Y.%m.%d-%H.%M.%S").to_string()
        }
        _ => point.name(),
    }
}

/// Returns the points that `folder` lists. If several have the same name, only the first is listed.
/// An incomplete point is not listed, but can still be entered by its name.
fn points_in(folder: Ino, points: &Points) -> impl Iterator<Item = &RestorePoint> {
    let mut seen_seconds = HashSet::new();
    points.all.iter().filter(move |point| {
        // Only names by time can collide, because they have a resolution of one second.
        let has_unique_name =
            folder == Ino::RESTORE_POINTS || seen_seconds.insert(point.created.seconds);
        has_unique_name && !point.is_incomplete
    })
}

/// A restore point as it appears in one slot.
struct BrowsedPoint<'r> {
    slot: u64,
    /// The directory through which the point was entered.
    folder: Ino,
    rows: Box<dyn Reader + 'r>,
}

impl BrowsedPoint<'_> {
    /// Moves the inode numbers in the value of the live row `key` into the slot.
    fn translate(&self, key: &[u8], value: &[u8]) -> Result<Vec<u8>> {
        Ok(match key[0] {
            keys::INODE => {
                let inode: InodeRecord = decode(key, value)?;
                let is_root = keys::number_in(key).map(Ino) == Some(Ino::ROOT);
                let parent = if is_root { self.folder } else { inode.parent.in_point(self.slot) };
                encode(&InodeRecord { parent, ..inode })
            }
            keys::DENTRY => {
                let dentry: DentryRecord = decode(key, value)?;
                encode(&DentryRecord { ino: dentry.ino.in_point(self.slot), ..dentry })
            }
            _ => value.to_vec(),
        })
    }
}

impl BrowsingReader<'_> {
    /// Returns the point of a browsed inode, unless it was removed.
    fn point_of(&self, ino: Ino) -> Option<BrowsedPoint<'_>> {
        let slot = ino.point_slot()?;
        let ShownPoint { folder, number } = self.views.browsing.lock().point_in(slot)?;
        // A slot outlives its point.
        self.views.db.restore_points().get(number)?;
        let mut rows: Box<dyn Reader> = Box::new(PointReader { rows: self.rows.as_ref(), number });
        if self.views.db.uses_ignore_rules() {
            rows = Box::new(WithoutIgnored(rows));
        }
        Some(BrowsedPoint { slot, folder, rows })
    }
}

impl Reader for BrowsingReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let Some(ino) = browsed_ino(key) else { return self.rows.get(key) };
        if ino.lists_points() {
            let name = keys::rest_of(key).unwrap_or_default();
            return Ok(match key[0] {
                keys::INODE => Some(encode(&self.views.folder_of_points(ino)?)),
                keys::DENTRY => self.views.entry_by_name(ino, name).as_ref().map(encode),
                _ => None,
            });
        }

        let Some(point) = self.point_of(ino) else { return Ok(None) };
        let live_key = with_ino(key, ino.in_snapshot(LIVE_TREE));
        let Some(value) = point.rows.get(&live_key)? else { return Ok(None) };
        point.translate(&live_key, &value).map(Some)
    }

    /// Scans a range of rows. A range of browsed rows must extend to the last row of its inode.
    fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<()> {
        let Some(ino) = browsed_ino(start) else { return self.rows.scan(start, end, visit) };
        if ino.lists_points() && start[0] == keys::DENTRY {
            return Err(MetadataError::Invalid("name one of the restore points"));
        }
        let Some(point) = self.point_of(ino) else {
            return if ino.lists_points() { Ok(()) } else { Err(MetadataError::NotFound) };
        };

        let live_ino = ino.in_snapshot(LIVE_TREE);
        let end = keys::end_of(&keys::number(start[0], live_ino.0));
        point.rows.try_scan(&with_ino(start, live_ino), &end, |key, value| {
            Ok(visit(&with_ino(key, ino), &point.translate(key, value)?))
        })
    }
}

component! {
    /// Reads the tree as of one moment.
    pub struct Views(db: &Arc<Database>) {
        browsing: Mutex<Browsing> = Mutex::default(),
        db: Arc<Database> = Arc::clone(db),
    }
}

impl Views {
    /// Returns the tree as it is now.
    pub fn now(&self) -> Result<TreeView<'_>> {
        let view = TreeView::new(BrowsingReader { views: self, rows: self.db.snapshot()? });
        Ok(if self.db.hides_ignored() { view.without_ignored() } else { view })
    }

    /// Returns `view` without its ignored entries.
    pub fn protected_part<'v>(&self, view: TreeView<'v>) -> TreeView<'v> {
        if self.db.uses_ignore_rules() { view.without_ignored() } else { view }
    }

    /// Returns the tree at a restore point, or `NotFound` if that has been removed. It lacks the
    /// entries that were ignored then.
    pub fn at(&self, number: u64) -> Result<TreeView<'_>> {
        Ok(self.protected_part(self.with_ignored_at(number)?))
    }

    fn with_ignored_at(&self, number: u64) -> Result<TreeView<'_>> {
        let rows = self.db.snapshot()?;
        // Checked afterwards: a point that still exists had all of its versions in the snapshot.
        let points = self.db.restore_points();
        let is_listed = points.get(number).is_some();
        // The newest point can be read even if it is unlisted or unfinished.
        let is_newest = points.newest().is_some_and(|point| point.number == number);
        if !is_listed && !is_newest {
            return Err(MetadataError::NotFound);
        }
        Ok(TreeView::new(PointReader { rows, number }))
    }

    /// Returns what may have changed since `point`, or `None` if that is too much to list. The files
    /// in `uncommitted` count as changed.
    pub fn changes_since(
        &self,
        point: &RestorePoint,
        uncommitted: &[Ino],
    ) -> Result<Option<Changes>> {
        let rows = self.db.snapshot()?;
        Changes::since(point, &self.with_ignored_at(point.number)?, rows.as_ref(), uncommitted)
    }

    /// Returns a snapshot in which the rows of `ino` can be read.
    pub(crate) fn snapshot_with(&self, ino: Ino) -> Result<Box<dyn Reader + '_>> {
        let rows = self.db.snapshot()?;
        Ok(if ino.is_in_restore_points() {
            Box::new(BrowsingReader { views: self, rows })
        } else {
            rows
        })
    }

    /// Reads an inode, an entry or an extended attribute.
    pub(crate) fn tree_row(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        match browsed_ino(key) {
            Some(ino) => self.snapshot_with(ino)?.get(key),
            None => self.db.engine().get(key),
        }
    }

    /// Returns the inode record of a directory that lists restore points. Only the daemon's user
    /// may enter it, because a point keeps the permissions of its time, which may since have been
    /// tightened.
    fn folder_of_points(&self, ino: Ino) -> Result<InodeRecord> {
        let newest = self.db.restore_points().all.last().map(|point| point.created);
        let changed_at = match newest {
            Some(created) => created,
            None => self.now()?.inode(Ino::ROOT)?.ctime,
        };
        let folder = new_inode(&NewNode {
            kind: FileKind::Directory,
            mode: 0o500,
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
            umask: None,
            rdev: 0,
            target: Vec::new(),
            now: changed_at,
        });

        let parent = if ino == Ino::POINTS_BY_TIME { Ino::RESTORE_POINTS } else { Ino::ROOT };
        // A link count of 1 tells `find` that the number of subdirectories is unknown.
        Ok(InodeRecord { parent, nlink: 1, ..folder })
    }

    /// Returns the entry of the point `number` in `folder`, and assigns a slot if it has none.
    fn entry_by_number(&self, folder: Ino, number: u64, points: &Points) -> DentryRecord {
        let slot = self.browsing.lock().slot_of(ShownPoint { folder, number }, points);
        let ino = Ino::ROOT.in_point(slot);
        DentryRecord { ino, kind: FileKind::Directory, cookie: FIRST_COOKIE + number }
    }

    /// Looks up `name` in a directory that lists restore points.
    fn entry_by_name(&self, folder: Ino, name: &[u8]) -> Option<DentryRecord> {
        if folder == Ino::RESTORE_POINTS && name == BY_TIME_FOLDER {
            return Some(DentryRecord {
                ino: Ino::POINTS_BY_TIME,
                kind: FileKind::Directory,
                cookie: 0,
            });
        }

        let points = self.db.restore_points();
        let point = points.all.iter().find(|point| name_in(folder, point).as_bytes() == name)?;
        Some(self.entry_by_number(folder, point.number, &points))
    }

    /// Returns up to `limit` of the points in `folder` whose cookies are greater than `after`.
    fn page_of_points(&self, folder: Ino, after: u64, limit: usize) -> DirectoryPage {
        let points = self.db.restore_points();
        let remaining_points =
            points_in(folder, &points).filter(|point| FIRST_COOKIE + point.number > after);
        let mut page = DirectoryPage { entries: Vec::new(), last: true };
        for point in remaining_points {
            let Ok(name) = Name::new(name_in(folder, point)) else { continue };
            if page.entries.len() == limit {
                page.last = false;
                break;
            }
            page.entries.push((name, self.entry_by_number(folder, point.number, &points)));
        }
        page
    }

    /// `Tree::read_directory` for a browsed directory. It never changes, so the cookie of an
    /// entry is its position in name order.
    pub(crate) fn read_browsed_directory(
        &self,
        ino: Ino,
        after: u64,
        limit: usize,
    ) -> Result<DirectoryPage> {
        if ino.lists_points() {
            return Ok(self.page_of_points(ino, after, limit));
        }

        // Positions must be counted, so start from the nearest one that an earlier call remembered.
        let cursor = self.browsing.lock().cursor_before(ino, after);
        let mut cookie = cursor.as_ref().map_or(FIRST_COOKIE, |cursor| cursor.cookie);
        let mut last_name = cursor.map(|cursor| cursor.name);

        let view = self.now()?;
        let mut page = DirectoryPage { entries: Vec::new(), last: true };
        while page.last {
            let batch = view.dentries_after(ino, last_name.as_ref())?;
            last_name = batch.last().map(|(name, _)| name.clone());
            if last_name.is_none() {
                break;
            }

            for (name, dentry) in batch {
                cookie += 1;
                if cookie <= after {
                    continue;
                }
                if page.entries.len() < limit {
                    page.entries.push((name, DentryRecord { cookie, ..dentry }));
                } else {
                    page.last = false;
                }
            }
        }

        if !page.last
            && let Some((name, dentry)) = page.entries.first()
        {
            self.browsing.lock().add_cursor(ino, dentry.cookie, name.clone());
        }
        Ok(page)
    }

    /// Returns the committed tree at a *cut*, a moment at which no transaction commits. `capture`
    /// is called at the same cut, so whatever it records is consistent with the view.
    pub fn at_cut(&self, capture: impl FnOnce()) -> Result<TreeView<'_>> {
        let _commit_lock = self.db.lock();
        capture();
        self.now()
    }
}
