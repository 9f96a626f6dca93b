//! Applies the repairs that a check collected.
//!
//! The check only reads, and notes its corrections in [`Fixes`]. [`Repairer`] then writes them in
//! small transactions, and links the inodes that have no name into `/lost+found`.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{FileKind, Ino, Name};

use crate::catalog::backends;
use crate::catalog::stats::{Stats, StatsDelta};
use crate::database::Database;
use crate::engine::scan::Scan;
use crate::engine::traits::Reader;
use crate::error::{MetadataError, Result};
use crate::ignored::walks::request_ignore_walk;
use crate::keys;
use crate::namespace::checks::Checks;
use crate::namespace::directory::Tree;
use crate::namespace::entries::{Entries, NewNode, add_entry};
use crate::namespace::quota::manage::QuotaManager;
use crate::records::{ContentRecord, DentryRecord, InodeRecord, QueueRecord, decode, encode};

/// Maximum number of rows repaired per transaction.
const ROWS_PER_TRANSACTION: usize = 512;
/// Maximum number of fixes collected per run. Another run handles the rest.
const MAX_FIXES: usize = 1 << 20;
/// The directory that receives inodes without a name.
const LOST_AND_FOUND: &[u8] = b"lost+found";

/// The correction of one row.
struct RowFix {
    key: Vec<u8>,
    /// `None` deletes the row.
    value: Option<Vec<u8>>,
}

/// An inode and a directory that links to it.
#[derive(PartialEq, Eq, Hash)]
struct Link {
    ino: Ino,
    parent: u64,
}

/// The repairs collected by a check.
#[derive(Default)]
pub(crate) struct Fixes {
    rows: Vec<RowFix>,
    /// Inodes to link into `/lost+found`.
    nameless: Vec<Ino>,
    /// Inodes whose per-parent link counts must be rebuilt.
    wrong_parent_counts: HashSet<Ino>,
}

impl Fixes {
    fn add(&mut self, key: &[u8], value: Option<Vec<u8>>) {
        if self.rows.len() < MAX_FIXES {
            self.rows.push(RowFix { key: key.to_vec(), value });
        }
    }

    pub fn put(&mut self, key: &[u8], value: Vec<u8>) {
        self.add(key, Some(value));
    }

    pub fn remove(&mut self, key: &[u8]) {
        self.add(key, None);
    }

    /// Schedules a nameless inode to be linked into `/lost+found`.
    pub fn link_into_lost_and_found(&mut self, ino: Ino) {
        if self.nameless.len() < MAX_FIXES {
            self.nameless.push(ino);
        }
    }

    /// Schedules the link counts of `ino` to be deleted for `recorded_parents`, and then rebuilt.
    pub fn rebuild_parent_counts(&mut self, ino: Ino, recorded_parents: &HashMap<u64, u64>) {
        for parent in recorded_parents.keys() {
            self.remove(&keys::under(keys::PARENT, ino, &parent.to_be_bytes()));
        }
        if self.wrong_parent_counts.len() < MAX_FIXES {
            self.wrong_parent_counts.insert(ino);
        }
    }
}

component! {
    /// Applies the fixes of a check.
    pub(crate) struct Repairer(
        db: &Arc<Database>,
        tree: &Arc<Tree>,
        entries: &Arc<Entries>,
        quota: &Arc<QuotaManager>,
    ) {
        db: Arc<Database> = Arc::clone(db),
        tree: Arc<Tree> = Arc::clone(tree),
        entries: Arc<Entries> = Arc::clone(entries),
        quota: Arc<QuotaManager> = Arc::clone(quota),
    }
}

impl Repairer {
    /// Applies `fixes`, and then recounts the volume's counters and the quotas.
    pub(super) fn repair(&self, fixes: Fixes) -> Result<()> {
        self.write_rows(&fixes.rows)?;
        self.rebuild_parent_counts(&fixes.wrong_parent_counts)?;
        for ino in &fixes.nameless {
            self.link_into_lost_and_found(*ino)?;
        }

        // If a fix has raised the stored next inode number, the allocator must skip ahead too.
        if let Some(next) = self.db.row::<u64>(keys::NEXT_INO)?
            && self.db.numbers_end() < next
        {
            self.db.restart_numbers(next);
        }
        self.recount()?;
        self.quota.recount_quotas()
    }

    fn write_rows(&self, rows: &[RowFix]) -> Result<()> {
        for page in rows.chunks(ROWS_PER_TRANSACTION) {
            self.db.run(|tx| {
                // This keeps restore points from saving the damaged values as earlier versions.
                tx.is_repair = true;
                for RowFix { key, value } in page {
                    match value {
                        Some(value) => tx.inner.put(key, value),
                        None => tx.inner.delete(key),
                    }
                    if keys::is_checkpointed(key) {
                        // Mark the row dirty, so that the next checkpoint includes it.
                        tx.marked.push(key.clone());
                    }
                }

                Ok(())
            })?;
        }

        Ok(())
    }

    /// Rebuilds the per-parent link counts of `inodes`.
    pub(super) fn rebuild_parent_counts(&self, inodes: &HashSet<Ino>) -> Result<()> {
        if inodes.is_empty() {
            return Ok(());
        }

        let mut counts: HashMap<Link, u32> = HashMap::new();
        self.db.snapshot()?.each(&[keys::DENTRY], |key, value| {
            if let Some(parent) = keys::number_in(key)
                && let Ok(dentry) = decode::<DentryRecord>(key, value)
                && inodes.contains(&dentry.ino)
            {
                *counts.entry(Link { ino: dentry.ino, parent }).or_default() += 1;
            }
        })?;

        let mut names: HashMap<Ino, u32> = HashMap::new();
        for (link, count) in &counts {
            *names.entry(link.ino).or_default() += count;
        }

        // Only an inode with several links has these rows.
        counts.retain(|link, _| names.get(&link.ino).is_some_and(|names| *names > 1));
        let rows: Vec<_> = counts.into_iter().collect();
        for page in rows.chunks(ROWS_PER_TRANSACTION) {
            self.db.run(|tx| {
                for (Link { ino, parent }, count) in page {
                    let key = keys::under(keys::PARENT, *ino, &parent.to_be_bytes());
                    tx.inner.put(&key, &encode(count));
                }
                Ok(())
            })?;
        }

        Ok(())
    }

    /// Links a nameless inode into `/lost+found`.
    pub(super) fn link_into_lost_and_found(&self, ino: Ino) -> Result<()> {
        let Ok(folder_name) = Name::new(LOST_AND_FOUND) else { return Ok(()) };
        let Ok(name) = Name::new(format!("#{ino}")) else { return Ok(()) };
        let folder = self.ensure_private_folder(&folder_name)?;
        if self.tree.lookup(folder, &name).is_ok() {
            return Ok(());
        }

        self.db.run(|tx| {
            let mut directory = tx.directory(folder)?;
            let mut inode = tx.inode(ino)?;
            inode.parent = folder;
            if inode.kind != FileKind::Directory {
                inode.nlink = 1;
            }

            let now = directory.mtime;
            add_entry(tx, folder, &mut directory, &name, ino, inode.kind, now);
            tx.put_inode(folder, &directory);
            tx.put_inode(ino, &inode);
            if tx.db.uses_ignore_rules() {
                request_ignore_walk(tx, folder)?;
            }
            Ok(())
        })
    }

    /// Returns the entry `name` of the root directory. If there is none, creates a directory that
    /// only the root's owner can access.
    fn ensure_private_folder(&self, name: &Name) -> Result<Ino> {
        let root = self.tree.inode(Ino::ROOT)?;
        match self.tree.lookup(Ino::ROOT, name) {
            Ok(dentry) => return Ok(dentry.ino),
            Err(MetadataError::NotFound) => {}
            Err(error) => return Err(error),
        }

        let node = NewNode {
            kind: FileKind::Directory,
            mode: 0o700,
            uid: root.uid,
            gid: root.gid,
            umask: None,
            rdev: 0,
            target: Vec::new(),
            now: root.mtime,
        };
        Ok(self.entries.with_checks(Checks::IgnoreFlags).create(Ino::ROOT, name, &node)?.ino)
    }

    /// Recomputes the volume-wide counters from the rows, and stores them.
    pub fn recount(&self) -> Result<()> {
        // Hold the commit lock, so that nothing changes between counting and storing.
        let mut commit_state = self.db.lock();
        let snapshot = self.db.snapshot()?;
        let delta = count_rows(snapshot.as_ref())?;

        let stats = Stats::default().plus(&delta).with_newest_from(commit_state.stats());
        let mut transaction = self.db.engine().begin()?;
        transaction.put(keys::STATS, &encode(&stats));
        transaction.commit()?.require()?;
        commit_state.reset(stats, delta.coverage);
        Ok(())
    }
}

/// Counts the inodes outside snapshots, the content records and the queue rows. Damaged rows are
/// not counted; the check reports them.
fn count_rows(reader: &dyn Reader) -> Result<StatsDelta> {
    let since = backends::trusted_since(reader)?;
    let mut delta = StatsDelta::default();
    reader.each(&[keys::INODE], |key, value| {
        let is_live = keys::number_in(key).is_some_and(|ino| !Ino(ino).is_frozen());
        if is_live && let Ok(inode) = decode::<InodeRecord>(key, value) {
            delta.inode(None, Some(&inode));
        }
    })?;
    reader.each(&[keys::CONTENT], |key, value| {
        if let Ok(record) = decode::<ContentRecord>(key, value) {
            delta.content(None, Some(&record), &since);
        }
    })?;
    reader.each(&[keys::QUEUE], |key, value| {
        if let Ok(row) = decode::<QueueRecord>(key, value) {
            delta.queue(None, Some(&row));
        }
    })?;
    Ok(delta)
}
