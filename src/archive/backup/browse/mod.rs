//! Reads the names and blocks of a backup without restoring it to a directory.
//!
//! A [`Browser`] finds entries by path and lists directories, and a [`Walk`] visits a whole
//! subtree through it. [`tree`] makes a backup the source of a copy or a comparison. The other types are the forms in which the CLI and the API show
//! backups and their files.

pub mod catalog;
pub mod random_access;
pub mod tree;

use cairnfs_base::types::input::time::rfc3339;
use cairnfs_base::types::{FileKind, Name, path_in_url, printable_path};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::error::{BackupError, Result, catch_damage};
use super::heads::Head;
use super::index::{Index, RebuiltIndexes};
use super::lock::Lock;
use super::manifest::{Entry, Excludes, Manifest, join};
use super::reader::blocks::OrderedBlocks;
use super::reader::{Listing, Reader};
use super::repository::Repository;

/// A backup as it is listed. A damaged one has only its ID and the reason.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct ListedBackup {
    pub id: String,
    pub held: bool,
    pub damage: Option<String>,
    /// The moment that it shows (RFC 3339).
    pub created: Option<String>,
    pub volume: Option<String>,
    /// The directory that was backed up, from the volume's root.
    pub path: Option<String>,
    /// The path of that directory on its machine, if the backup records it.
    #[serde(default)]
    pub folder: Option<String>,
    /// What was left out on purpose. Null for a backup of release 0.3.0 or earlier.
    #[serde(default)]
    pub excludes: Option<Excludes>,
    /// Whether a check has found that some of its files cannot be restored.
    #[serde(default)]
    pub has_damaged_files: bool,
    /// Set if it has only the files that this backend held.
    pub backend: Option<String>,
    pub cid: Option<String>,
    pub files: Option<u64>,
    pub bytes: Option<u64>,
    pub unreadable_files: Option<u64>,
    /// The schedule that made it, and alone prunes it.
    pub schedule: Option<String>,
}

impl ListedBackup {
    /// Summarises the manifest of `head`, or its damage.
    fn from_head(head: Head) -> Self {
        let Head { id, held, manifest, .. } = head;
        match manifest {
            Err(reason) => Self { id, held, damage: Some(reason), ..Self::default() },
            Ok(manifest) => Self {
                id,
                held,
                damage: None,
                created: Some(rfc3339(manifest.created)),
                volume: Some(manifest.volume),
                path: Some(manifest.path),
                folder: manifest.folder,
                excludes: manifest.excludes,
                has_damaged_files: false,
                backend: manifest.backend,
                cid: manifest.root.cid,
                files: Some(manifest.files),
                bytes: Some(manifest.bytes),
                unreadable_files: Some(manifest.unreadable_files),
                schedule: manifest.schedule,
            },
        }
    }
}

/// The backups of a target, oldest first.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ListedBackups {
    pub backups: Vec<ListedBackup>,
}

impl ListedBackups {
    pub fn from_heads(heads: Vec<Head>) -> Self {
        Self { backups: heads.into_iter().map(ListedBackup::from_head).collect() }
    }
}

/// A name in a backup.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BackupFile {
    /// Printable path from the directory that was backed up.
    pub path: String,
    /// The same path, percent-encoded.
    pub href: String,
    pub kind: String,
    pub size: u64,
    /// Modification time (RFC 3339).
    pub modified: String,
    pub cid: Option<String>,
    /// The backends that held the content. Recorded only in a backup of one backend.
    pub backends: Vec<String>,
}

impl BackupFile {
    /// Converts the listing entry at `path` to the form that is shown to users.
    pub fn from_entry(path: &[u8], entry: &Entry) -> Self {
        Self {
            path: printable_path(path),
            href: path_in_url(path),
            kind: entry.kind.as_str().to_owned(),
            size: entry.size,
            modified: rfc3339(entry.mtime),
            cid: entry.cid.clone(),
            backends: entry.backends.clone(),
        }
    }
}

/// A step of a [`Walk`].
pub enum Visit {
    /// An entry, whose name is `None` at the top. The entries of a directory follow it.
    Entry(Option<Name>, Entry),
    /// The rest of the current directory cannot be read. Its `Leave` follows.
    Damage(String),
    /// The end of a directory.
    Leave(Entry),
}

/// A directory that a [`Walk`] has entered and not yet left.
struct OpenDirectory {
    path: Vec<u8>,
    entry: Entry,
    /// `None` until the first entry is read.
    listing: Option<Listing>,
    /// Whether reading the listing has failed, so that no more entries follow.
    is_damaged: bool,
}

impl OpenDirectory {
    /// Returns the next entry with its name, and opens the listing on the first call. A damaged
    /// directory has no more entries.
    fn next_entry(&mut self, reader: &mut Reader<'_>) -> Result<Option<(Name, Entry)>> {
        if self.is_damaged {
            return Ok(None);
        }
        if let Some(listing) = &mut self.listing {
            return listing.next_entry();
        }
        let listing = reader.listing(&self.entry)?;
        self.listing.insert(listing).next_entry()
    }
}

/// A depth-first walk of a backup in name order.
pub struct Walk {
    /// The entry at which the walk starts, until it has been visited.
    top: Option<Entry>,
    /// The directories above the current position, the innermost last.
    stack: Vec<OpenDirectory>,
    /// The path of the last step.
    pub path: Vec<u8>,
}

impl Walk {
    pub fn new(path: &[u8], top: Entry) -> Self {
        Self { top: Some(top), stack: Vec::new(), path: path.to_vec() }
    }

    /// Returns the step for an entry, and enters it if it is a directory.
    fn visit(&mut self, name: Option<Name>, entry: Entry) -> Visit {
        if entry.kind == FileKind::Directory {
            let path = self.path.clone();
            let entry = entry.clone();
            self.stack.push(OpenDirectory { path, entry, listing: None, is_damaged: false });
        }
        Visit::Entry(name, entry)
    }

    /// Returns the next step of the walk, or `None` at its end.
    pub fn step(&mut self, browser: &mut Browser<'_>) -> Result<Option<Visit>> {
        if let Some(top) = self.top.take() {
            return Ok(Some(self.visit(None, top)));
        }

        let Some(directory) = self.stack.last_mut() else { return Ok(None) };
        self.path.clone_from(&directory.path);
        let next = directory.next_entry(&mut browser.reader);

        Ok(match catch_damage(next)? {
            Ok(Some((name, entry))) => {
                self.path = join(&self.path, name.as_bytes());
                Some(self.visit(Some(name), entry))
            }
            Ok(None) => self.stack.pop().map(|finished| Visit::Leave(finished.entry)),
            Err(reason) => {
                directory.is_damaged = true;
                Some(Visit::Damage(reason))
            }
        })
    }
}

/// Read access to the backups of a target. It holds a shared lock where it can, so that nothing is
/// pruned meanwhile.
pub struct Browser<'t> {
    reader: Reader<'t>,
    blocks: OrderedBlocks,
    _lock: Option<Lock<'t>>,
}

impl<'t> Browser<'t> {
    /// Locks `target` for reading, and loads the indexes of its parts.
    pub fn open(target: &'t Repository) -> Result<Self> {
        let lock = Lock::for_reading(target.store.as_ref())?;
        let reader = Reader::new(target, Index::load(target, RebuiltIndexes::Discard)?)?;
        Ok(Self { blocks: OrderedBlocks::new(&reader)?, reader, _lock: lock })
    }

    /// Returns the entry at a path, which has no leading or trailing slash.
    pub fn find(&mut self, manifest: &Manifest, path: &[u8]) -> Result<Entry> {
        let not_found = || {
            let text = format!("the backup of {} has no {}", manifest.path, printable_path(path));
            BackupError::NotFound(text.into())
        };

        let mut entry = manifest.root.clone();
        for component in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
            if entry.kind != FileKind::Directory {
                return Err(not_found());
            }

            let mut listing = self.reader.listing(&entry)?;
            entry = loop {
                let (name, child) = listing.next_entry()?.ok_or_else(not_found)?;
                if name.as_bytes() == component {
                    break child;
                }
            };
        }

        Ok(entry)
    }

    /// Returns up to `limit` entries of the directory at `path` whose names follow `after`.
    pub fn page(
        &mut self,
        path: &[u8],
        directory: &Entry,
        after: &[u8],
        limit: usize,
    ) -> Result<Vec<BackupFile>> {
        let mut listing = self.reader.listing(directory)?;
        let mut page = Vec::new();
        while page.len() < limit
            && let Some((name, entry)) = listing.next_entry()?
        {
            if name.as_bytes() > after {
                page.push(BackupFile::from_entry(&join(path, name.as_bytes()), &entry));
            }
        }
        Ok(page)
    }
}
