//! Reads any directory, or any range of a file, of the backups in a target. A mounted target is
//! served from this.
//!
//! It takes no lock, so that a mount delays no prune. If a prune has moved a block meanwhile, the
//! indexes are loaded again.

mod blocks;
mod cache;
mod part;

use std::collections::HashSet;
use std::io::Cursor;
use std::ops::{ControlFlow, Range};
use std::path::Path;
use std::sync::Arc;

use cairnfs_base::content::{self, ContentError, Link, Run, parse_node, runs, zeros_for};
use cairnfs_base::runtime::Worker;
use cairnfs_base::types::{Block, Cid, FileKind, Name, Timestamp};
use jiff::tz::TimeZone;
use parking_lot::Mutex;

use self::blocks::Blocks;
use self::cache::BoundedMap;
use crate::backup::error::{BackupError, Result};
use crate::backup::heads::newest_full;
use crate::backup::manifest::Manifest;
use crate::backup::reader::Listing;
use crate::backup::repository::Repository;
use crate::copy::node::{Content, Node};
use crate::copy::source::leaf_content;

/// The number of entries in the cached directories.
const CACHED_ENTRIES: usize = 100_000;
/// The name of the link to the newest backup.
const LATEST: &str = "latest";

/// The entries of a directory, sorted by name.
pub type Directory = Arc<[(Name, Node)]>;

/// The backups of a target.
pub struct BackupList {
    /// The top directory of each under the name of its time, and the link `latest`.
    pub entries: Directory,
    /// The IDs of those that are left out, because their heads are damaged.
    pub damaged: Vec<String>,
}

/// Returns the name of a backup's directory, which `--at` accepts too.
fn time_name(time: Timestamp) -> String {
    let time = jiff::Timestamp::from_second(time.seconds).unwrap_or_default();
    time.to_zoned(TimeZone::system()).strftime("%Y-%m-%dT%H:%M:%S%:z").to_string()
}

/// Leaves out the backups of a subdirectory or of one backend, if there are backups of more.
fn of_widest_sources(manifests: &[Manifest]) -> Vec<Manifest> {
    let sources: HashSet<_> = manifests.iter().map(Manifest::source).collect();
    let is_covered = |manifest: &Manifest| {
        sources.iter().any(|&(volume, path, backend)| {
            (volume, path, backend) != manifest.source()
                && volume == manifest.volume
                && backend.is_none()
                && Path::new(&manifest.path).starts_with(path)
        })
    };
    manifests.iter().filter(|manifest| !is_covered(manifest)).cloned().collect()
}

fn backup_entries(manifests: &[Manifest]) -> Result<Directory> {
    let invalid = |_| BackupError::Damaged("a backup has an invalid ID".into());
    let widest = of_widest_sources(manifests);
    let latest_id = newest_full(&widest).map(|manifest| &manifest.id);

    let mut entries = Vec::new();
    let mut taken_names = HashSet::new();
    for manifest in manifests {
        let mut name = time_name(manifest.created);
        if !taken_names.insert(name.clone()) {
            name = format!("{name}_{}", manifest.id);
        }

        let top = manifest.root.to_node()?;
        if latest_id == Some(&manifest.id) {
            let link = Node {
                target: name.clone().into_bytes(),
                uid: top.uid,
                gid: top.gid,
                mtime: Some(manifest.created),
                ..Node::of_kind(FileKind::Symlink)
            };
            entries.push((Name::new(LATEST).map_err(invalid)?, link));
        }
        entries.push((Name::new(name).map_err(invalid)?, top));
    }

    entries.sort_by(|(left, _), (right, _)| left.cmp(right));
    Ok(entries.into())
}

/// An open target, which any number of threads can read.
pub struct RandomAccess {
    blocks: Arc<Blocks>,
    directories: Mutex<BoundedMap<Directory>>,
}

impl RandomAccess {
    pub fn new(target: Repository) -> Self {
        let directories = Mutex::new(BoundedMap::new(CACHED_ENTRIES));
        Self { blocks: Arc::new(Blocks::new(target)), directories }
    }

    /// Starts to load what the first read of any directory needs.
    pub fn prepare_in_background(&self) -> Result<()> {
        let blocks = Arc::clone(&self.blocks);
        Ok(Worker::new("cairn-readahead").run(move || {
            if let Err(error) = blocks.load_tree_indexes() {
                // That read meets the error itself.
                tracing::debug!(%error, "cannot load the indexes of a backup target");
            }
        })?)
    }

    /// Returns the IDs of the backups. This is cheaper than [`Self::backups`].
    pub fn backup_ids(&self) -> Result<Vec<String>> {
        self.blocks.target.backup_ids()
    }

    pub fn backups(&self) -> Result<BackupList> {
        let mut manifests = Vec::new();
        let mut damaged = Vec::new();
        for head in self.blocks.target.heads()? {
            match head.manifest {
                Ok(manifest) => manifests.push(manifest),
                Err(_) => damaged.push(head.id),
            }
        }
        Ok(BackupList { entries: backup_entries(&manifests)?, damaged })
    }

    /// Returns the directory with the listing `root`.
    pub fn directory(&self, root: &Cid) -> Result<Directory> {
        if let Some(directory) = self.directories.lock().get(root) {
            return Ok(Arc::clone(directory));
        }

        let mut text = Vec::new();
        let mut stack = vec![*root];
        while let Some(id) = stack.pop() {
            match parse_node(&id, &self.blocks.get(&id)?)? {
                content::Node::Raw(data) => text.extend_from_slice(&data),
                node => stack.extend(node.children().into_iter().rev()),
            }
        }

        let mut listing = Listing::new(Cursor::new(text));
        let mut entries = Vec::new();
        while let Some((name, entry)) = listing.next_entry()? {
            entries.push((name, entry.to_node()?));
        }

        let directory = Directory::from(entries);
        self.directories.lock().insert(*root, Arc::clone(&directory), directory.len() + 1);
        Ok(directory)
    }

    /// Reads a range of a file, which is cut at its end.
    pub fn read(&self, content: &Content, range: Range<u64>) -> Result<Vec<u8>> {
        let range = range.start.min(content.size)..range.end.min(content.size);
        let mut leaves = Vec::new();
        runs(
            &Link { cid: content.root, size: content.size, tsize: 0 },
            std::slice::from_ref(&range),
            (content.size > Block::MAX_LEN as u64).then(|| zeros_for(&content.root)),
            &mut |id| -> Result<_, ContentError> { Ok(self.blocks.get(id)?) },
            &mut |run| {
                if let Run::Leaf(leaf) = run {
                    leaves.push(leaf);
                }
                Ok(ControlFlow::Continue(()))
            },
        )?;

        // What no leaf covers is a hole.
        let mut data = vec![0; (range.end - range.start) as usize];
        for leaf in leaves {
            let bytes = leaf_content(&Block { cid: leaf.cid, data: self.blocks.get(&leaf.cid)? })?;
            if bytes.len() as u64 != leaf.len {
                return Err(BackupError::Damaged(format!("block {} has the wrong size", leaf.cid)));
            }

            let start = leaf.offset.max(range.start);
            let len = (leaf.offset + leaf.len).min(range.end).saturating_sub(start) as usize;
            if len > 0 {
                let wanted = &bytes[(start - leaf.offset) as usize..][..len];
                data[(start - range.start) as usize..][..len].copy_from_slice(wanted);
            }
        }
        Ok(data)
    }
}
