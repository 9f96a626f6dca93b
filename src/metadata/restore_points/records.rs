//! The rows of restore points and versions.
//!
//! A [`RestorePoint`] is an earlier state of the whole tree, and a [`Version`] is the value that a
//! row had at such a point, before it changed. [`Points`] keeps all points of a volume in memory.
//!
//! A point can be protected in three ways:
//!
//! - It is *kept* for a limited time if a mass change followed it, in which many files were
//!   overwritten or deleted.
//! - It is *held* if the user has protected it, or while it is kept. A held point does not expire.
//! - It is *pinned* if the user holds it or a schedule created it. A pinned point has references
//!   to its contents, like a snapshot.
//!
//! Points and versions are stored as extended attributes of inode 0, which no file uses, so that
//! checkpoints include them without a new table.

use cairnfs_base::types::{BackendId, Cid, Ino, Timestamp};
use serde::{Deserialize, Serialize};

use super::clock::MountedClock;
use crate::engine::scan::Scan;
use crate::engine::traits::Reader;
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::records::{InodeRecord, damaged, decode};

/// The owner of the rows in the table of extended attributes.
pub(crate) const OWNER: Ino = Ino(0);
/// The key of the number of the newest point ever created.
pub(crate) const LAST_NUMBER: &[u8] = b"X\0\0\0\0\0\0\0\0n";
/// The key prefix of a [`RestorePoint`]. The point's number follows it.
const POINTS: &[u8] = b"X\0\0\0\0\0\0\0\0p";
/// The key prefix of a [`Version`]. It is followed by the key of the changed row, a zero byte and a
/// point's number.
pub(crate) const VERSIONS: &[u8] = b"X\0\0\0\0\0\0\0\0v";

/// The name of automatic points, in place of a schedule's.
pub const AUTOMATIC: &str = "auto";

/// The occasion for a restore point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PointKind<'s> {
    /// The interval has passed while the tree was changing.
    Periodic,
    /// The tree is at rest, or many changes are about to follow.
    BeforeBurst,
    /// The schedule with this name is due.
    Scheduled(&'s str),
    /// Some backends need a new *whole point*, a restore point of which they have all data. Users
    /// do not see this point.
    Unlisted,
}

impl<'s> PointKind<'s> {
    pub(super) fn schedule(self) -> Option<&'s str> {
        if let Self::Scheduled(name) = self { Some(name) } else { None }
    }
}

/// The moment at which a point stopped being the newest, because the next one was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PointEnd {
    /// Seconds for which the point was the newest.
    pub lasted_s: u64,
    /// The reading of the [`MountedClock`] at that moment.
    pub mounted_s: u64,
}

/// A record that a backend had all data of a restore point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WholeMark {
    pub backend: BackendId,
    /// Every checkpoint with a higher sequence has this mark.
    pub after_checkpoint: u64,
    /// The backend's `trusted_since` at the time. If that has risen since, the backend may have
    /// lost data, and the mark is void.
    pub trusted_since: Timestamp,
}

/// An earlier state of the whole tree.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePoint {
    /// Increases with each point, and is never reused.
    pub number: u64,
    pub created: Timestamp,
    /// The point's place among all saved states. Points of release 0.3.0 and earlier have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<i64>,
    /// Inodes from this number on were created later, and need no versions for this point.
    pub first_new_ino: u64,
    /// Identifies the state of the tree: the number of the first point that had this same tree.
    /// Points with an equal `state` have identical files.
    pub state: u64,
    /// The schedule that created it, or `None` for an automatic point.
    pub schedule: Option<String>,
    /// Whether the user protects the point from expiry and removal.
    pub held: bool,
    pub files: u64,
    pub directories: u64,
    pub bytes: u64,
    /// Whether the point was created as [`PointKind::BeforeBurst`].
    #[serde(default)]
    pub is_before_burst: bool,
    /// The reading of the [`MountedClock`] when the point was created.
    #[serde(default)]
    pub mounted_s: u64,
    /// When the next point was created, or `None` if there is none yet.
    #[serde(default)]
    pub end: Option<PointEnd>,
    /// The reading of the [`MountedClock`] before which the point does not expire. It is set if the
    /// point precedes a mass change, in which many files were overwritten or deleted.
    #[serde(default)]
    pub kept_until_s: u64,
    /// The number of the point's files that a mass change had overwritten or deleted when it was
    /// noticed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_files: Option<u64>,
    /// Whether a mass change after the point has already been reported, or was intended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_judged: bool,
    /// Whether the local store had no space to keep the only copy of one of the point's files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_incomplete: bool,
    /// Whether the point is hidden from users. It then keeps data only for the backends in
    /// `whole_on` and `goal_of`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unlisted: bool,
    /// The backends that had all data of the point.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub whole_on: Vec<WholeMark>,
    /// The backends that are receiving the point's data, so that it becomes their whole point.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub goal_of: Vec<BackendId>,
}

impl RestorePoint {
    /// Records that `next` follows this point.
    pub fn end_at(&mut self, next: &Self) {
        let lasted_s = next.created.seconds.saturating_sub(self.created.seconds);
        let lasted_s = lasted_s.try_into().unwrap_or(0);
        self.end = Some(PointEnd { lasted_s, mounted_s: next.mounted_s });
    }

    /// Returns the point's sequence, or the one that its time stands for.
    pub fn place_in_order(&self) -> i64 {
        self.sequence.unwrap_or_else(|| self.created.as_nanos())
    }

    /// Returns the name by which users select it: `daily-17` or `auto-18`.
    pub fn name(&self) -> String {
        format!("{}-{}", self.schedule.as_deref().unwrap_or(AUTOMATIC), self.number)
    }

    /// Returns whether the point holds references to its content, like a snapshot.
    pub fn is_pinned(&self) -> bool {
        self.held || self.schedule.is_some()
    }

    /// Returns whether the point may not expire yet at the mounted time `now_s`.
    pub fn is_kept(&self, now_s: u64) -> bool {
        self.kept_until_s > now_s
    }

    /// Returns whether the user holds the point, or a mass change does at the mounted time `now_s`.
    pub fn is_held(&self, now_s: u64) -> bool {
        self.held || self.is_kept(now_s)
    }

    pub(crate) fn whole_mark(&self, backend: &BackendId) -> Option<&WholeMark> {
        self.whole_on.iter().find(|mark| mark.backend == *backend)
    }

    /// Returns whether the point is the whole point or the goal of any backend.
    pub fn serves_backend(&self) -> bool {
        !self.whole_on.is_empty() || !self.goal_of.is_empty()
    }
}

pub(crate) fn point_key(number: u64) -> Vec<u8> {
    [POINTS, &number.to_be_bytes()].concat()
}

/// All restore points of a volume.
#[derive(Debug, Clone, Default)]
pub struct Points {
    /// All *listed* points, which are the ones that users see, oldest first.
    pub all: Vec<RestorePoint>,
    /// The points that exist only for backends, oldest first. Each backend has at most four.
    pub unlisted: Vec<RestorePoint>,
    /// The number that new versions get. Its point may have been removed. 0 if there never was one.
    pub last_number: u64,
    /// The point that is being created. Versions are stored for it, but it has no row yet.
    pub unfinished: Option<RestorePoint>,
    pub clock: MountedClock,
}

impl Points {
    /// Reads the stored points, and resumes the clock by which they age.
    pub fn load(reader: &dyn Reader) -> Result<Self> {
        let last_number = read_number(reader, LAST_NUMBER)?.unwrap_or(0);
        let mut listed = read_points(reader)?;
        let newest_mounted_s = listed.last().map(|point| point.mounted_s);
        let unlisted = listed.extract_if(.., |point| point.is_unlisted).collect();
        fill_missing_ends(&mut listed);

        // A recovered volume has no saved clock, so its clock resumes at the newest point.
        let saved_mounted_s = read_number(reader, keys::MOUNTED_SECONDS)?;
        let mounted_s = saved_mounted_s.max(newest_mounted_s).unwrap_or(0);
        let clock = MountedClock::starting_at(mounted_s);
        Ok(Self { all: listed, unlisted, last_number, unfinished: None, clock })
    }

    /// Returns the listed point with this number.
    pub fn get(&self, number: u64) -> Option<&RestorePoint> {
        let position = self.all.binary_search_by_key(&number, |point| point.number).ok()?;
        self.all.get(position)
    }

    /// Returns the listed and the unlisted points, in no order.
    pub fn finished(&self) -> impl Iterator<Item = &RestorePoint> {
        self.unlisted.iter().chain(&self.all)
    }

    pub fn newest_finished(&self) -> Option<&RestorePoint> {
        self.unlisted.last().into_iter().chain(self.all.last()).max_by_key(|point| point.number)
    }

    /// Returns the newest point, finished or not.
    pub fn newest(&self) -> Option<&RestorePoint> {
        self.unfinished.as_ref().or_else(|| self.newest_finished())
    }

    /// Returns the points that a backend had all data of, oldest first.
    pub fn whole_on(&self, backend: &BackendId) -> Vec<(&RestorePoint, &WholeMark)> {
        let mut whole_points = Vec::new();
        for point in self.finished() {
            if let Some(mark) = point.whole_mark(backend) {
                whole_points.push((point, mark));
            }
        }
        whole_points.sort_unstable_by_key(|(point, _)| point.number);
        whole_points
    }

    /// Returns the point that a backend is catching up to, if any.
    pub fn goal_of(&self, backend: &BackendId) -> Option<&RestorePoint> {
        self.finished().find(|point| point.goal_of.contains(backend))
    }

    /// Adds a finished point to its list.
    pub(super) fn insert(&mut self, point: RestorePoint) {
        let list = if point.is_unlisted { &mut self.unlisted } else { &mut self.all };
        let position = list.partition_point(|other| other.number < point.number);
        list.insert(position, point);
    }

    /// Returns the points that see `version`. `previous` is the number of the same row's previous
    /// version, or 0 if it has none.
    ///
    /// Those are the points numbered after `previous` and up to the version's own number, except
    /// the ones that are older than the inode. The unlisted points come first, and then the others
    /// from the oldest on.
    pub(crate) fn that_see(
        &self,
        version: VersionKey<'_>,
        previous: u64,
    ) -> impl Iterator<Item = &RestorePoint> + use<'_> {
        let ino = keys::number_in(version.row).unwrap_or(0);
        let number = version.number;
        let is_between =
            move |point: &&RestorePoint| (previous + 1..=number).contains(&point.number);

        let first_listed = self.all.partition_point(|point| point.number <= previous);
        let unlisted = self.unlisted.iter().filter(is_between);
        let listed = self.all[first_listed..].iter().take_while(is_between);
        let unfinished = self.unfinished.iter().filter(is_between);
        unlisted.chain(listed).chain(unfinished).filter(move |point| ino < point.first_new_ino)
    }
}

/// Reads a row that holds a single number.
fn read_number(reader: &dyn Reader, key: &[u8]) -> Result<Option<u64>> {
    reader.get(key)?.map(|value| decode(key, &value)).transpose()
}

/// Reads the listed and the unlisted points, oldest first.
fn read_points(reader: &dyn Reader) -> Result<Vec<RestorePoint>> {
    let mut points = Vec::new();
    reader.each(POINTS, |key, value| {
        points.push(serde_json::from_slice(value).map_err(|e| damaged(key, e.to_string())));
    })?;
    points.into_iter().collect()
}

/// Ends each point that has a successor but no [`RestorePoint::end`]. Points that were stored by a
/// release without that field lack it.
fn fill_missing_ends(points: &mut [RestorePoint]) {
    for position in 1..points.len() {
        if let ([.., point], [next, ..]) = points.split_at_mut(position)
            && point.end.is_none()
        {
            point.end_at(next);
        }
    }
}

/// Returns the inode of a row that has versions: an inode, entry or attribute of the live tree.
pub(crate) fn versioned_ino(key: &[u8]) -> Option<u64> {
    let is_tree = matches!(key.first(), Some(&(keys::INODE | keys::DENTRY | keys::XATTR)));
    let ino = keys::number_in(key)?;
    (is_tree && ino != OWNER.0 && !Ino(ino).is_frozen()).then_some(ino)
}

/// The key of a version. Versions sort by row, and then by number.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VersionKey<'k> {
    /// The key of the row that changed.
    pub row: &'k [u8],
    /// The number of the newest point that had been created before the change.
    pub number: u64,
}

impl<'k> VersionKey<'k> {
    pub fn encode(self) -> Vec<u8> {
        [VERSIONS, self.row, &[0], &self.number.to_be_bytes()].concat()
    }

    pub fn decode(key: &'k [u8]) -> Result<Self> {
        let parts = key.strip_prefix(VERSIONS).and_then(<[u8]>::split_last_chunk::<8>);
        match parts {
            Some(([row @ .., 0], number)) => Ok(Self { row, number: u64::from_be_bytes(*number) }),
            _ => Err(damaged(key, "the key of a version is too short")),
        }
    }
}

/// The value of a version.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Version<'v> {
    /// The earlier value of the row, or `None` if it did not exist.
    pub row: Option<&'v [u8]>,
    /// Whether the row is an inode to whose content this version holds a reference.
    pub has_reference: bool,
}

impl<'v> Version<'v> {
    // The first byte of an encoded version. The row's earlier value follows it, if there is one.
    const ABSENT: u8 = 0;
    const PRESENT: u8 = 1;
    const PRESENT_WITH_REFERENCE: u8 = 2;

    pub fn encode(self) -> Vec<u8> {
        let Some(row) = self.row else { return vec![Self::ABSENT] };
        let tag = if self.has_reference { Self::PRESENT_WITH_REFERENCE } else { Self::PRESENT };
        [&[tag], row].concat()
    }

    pub fn decode(key: &[u8], value: &'v [u8]) -> Result<Self> {
        match value {
            [Self::ABSENT] => Ok(Self { row: None, has_reference: false }),
            [Self::PRESENT, row @ ..] => Ok(Self { row: Some(row), has_reference: false }),
            [Self::PRESENT_WITH_REFERENCE, row @ ..] => {
                Ok(Self { row: Some(row), has_reference: true })
            }
            _ => Err(damaged(key, "the value is not a version")),
        }
    }

    /// Returns the inode, if this is a version of the row `key` in which one existed.
    pub fn inode(self, key: &[u8]) -> Result<Option<InodeRecord>> {
        if key.first() != Some(&keys::INODE) {
            return Ok(None);
        }
        self.row.map(|row| decode(key, row)).transpose()
    }

    /// Returns the content of [`Version::inode`]. A damaged inode has none, so that it blocks
    /// neither changes nor garbage collection; `check` reports it.
    pub fn content(self, key: &[u8]) -> Option<Cid> {
        self.inode(key).ok().flatten().and_then(|inode| inode.protected_content())
    }
}

/// Visits the versions of inodes in key order, stopping at the first error.
pub(crate) fn each_inode_version<E: From<MetadataError>>(
    reader: &dyn Reader,
    visit: &mut dyn FnMut(VersionKey<'_>, Version<'_>) -> Result<(), E>,
) -> Result<(), E> {
    reader.try_each(&[VERSIONS, &[keys::INODE]].concat(), |key, value| {
        visit(VersionKey::decode(key)?, Version::decode(key, value)?)
    })
}
