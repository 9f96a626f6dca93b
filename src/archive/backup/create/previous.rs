//! Lets a backup skip the directories that have not changed since the previous one of its series.
//!
//! Skipping is safe only if the target still has every block of that backup. So it must still be
//! listed, every part that the target had then must still be there, and none may be suspect.
//! Otherwise, and whenever the catalog lacks something, the directories are visited.

use std::collections::{HashMap, HashSet};

use cairnfs_base::content::Link;
use cairnfs_base::types::{Cid, FileKind, Ino, Name, cid};
use cairnfs_metadata::Changes;
use serde::{Deserialize, Serialize};

use crate::backup::browse::catalog::Catalog;
use crate::backup::error::{Result, catch_damage};
use crate::backup::heads::DirectoryLinks;
use crate::backup::index::Index;
use crate::backup::manifest::{Entry, Excludes};
use crate::backup::reader::Listing;
use crate::backup::repository::Repository;

/// The counts of a directory with everything below it.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Totals {
    /// Number of names other than directories.
    pub files: u64,
    pub directories: u64,
    /// Sum of the file sizes.
    pub bytes: u64,
    /// Number of excluded paths. A directory counts once.
    pub excluded: u64,
}

impl Totals {
    pub fn add(&mut self, other: Self) {
        self.files += other.files;
        self.directories += other.directories;
        self.bytes += other.bytes;
        self.excluded += other.excluded;
    }
}

/// What the listing of its parent does not say about a stored directory.
#[derive(Serialize, Deserialize)]
struct DirectoryNote {
    node_tsize: u64,
    totals: Totals,
}

/// The latest complete backup of a series.
#[derive(Serialize, Deserialize)]
pub(super) struct PreviousBackup {
    pub id: String,
    /// The latest moment at which the volume is known to have equalled it.
    pub sequence: i64,
    pub top: Entry,
    /// The names of all parts that the target had when it ended.
    pub parts: Vec<String>,
}

/// The catalog's notes on one series.
pub(super) struct SeriesNotes<'c> {
    catalog: &'c Catalog,
    key: [u8; 32],
}

impl<'c> SeriesNotes<'c> {
    pub fn new(catalog: &'c Catalog, path: &str, excludes: &Excludes) -> Result<Self> {
        Ok(Self { catalog, key: cid::sha256(&serde_json::to_vec(&(path, excludes))?) })
    }

    /// Returns the previous backup, if the target still has all of it.
    pub fn previous(&self, target: &Repository, index: &Index) -> Result<Option<PreviousBackup>> {
        let Some(previous) = self.catalog.note::<PreviousBackup>(&self.key) else {
            return Ok(None);
        };
        let present: HashSet<&String> = index.parts.iter().map(|part| &part.name).collect();
        let is_whole = index.parts.iter().all(|part| !part.suspect)
            && previous.parts.iter().all(|name| present.contains(name))
            && target.backup_ids()?.contains(&previous.id);
        Ok(is_whole.then_some(previous))
    }

    pub fn set_previous(&self, backup: &PreviousBackup) {
        self.catalog.set_note(&self.key, backup);
    }

    fn directory_key(&self, listing: &Cid) -> Vec<u8> {
        [&self.key[..], &cid::bytes(listing)].concat()
    }

    pub fn add_directory(&self, links: DirectoryLinks, totals: Totals) {
        let note = DirectoryNote { node_tsize: links.node.tsize, totals };
        self.catalog.set_note(&self.directory_key(&links.listing.cid), &note);
    }

    /// Returns the link to the node of a directory of the previous backup, and its totals.
    pub fn directory(&self, entry: &Entry) -> Option<(Link, Totals)> {
        let key = self.directory_key(&entry.listing_cid().ok()?);
        let DirectoryNote { node_tsize, totals } = self.catalog.note(&key)?;
        Some((Link { cid: entry.node_cid().ok()?, size: 0, tsize: node_tsize }, totals))
    }
}

/// A directory that the previous backup has too, and of which only some names have changed.
pub(super) struct KnownDirectory {
    /// Its number in the [`Changes`].
    pub ino: Ino,
    changed_names: HashSet<Name>,
    /// The previous entries of its subdirectories.
    subdirectories: HashMap<Name, Entry>,
    /// The previous contents of the changed names. A `chmod` or a rename keeps them.
    previous_contents: HashSet<Cid>,
}

impl KnownDirectory {
    /// Reads the `previous` listing of the directory `ino`. Returns `None` if the catalog lacks it.
    pub fn read(
        catalog: &Catalog,
        changes: &Changes,
        ino: Ino,
        previous: &Entry,
    ) -> Result<Option<Self>> {
        let Some(text) = previous.listing_cid().ok().and_then(|id| catalog.listing(&id)) else {
            return Ok(None);
        };

        let changed_names: HashSet<Name> = changes.names_in(ino).into_iter().collect();
        let changed_bytes: HashSet<&[u8]> = changed_names.iter().map(Name::as_bytes).collect();
        let is_needed = |name: &[u8], is_directory| is_directory || changed_bytes.contains(name);
        let mut subdirectories = HashMap::new();
        let mut previous_contents = HashSet::new();
        let mut listing = Listing::new(text);
        loop {
            match catch_damage(listing.next_where(&is_needed))? {
                Ok(Some((name, entry))) if entry.kind == FileKind::Directory => {
                    subdirectories.insert(name, entry);
                }
                Ok(Some((_, entry))) => previous_contents.extend(entry.node_cid().ok()),
                Ok(None) => break,
                Err(_) => return Ok(None),
            }
        }
        Ok(Some(Self { ino, changed_names, subdirectories, previous_contents }))
    }

    pub fn has_changed(&self, name: &Name) -> bool {
        self.changed_names.contains(name)
    }

    /// Returns whether the previous backup has the `content` that the file `name` has now.
    pub fn has_content(&self, name: &Name, content: &Cid) -> bool {
        !self.has_changed(name) || self.previous_contents.contains(content)
    }

    pub fn subdirectory(&self, name: &Name) -> Option<&Entry> {
        self.subdirectories.get(name)
    }
}
