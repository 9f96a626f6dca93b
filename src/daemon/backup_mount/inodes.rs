//! The inodes of a mounted target.
//!
//! An inode's number is a hash of its path, or of its hard link's number, so that it is stable. The
//! table has the inodes that the kernel knows. It stores only where each is listed, because the
//! kernel may keep millions.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use cairnfs_archive::backup::browse::random_access::{Directory, RandomAccess};
use cairnfs_archive::backup::error::{BackupError, Result};
use cairnfs_archive::copy::node::Node;
use cairnfs_base::types::{Cid, FileKind, Timestamp};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(super) const ROOT: u64 = 1;
/// The target is checked for new and removed backups at most at this interval.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// Where the entries of a directory come from.
#[derive(Clone)]
enum Listing {
    /// The list of the backups at some time.
    Backups(Directory),
    Stored(Arc<Cid>),
}

/// An inode that the kernel knows.
#[derive(Clone)]
struct Inode {
    parent: Listing,
    position: usize,
    /// The inode number of the top directory of its backup.
    backup: u64,
    lookups: u64,
}

/// A directory whose entries are loaded.
#[derive(Clone)]
pub(super) struct OpenDirectory {
    pub entries: Directory,
    listing: Listing,
    ino: u64,
    /// As in [`Inode`]. `None` for the root.
    backup: Option<u64>,
}

impl OpenDirectory {
    /// Returns the inode number of the entry at `position`.
    pub fn ino_at(&self, position: usize) -> u64 {
        let (name, node) = &self.entries[position];
        let hash = match (node.link, self.backup) {
            // No name has a slash.
            (Some(link), Some(backup)) => xxh3_64_with_seed(format!("/{link}").as_bytes(), backup),
            // The link to the newest backup is another inode whenever it changes, and so is a backup
            // that takes over the name of a removed one.
            (_, None) => {
                let listing = node.listing.map(|id| id.to_bytes()).unwrap_or_default();
                xxh3_64_with_seed(&[name.as_bytes(), &node.target, &listing].concat(), self.ino)
            }
            (None, Some(_)) => xxh3_64_with_seed(name.as_bytes(), self.ino),
        };
        hash.max(ROOT + 1)
    }
}

/// The root directory.
struct Backups {
    entries: Directory,
    ids: Vec<String>,
    checked: Instant,
}

pub(super) struct Inodes {
    pub target: RandomAccess,
    root: Node,
    backups: Mutex<Backups>,
    table: Mutex<HashMap<u64, Inode>>,
}

impl Inodes {
    /// Lists the backups. Also returns the IDs of those whose heads are damaged.
    pub fn load(target: RandomAccess) -> Result<(Self, Vec<String>)> {
        target.prepare_in_background()?;
        let ids = target.backup_ids()?;
        let list = target.backups()?;
        let root = Node {
            mode: Some(0o500),
            uid: Some(rustix::process::geteuid().as_raw()),
            gid: Some(rustix::process::getegid().as_raw()),
            mtime: Some(Timestamp::from_system(SystemTime::now())),
            ..Node::of_kind(FileKind::Directory)
        };
        let backups = Mutex::new(Backups { entries: list.entries, ids, checked: Instant::now() });
        Ok((Self { target, root, backups, table: Mutex::default() }, list.damaged))
    }

    /// Returns the backups. While the target cannot be listed, the last known ones stay.
    fn backups(&self) -> Directory {
        let mut backups = self.backups.lock();
        if backups.checked.elapsed() >= REFRESH_INTERVAL {
            let refreshed = self.target.backup_ids().and_then(|ids| {
                if ids != backups.ids {
                    backups.entries = self.target.backups()?.entries;
                    backups.ids = ids;
                }
                Ok(())
            });
            if let Err(error) = refreshed {
                tracing::warn!(%error, "cannot list the backups");
            }
            backups.checked = Instant::now();
        }
        Arc::clone(&backups.entries)
    }

    fn inode(&self, ino: u64) -> Result<Inode> {
        let inode = self.table.lock().get(&ino).cloned();
        inode.ok_or_else(|| BackupError::Failed("the kernel names an unknown inode".into()))
    }

    fn entries(&self, listing: &Listing) -> Result<Directory> {
        match listing {
            Listing::Backups(entries) => Ok(Arc::clone(entries)),
            Listing::Stored(root) => self.target.directory(root),
        }
    }

    /// Passes the node of an inode to `read`.
    pub fn with_node<T>(&self, ino: u64, read: impl FnOnce(&Node) -> T) -> Result<T> {
        if ino == ROOT {
            return Ok(read(&self.root));
        }
        let inode = self.inode(ino)?;
        Ok(read(&self.entries(&inode.parent)?[inode.position].1))
    }

    pub fn open_directory(&self, ino: u64) -> Result<OpenDirectory> {
        let (listing, backup) = if ino == ROOT {
            (Listing::Backups(self.backups()), None)
        } else {
            let root = self.with_node(ino, |node| node.listing)?;
            let root = root.ok_or_else(|| BackupError::Failed("it is not a directory".into()))?;
            (Listing::Stored(Arc::new(root)), Some(self.inode(ino)?.backup))
        };
        Ok(OpenDirectory { entries: self.entries(&listing)?, listing, ino, backup })
    }

    /// Counts a lookup of the entry at `position`, whose number is `ino`.
    pub fn add_lookup(&self, directory: &OpenDirectory, position: usize, ino: u64) {
        let mut table = self.table.lock();
        let inode = table.entry(ino).or_insert_with(|| Inode {
            parent: directory.listing.clone(),
            position,
            backup: directory.backup.unwrap_or(ino),
            lookups: 0,
        });
        inode.lookups += 1;
    }

    pub fn forget(&self, ino: u64, lookups: u64) {
        if let Entry::Occupied(mut inode) = self.table.lock().entry(ino) {
            inode.get_mut().lookups = inode.get().lookups.saturating_sub(lookups);
            if inode.get().lookups == 0 {
                inode.remove();
            }
        }
    }
}
