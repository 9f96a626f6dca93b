//! Verifies a target, and finds the files and backups that are damaged.
//!
//! Verification reads parts and checks their blocks against their CIDs. It then walks the tree of
//! each backup with a [`BlockMarker`] to find the paths that need a lost block. A prune uses the
//! same walk to learn which blocks are still needed.

use std::collections::HashSet;

use cairnfs_base::content::{inline_block, read_directory};
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{Cid, FileKind};
use rusqlite::params;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Progress;
use super::error::{BackupError, catch_damage};
use super::heads::{Head, HeadRepair};
use super::index::{HEADS, Index, Part, PartKind, RebuiltIndexes};
use super::lock::Lock;
use super::manifest::{Entry, Manifest, Problems, join};
use super::reader::{Listing, Reader, missing};
use super::repository::{OldConfig, Repository};
use crate::copy::source::Piece;

/// The state of one backup.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BackupState {
    pub id: String,
    /// The paths that cannot be restored. A directory stands for everything below it.
    pub affected: Problems,
    /// The paths that Cairn can restore but IPFS tools cannot, because their `UnixFS` node is lost.
    pub lost_nodes: Problems,
}

impl BackupState {
    pub fn is_whole(&self) -> bool {
        self.affected.count + self.lost_nodes.count == 0
    }
}

/// The result of verifying a target.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Verified {
    pub parts: u64,
    pub parts_read: u64,
    pub bytes_read: u64,
    pub rebuilt_indexes: u64,
    pub damaged_parts: Problems,
    pub backups: Vec<BackupState>,
    /// Number of damaged or missing copies of heads, keys and settings that were replaced.
    #[serde(default)]
    pub repaired_copies: u64,
    /// Number of backups by release 00105881, which may mix moments if the volume was in use.
    #[serde(default)]
    pub possibly_inconsistent: u64,
}

impl Verified {
    /// Returns whether the verification has found no damage.
    pub fn is_sound(&self) -> bool {
        self.damaged_parts.count == 0 && self.backups.iter().all(BackupState::is_whole)
    }

    /// Returns whether the target has data, but lists no backup.
    pub fn has_lost_heads(&self) -> bool {
        self.damaged_parts.first.iter().any(|problem| problem.path == HEADS)
    }
}

/// A directory whose entries are being marked.
struct OpenDirectory {
    path: Vec<u8>,
    listing: Listing,
}

/// Walks the trees of backups, and marks each block that they need by adding it to the table `seen`
/// of the [`Index`].
pub(super) struct BlockMarker<'r, 't> {
    reader: &'r mut Reader<'t>,
    /// The number of the current walk. Each call of [`Self::mark`] is one walk.
    walk_number: u32,
    /// A node was unreadable, so the blocks below it were not marked.
    pub incomplete: bool,
    /// The paths of the last walk whose `UnixFS` node is lost.
    pub lost_nodes: Problems,
}

impl<'r, 't> BlockMarker<'r, 't> {
    pub fn new(reader: &'r mut Reader<'t>) -> Result<Self, BackupError> {
        // `walked` maps the listing of each entered directory to the walk that first entered it.
        let sql = "CREATE TABLE walked (listing TEXT PRIMARY KEY, walk INTEGER) WITHOUT ROWID";
        reader.index.db.execute_batch(sql)?;
        Ok(Self { reader, walk_number: 0, incomplete: false, lost_nodes: Problems::default() })
    }

    /// Marks one backup and returns its affected paths. Directories that an earlier, intact backup
    /// shares are not entered again.
    pub fn mark(
        &mut self,
        manifest: &Manifest,
        progress: Progress<'_>,
    ) -> Result<Problems, BackupError> {
        self.walk_number += 1;
        self.lost_nodes = Problems::default();
        let mut affected = Problems::default();
        let mut stack: Vec<OpenDirectory> = Vec::new();

        let mut files_checked = 1;
        progress("files checked", files_checked, None)?;
        stack.extend(self.mark_entry(Vec::new(), &manifest.root, &mut affected)?);

        while let Some(OpenDirectory { path, listing }) = stack.last_mut() {
            match catch_damage(listing.next_entry())? {
                Ok(Some((name, entry))) => {
                    let child_path = join(path, name.as_bytes());
                    files_checked += 1;
                    progress("files checked", files_checked, None)?;
                    stack.extend(self.mark_entry(child_path, &entry, &mut affected)?);
                }
                Ok(None) => {
                    stack.pop();
                }
                Err(reason) => {
                    self.incomplete = true;
                    affected.add(path, reason);
                    stack.pop();
                }
            }
        }

        // Forget the directories of a damaged backup, so that other backups that share them report
        // the damage too.
        if affected.count + self.lost_nodes.count > 0 {
            let sql = "DELETE FROM walked WHERE walk = ?";
            self.reader.index.db.execute(sql, [self.walk_number])?;
        }
        Ok(affected)
    }

    /// Marks one entry, and adds it to `affected` if it cannot be restored. Returns the directory
    /// to enter, if the entry is one that no earlier walk has covered.
    fn mark_entry(
        &mut self,
        path: Vec<u8>,
        entry: &Entry,
        affected: &mut Problems,
    ) -> Result<Option<OpenDirectory>, BackupError> {
        if let Some(reason) = self.mark_blocks(&path, entry)? {
            affected.add(&path, reason);
            return Ok(None);
        }
        if entry.kind != FileKind::Directory || !self.record_visit(entry)? {
            return Ok(None);
        }

        match catch_damage(self.reader.listing(entry))? {
            Ok(listing) => Ok(Some(OpenDirectory { path, listing })),
            Err(reason) => {
                self.incomplete = true;
                affected.add(&path, reason);
                Ok(None)
            }
        }
    }

    /// Records that this walk has reached `directory`. Returns false if an earlier walk covered it.
    fn record_visit(&self, directory: &Entry) -> Result<bool, BackupError> {
        // The update changes nothing. It makes `RETURNING` yield the walk that first saw the
        // listing.
        let sql = "INSERT INTO walked VALUES (?1, ?2) ON CONFLICT DO UPDATE SET walk = walk \
                   RETURNING walk";
        let mut upsert = self.reader.index.db.prepare_cached(sql)?;
        let listing = directory.listing.as_deref().unwrap_or_default();
        let first_walk: u32 =
            upsert.query_row(params![listing, self.walk_number], |row| row.get(0))?;
        Ok(first_walk == self.walk_number)
    }

    /// Marks the `UnixFS` blocks of an entry. Returns why it cannot be restored, if so.
    fn mark_blocks(&mut self, path: &[u8], entry: &Entry) -> Result<Option<String>, BackupError> {
        if entry.kind == FileKind::File && entry.size > 0 {
            return self.mark_file(entry);
        }

        // An imported directory has a hidden file with its original blocks.
        if let Some(file) = entry.data()
            && let Some(reason) = self.mark_file(&file)?
        {
            self.lost_nodes.add(path, reason);
        }

        // Cairn restores directories, empty files and symbolic links from the listing, so only IPFS
        // tools need their nodes.
        let node_result = match entry.kind {
            FileKind::Directory => entry.node_cid().and_then(|root| self.mark_directory(&root)),
            FileKind::File | FileKind::Symlink => {
                entry.node_cid().and_then(|id| self.mark_leaf(&id))
            }
            _ => Ok(()),
        };
        if let Err(reason) = catch_damage(node_result)? {
            self.lost_nodes.add(path, reason);
        }
        Ok(None)
    }

    /// Marks a single block. Fails with `Damaged` if it is not stored.
    fn mark_leaf(&self, id: &Cid) -> Result<(), BackupError> {
        let index = &self.reader.index;
        index.mark_seen(id)?;
        if is_stored(index, id)? { Ok(()) } else { Err(missing(id)) }
    }

    /// Marks the `UnixFS` blocks of a directory itself, but not those of its entries.
    fn mark_directory(&mut self, root: &Cid) -> Result<(), BackupError> {
        let reader = &mut *self.reader;
        let mut load = |id: &Cid| Ok(reader.index.mark_seen(id).and_then(|_| reader.block(id))?);
        read_directory(root, &mut load, &mut |_| Ok(()))?;
        Ok(())
    }

    /// Marks the blocks of a file. Returns why it cannot be restored, if so.
    fn mark_file(&mut self, entry: &Entry) -> Result<Option<String>, BackupError> {
        let mut missing_block = None;
        let mut visit = |index: &Index, piece| {
            let (Piece::Loaded { cid, .. } | Piece::Leaf { cid, .. }) = piece;
            index.mark_seen(&cid)?;
            if missing_block.is_none() && !is_stored(index, &cid)? {
                missing_block = Some(missing(&cid).to_string());
            }
            Ok(())
        };

        let walk_result =
            entry.node_cid().and_then(|id| self.reader.pieces(id, entry.size, &mut visit));
        let damage = catch_damage(walk_result)?.err();
        self.incomplete |= damage.is_some();
        Ok(damage.or(missing_block))
    }
}

/// Returns whether a block is inlined in its CID or listed in the index of a part.
fn is_stored(index: &Index, id: &Cid) -> Result<bool, BackupError> {
    Ok(inline_block(id).is_some() || !index.holders(id)?.is_empty())
}

/// Reads every tree part and `fraction` of the data parts, and checks that every backup is whole.
///
/// Damaged parts are marked, so that the next backup stores their blocks again. Missing indexes are
/// rebuilt, and second copies repaired.
pub fn verify(
    target: &Repository,
    fraction: f64,
    progress: Progress<'_>,
) -> Result<Verified, BackupError> {
    // If no lock can be stored, for example on a read-only target, nothing is repaired.
    let lock = Lock::for_reading(target.store.as_ref())?;
    check(target, lock.as_ref(), &|index| sample_parts(index, fraction), progress)
}

/// Checks that every backup is whole, and repairs nothing. Of the data parts, it reads only the
/// suspect ones and those whose objects are in `damaged_objects`.
pub fn recheck(
    target: &Repository,
    damaged_objects: &HashSet<String>,
    progress: Progress<'_>,
) -> Result<Verified, BackupError> {
    let _lock = Lock::for_reading(target.store.as_ref())?;
    let select = |index: &Index| -> Vec<usize> {
        let is_needed = |part: &Part| {
            part.suspect || part.kind == PartKind::Tree || damaged_objects.contains(&part.object())
        };
        (0..index.parts.len()).filter(|number| is_needed(&index.parts[*number])).collect()
    };
    check(target, None, &select, progress)
}

/// Reads the parts whose positions `select` returns, and checks every backup. With a `lock`, it also
/// repairs what it can.
fn check(
    target: &Repository,
    lock: Option<&Lock<'_>>,
    select: &dyn Fn(&Index) -> Vec<usize>,
    progress: Progress<'_>,
) -> Result<Verified, BackupError> {
    // Heads are read first, so that the index has the parts of a backup that completes meanwhile.
    let heads = target.heads()?;
    let rebuilt = if lock.is_some() { RebuiltIndexes::Store } else { RebuiltIndexes::Discard };
    let mut reader = Reader::new(target, Index::load(target, rebuilt)?)?;
    let part_numbers = select(&reader.index);
    let bytes_read = read_parts(target, &mut reader, &part_numbers, lock, progress)?;

    let repaired_copies = match lock {
        Some(_) => {
            target.repair_config(OldConfig::Keep)?
                + target.repair_heads(HeadRepair::Checked(&heads))?
        }
        None => 0,
    };

    let manifests = heads.iter().filter_map(|head| head.manifest.as_ref().ok());
    let possibly_inconsistent = manifests.filter(|manifest| !manifest.one_moment).count() as u64;
    let backups = check_backups(&mut reader, heads, progress)?;

    let mut damaged_parts = Problems::default();
    for (name, reason) in reader.damaged_parts() {
        damaged_parts.add(name.as_bytes(), reason);
    }
    if !reader.index.parts.is_empty() && target.has_lost_its_heads()? {
        let reason = "there are parts, but no backup: the heads are lost, or the first backup has \
                      not finished";
        damaged_parts.add(HEADS.as_bytes(), reason);
    }

    Ok(Verified {
        parts: reader.index.parts.len() as u64,
        parts_read: part_numbers.len() as u64,
        bytes_read,
        rebuilt_indexes: reader.index.rebuilt,
        damaged_parts,
        backups,
        repaired_copies,
        possibly_inconsistent,
    })
}

/// Reads the parts with the given positions in the index, and returns the size of their intact
/// blocks. With a `lock`, a suspect part that proves to be whole loses its damage marker.
fn read_parts(
    target: &Repository,
    reader: &mut Reader<'_>,
    part_numbers: &[usize],
    lock: Option<&Lock<'_>>,
    progress: Progress<'_>,
) -> Result<u64, BackupError> {
    let mut bytes_read = 0;
    for (parts_read, &number) in part_numbers.iter().enumerate() {
        progress("parts verified", parts_read as u64, Some(part_numbers.len() as u64))?;
        let is_whole = reader.read_part(number, &mut |_, block| {
            bytes_read += block.data.len() as u64;
            Ok(())
        })?;
        let part = &reader.index.parts[number];
        if lock.is_some() && is_whole && part.suspect {
            target.store.try_delete(&[part.marker()])?;
        }
    }
    Ok(bytes_read)
}

/// Walks the tree of each backup, and returns the paths in it that damage affects.
fn check_backups(
    reader: &mut Reader<'_>,
    heads: Vec<Head>,
    progress: Progress<'_>,
) -> Result<Vec<BackupState>, BackupError> {
    let mut backups = Vec::new();
    let mut marker = BlockMarker::new(reader)?;
    for head in heads {
        let mut affected = Problems::default();
        match &head.manifest {
            Ok(manifest) => affected = marker.mark(manifest, progress)?,
            Err(reason) => affected.add(b"", format_args!("the head is damaged: {reason}")),
        }
        let lost_nodes = std::mem::take(&mut marker.lost_nodes);
        backups.push(BackupState { id: head.id, affected, lost_nodes });
    }
    Ok(backups)
}

/// Returns the tree parts, the suspect parts and a random `fraction` of the rest, rounded up.
#[expect(clippy::cast_precision_loss, clippy::cast_sign_loss, reason = "a count times 0 to 1")]
fn sample_parts(index: &Index, fraction: f64) -> Vec<usize> {
    let mut part_numbers = Vec::new();
    let mut other_parts = Vec::new();
    for (number, part) in index.parts.iter().enumerate() {
        if part.suspect || part.kind == PartKind::Tree {
            part_numbers.push(number);
        } else {
            other_parts.push(number);
        }
    }

    fastrand::shuffle(&mut other_parts);
    other_parts.truncate((other_parts.len() as f64 * fraction).ceil() as usize);
    part_numbers.extend(other_parts);
    part_numbers.sort_unstable();
    part_numbers
}

/// Parses `5%` into 0.05. The sign is required, because `0.5` could mean a half or half a percent.
pub fn parse_sample(text: &str) -> Result<f64> {
    if let Some(number) = text.trim().strip_suffix('%')
        && let Ok(percent) = number.trim().parse::<f64>()
        && percent > 0.0
        && percent <= 100.0
    {
        return Ok(percent / 100.0);
    }
    Err(usage("expected a percentage, such as 5%"))
}
