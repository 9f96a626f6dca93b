//! The JSON records of a backup: its manifest, and the entries of its directory listings.
//!
//! The manifest describes the backup as a whole. It is stored in the backup's head. Each directory
//! has a *listing*: a file with one [`Entry`] per line, which holds the attributes that `UnixFS`
//! cannot express.

use std::collections::BTreeMap;

use cairnfs_base::content::unescape_name;
use cairnfs_base::types::{Cid, FileKind, Ino, Timestamp, cid, printable};
use cairnfs_metadata::Origin;
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};

use super::error::{BackupError, Result};
use crate::copy::node::{Content, Node};

/// The newest format of targets and manifests.
pub(super) const FORMAT: u32 = 1;

/// The bits of a mode without the file type.
pub(super) const PERMISSION_BITS: u32 = 0o7777;

/// Maximum number of paths that a report lists. The rest are only counted.
const MAX_LISTED_PATHS: usize = 1000;

/// The description of one backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub format: u32,
    pub id: String,
    pub volume: String,
    /// The directory that was backed up, from the volume's root.
    pub path: String,
    /// The path of that directory on its machine. Absent if the volume had no mountpoint, and from
    /// the backups of release 0.3.0 and earlier.
    #[serde(default, skip_serializing_if = "is_default")]
    pub folder: Option<String>,
    /// Set if the backup has only the files that this backend held.
    pub backend: Option<String>,
    /// The moment that the backup shows.
    pub created: Timestamp,
    /// Number of names other than directories.
    pub files: u64,
    pub directories: u64,
    /// Sum of the file sizes.
    pub bytes: u64,
    /// Number of files whose content the volume could not supply.
    pub unreadable_files: u64,
    /// Whether the backup was made from a frozen view of the metadata. Manifests written by Cairn
    /// release 00105881 lack this field. Their backups may mix several moments of a busy volume,
    /// and have no `schedule` even if a schedule made them.
    #[serde(default)]
    pub one_moment: bool,
    /// The name of the schedule that made the backup.
    #[serde(default, skip_serializing_if = "is_default")]
    pub schedule: Option<String>,
    /// The backup's place among the volume's saved states. This field and the next two are absent
    /// from the backups of release 0.3.0 and earlier.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sequence: Option<i64>,
    /// The volume's inodes from this number on were created after the backup.
    #[serde(default, skip_serializing_if = "is_default")]
    pub first_new_inode: Option<u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub excludes: Option<Excludes>,
    /// The top directory.
    pub root: Entry,
}

/// What a backup has left out on purpose.
#[derive(
    Debug,
    Clone,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    utoipa::ToSchema,
)]
#[schema(as = BackupExcludes)]
#[serde(default)]
pub struct Excludes {
    /// Patterns as in a gitignore file, relative to the top directory.
    pub patterns: Vec<String>,
    /// The contents of directories with a `CACHEDIR.TAG`.
    pub caches: bool,
    /// Extended attributes, policies and quotas.
    pub metadata: bool,
}

impl Excludes {
    /// Returns whether these leave out nothing that `other` keeps.
    fn is_within(&self, other: &Self) -> bool {
        // A negated pattern takes paths back in, depending on its position.
        let has_negation = other.patterns.iter().any(|pattern| pattern.starts_with('!'));
        let is_subset = self.patterns.iter().all(|pattern| other.patterns.contains(pattern));
        let are_patterns_within = self.patterns.is_empty()
            || self.patterns == other.patterns
            || (is_subset && !has_negation);
        are_patterns_within && (other.caches || !self.caches) && (other.metadata || !self.metadata)
    }

    /// Lists what is left out, as in `photos, *.tmp, caches`. Returns `None` if nothing is.
    pub fn describe(&self) -> Option<String> {
        const SHOWN_PATTERNS: usize = 5;

        let shown = self.patterns.iter().take(SHOWN_PATTERNS);
        let mut items: Vec<String> = shown.map(|pattern| printable(pattern)).collect();
        if self.patterns.len() > SHOWN_PATTERNS {
            items.push(format!("{} more patterns", self.patterns.len() - SHOWN_PATTERNS));
        }
        items.extend(self.caches.then(|| "caches".to_owned()));
        items.extend(self.metadata.then(|| "extended attributes".to_owned()));
        (!items.is_empty()).then(|| items.join(", "))
    }
}

/// A name with its attributes: one line of a directory listing. Names, link targets and attribute
/// names are escaped as in the `UnixFS` view.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub name: String,
    pub kind: FileKind,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub atime: Timestamp,
    pub mtime: Timestamp,
    /// The inode's number in the volume, by which a renamed file is found.
    #[serde(default, skip_serializing_if = "is_default")]
    pub inode: Option<u64>,
    /// Size of a regular file.
    #[serde(default, skip_serializing_if = "is_default")]
    pub size: u64,
    /// The device number of a device file.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rdev: u32,
    /// The `UnixFS` node of a file, directory or symbolic link.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cid: Option<String>,
    /// The listing of a directory.
    #[serde(default, skip_serializing_if = "is_default")]
    pub listing: Option<String>,
    /// The target of a symbolic link.
    #[serde(default, skip_serializing_if = "is_default")]
    pub target: String,
    /// A number that the names of one hard-linked inode share.
    #[serde(default, skip_serializing_if = "is_default")]
    pub link: Option<u64>,
    /// Extended attributes, with values in base64.
    #[serde(default, skip_serializing_if = "is_default")]
    pub xattrs: BTreeMap<String, String>,
    /// The inode's own replication rule.
    #[serde(default, skip_serializing_if = "is_default")]
    pub policy: String,
    /// A directory's limits: `bytes=N,inodes=N`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub quota: String,
    /// The backends that held a good copy. Recorded only in a backup of one backend.
    #[serde(default, skip_serializing_if = "is_default")]
    pub backends: Vec<String>,
    /// The CID that the inode was imported with.
    #[serde(default, skip_serializing_if = "is_default")]
    pub origin: Option<Origin>,
    /// The CID and size of an imported directory's *block file*: a hidden file that keeps the
    /// original blocks, so that the directory can be exported under its original CID.
    #[serde(default, skip_serializing_if = "is_default")]
    pub block_file: Option<(String, u64)>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Entry {
    /// Returns the file whose content this entry needs, if any: the entry itself, or the block file
    /// of an imported directory.
    pub fn data(&self) -> Option<Self> {
        match &self.block_file {
            Some((cid, size)) => Some(Self { cid: Some(cid.clone()), size: *size, ..self.clone() }),
            None if self.kind == FileKind::File && self.size > 0 => Some(self.clone()),
            None => None,
        }
    }

    /// Converts the entry for a copy or a comparison. Fails with `Damaged` if it is invalid.
    pub fn to_node(&self) -> Result<Node> {
        let mut xattrs = Vec::new();
        for (name, value) in &self.xattrs {
            let value = BASE64.decode(value.as_bytes());
            let value = value.map_err(|error| BackupError::Damaged(error.to_string()))?;
            xattrs.push((unescape_name(name), value));
        }
        xattrs.sort();

        let content = match &self.block_file {
            Some((root, size)) => Some(Content::new(required_cid(Some(root))?, *size)),
            None if self.kind == FileKind::File && self.size > 0 => {
                Some(Content::new(self.node_cid()?, self.size))
            }
            None => None,
        };
        let is_directory = self.kind == FileKind::Directory;
        Ok(Node {
            mode: Some(self.mode & PERMISSION_BITS),
            uid: Some(self.uid),
            gid: Some(self.gid),
            rdev: self.rdev,
            atime: Some(self.atime),
            mtime: Some(self.mtime),
            target: unescape_name(&self.target),
            xattrs,
            policy: self.policy.clone(),
            quota: self.quota.clone(),
            content,
            origin: self.origin.clone(),
            link: self.link,
            inode: self.inode.map(Ino),
            listing: is_directory.then(|| self.listing_cid()).transpose()?,
            ..Node::of_kind(self.kind)
        })
    }

    /// Parses the CID of the `UnixFS` node. Fails with `Damaged` if it is absent or invalid.
    pub fn node_cid(&self) -> Result<Cid> {
        required_cid(self.cid.as_deref())
    }

    /// Parses the CID of a directory's listing. Fails with `Damaged` if it is absent or invalid.
    pub(super) fn listing_cid(&self) -> Result<Cid> {
        required_cid(self.listing.as_deref())
    }
}

fn required_cid(text: Option<&str>) -> Result<Cid> {
    text.and_then(cid::parse)
        .ok_or_else(|| BackupError::Damaged("an entry has no valid CID".into()))
}

/// Appends a name to a path that is relative to a backup's top directory.
pub fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    if directory.is_empty() { name.to_vec() } else { [directory, b"/", name].concat() }
}

/// A path that could not be backed up, verified or restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = PathProblem)]
pub struct Problem {
    pub path: String,
    pub reason: String,
}

/// A count of problems, with the first of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = PathProblems)]
pub struct Problems {
    pub count: u64,
    pub first: Vec<Problem>,
}

impl Problems {
    /// Counts a problem, and lists it if it is among the first [`MAX_LISTED_PATHS`].
    pub fn add(&mut self, path: &[u8], reason: impl std::fmt::Display) {
        self.count += 1;
        if self.first.len() < MAX_LISTED_PATHS {
            let path = if path.is_empty() { ".".into() } else { String::from_utf8_lossy(path) };
            self.first.push(Problem { path: printable(&path), reason: reason.to_string() });
        }
    }

    /// Adds the paths of `other`, each with this `reason` instead of its own.
    pub fn add_all(&mut self, other: Self, reason: &str) {
        self.count += other.count;
        let unused = MAX_LISTED_PATHS.saturating_sub(self.first.len());
        let with_reason = |problem| Problem { reason: reason.to_owned(), ..problem };
        self.first.extend(other.first.into_iter().take(unused).map(with_reason));
    }
}

/// What was backed up: the volume, the directory, and the backend if only its files were.
pub type BackupSource<'s> = (&'s str, &'s str, Option<&'s str>);

/// Identifies the backups that can stand in for each other. They have the same source and the same
/// excludes. Those that record no excludes are a series of their own.
pub type Series<'s> = (BackupSource<'s>, Option<&'s Excludes>);

impl Manifest {
    /// Returns the backup's sequence, or the one that its time stands for.
    pub fn place_in_order(&self) -> i64 {
        self.sequence.unwrap_or_else(|| self.created.as_nanos())
    }

    /// Returns why the backup does not prove that a name which it lacks did not exist.
    pub fn deletion_obstacle(&self) -> Option<String> {
        let reason = if self.excludes.is_none() {
            "was made by an earlier release, which did not record what it excluded"
        } else if self.backend.is_some() {
            "has only the files of one backend"
        } else if self.unreadable_files > 0 {
            "is incomplete"
        } else {
            return None;
        };
        Some(format!("backup {} {reason}", printable(&self.id)))
    }

    pub fn source(&self) -> BackupSource<'_> {
        (&self.volume, &self.path, self.backend.as_deref())
    }

    pub fn series(&self) -> Series<'_> {
        (self.source(), self.excludes.as_ref())
    }

    /// Returns the directory that was backed up, as its owner knows it.
    pub fn shown_path(&self) -> &str {
        self.folder.as_deref().unwrap_or(&self.path)
    }

    /// Returns whether this backup may lack files on purpose that the `older` one has.
    pub(super) fn is_lesser_than(&self, older: &Self) -> bool {
        // The excludes of one schedule differ only because its owner has changed them.
        let is_same_schedule = self.schedule.is_some() && self.schedule == older.schedule;
        if self.source() != older.source() || is_same_schedule {
            return false;
        }

        match (&self.excludes, &older.excludes) {
            (Some(own), Some(other)) => !own.is_within(other),
            (Some(own), None) => *own != Excludes::default() && self.files < older.files,
            (None, _) => false,
        }
    }
}
