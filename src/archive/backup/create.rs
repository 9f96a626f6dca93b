//! Creates a backup in two phases.
//!
//! Each directory is stored twice over: as a `UnixFS` node, and as a listing.
//!
//! The first phase (`tree`) stores the directories, and queues the files in a temporary file. The
//! second (`leaves`) reads those files and stores the leaves that the target lacks. The head is
//! written last, so an interrupted backup is never listed.

mod blocks;
mod exclusions;
mod leaves;
pub mod plaintext;
mod previous;
mod tree;

use std::collections::{HashMap, HashSet};
use std::io::{BufWriter, Seek, Write};
use std::path::Path;
use std::time::{Duration, SystemTime};

use cairnfs_base::content::{Load, Profile};
use cairnfs_base::runtime::failpoint;
use cairnfs_base::types::{BackendId, Cid, Ino, Timestamp, VolumeId, cid, hex};
use cairnfs_metadata::{Changes, TreeView};
use serde::{Deserialize, Serialize};

use self::blocks::BlockSink;
use self::exclusions::Exclusions;
pub use self::exclusions::check_excludes;
use self::leaves::store_leaves;
use self::previous::{KnownDirectory, PreviousBackup, SeriesNotes};
use self::tree::{StoredDirectory, TreeSummary, TreeWriter};
use super::Progress;
use super::browse::catalog::Catalog;
use super::codec::Compression;
use super::error::{BackupError, Result};
use super::heads::{DirectoryLinks, HeadRepair};
use super::index::{Index, PartKind};
use super::lock::Lock;
use super::manifest::{Excludes, FORMAT, Manifest, Problems};
use super::part_writer::{DEFAULT_PART_BYTES, PartWriter, Written};
use super::repository::{OldConfig, Repository, stem};

/// The smallest allowed [`Options::split`]. A part must hold a block of the maximum size.
pub const MIN_SPLIT: u64 = 4 << 20;
/// Bytes of leaves that pass from the reading to the compressing thread at a time.
const BATCH_BYTES: usize = 2 << 20;

/// The number of hexadecimal digits that a backup's ID takes from the volume's ID and from a nonce.
const ID_VOLUME_DIGITS: usize = 8;
const ID_NONCE_DIGITS: usize = 6;

/// The settings of one backup.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Options {
    /// Store every block again instead of reusing the target's.
    pub full: bool,
    pub compression: Compression,
    /// Maximum stored size of a part.
    pub split: Option<u64>,
    /// Leave out extended attributes, policies, quotas and the backends of each file.
    pub without_metadata: bool,
    /// The ID and [`Created::fingerprint`] of an earlier backup. While the target has that backup
    /// whole and nothing has changed, no new one is added.
    pub unless_same_as: Option<(String, String)>,
    /// The schedule that the backup belongs to.
    pub schedule: Option<String>,
    /// Patterns of the paths to leave out, as in a gitignore file.
    pub exclude: Vec<String>,
    /// Leave out what is in directories with a `CACHEDIR.TAG`, except for that file.
    pub exclude_caches: bool,
}

/// The directory to back up, and the callbacks through which the volume is read.
pub struct Source<'s> {
    pub volume: VolumeId,
    pub profile: Profile,
    /// The path of `top` from the volume's root.
    pub path: String,
    /// The path of `top` on this machine, if the volume has a mountpoint.
    pub folder: Option<String>,
    pub top: Ino,
    /// Include only the files that have a good copy on this backend.
    pub backend: Option<BackendId>,
    /// A directory for the indexes of a target that cannot be decrypted here.
    pub cache: &'s Path,
    /// The volume's record of the target, which learns about the new backup.
    pub catalog: &'s Catalog,
    /// Freezes the metadata at one moment.
    pub freeze: &'s dyn Fn() -> Result<Frozen<'s>>,
    /// Returns what may have changed since the backup with this sequence, and the number of `top`
    /// in those changes. Returns `None` if that is not known. It is called after `freeze`.
    pub changes_since: &'s dyn Fn(i64) -> Result<Option<(Changes, Ino)>>,
    /// Returns a verified block.
    pub load: &'s mut Load<'s>,
    /// Starts fetching a block of the given length, which will be loaded soon.
    pub prefetch: &'s dyn Fn(&Cid, u64),
}

/// The metadata of a volume at one moment.
pub struct Frozen<'f> {
    pub view: TreeView<'f>,
    pub time: Timestamp,
    /// The moment's place among the volume's saved states.
    pub sequence: i64,
    /// No inode of the view has this number or a higher one.
    pub first_new_inode: Ino,
}

/// The result of a backup.
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = CreatedBackup)]
pub struct Created {
    pub id: String,
    pub path: String,
    /// The path of the directory on the machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<String>,
    /// The `UnixFS` directory of the files.
    pub cid: String,
    pub files: u64,
    pub directories: u64,
    pub bytes: u64,
    pub new_parts: u64,
    pub new_blocks: u64,
    /// Bytes added to the target.
    pub written_bytes: u64,
    pub encrypted: bool,
    /// Number of existing parts that could not be reused without the private key.
    pub unknown_parts: u64,
    /// Number of existing parts that were not reused, because their data is archived or gone.
    #[serde(default)]
    pub unavailable_parts: u64,
    pub unreadable: Problems,
    /// Number of paths that were excluded. A directory counts once.
    #[serde(default)]
    pub excluded: u64,
    /// The paths whose names are too long for IPFS tools once their invalid UTF-8 is escaped.
    #[serde(default)]
    pub long_names: Problems,
    /// A hash of all names, attributes and contents.
    pub fingerprint: String,
    /// No backup was added, because `id` already has the same files.
    pub unchanged: bool,
    /// When the first Object Lock of the target ends, unless it is renewed (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locked_until: Option<String>,
}

/// The result of the first phase of a backup, which stores the directory tree.
struct StoredTree<'s> {
    manifest: Manifest,
    /// The links to the top directory.
    links: DirectoryLinks,
    summary: TreeSummary,
    notes: SeriesNotes<'s>,
}

/// Returns the changes since the previous backup and the top directory as that has it, if the
/// unchanged directories may be skipped.
fn find_changes(
    source: &Source<'_>,
    notes: &SeriesNotes<'_>,
    blocks: &BlockSink<'_>,
) -> Result<Option<(Changes, KnownDirectory)>> {
    // The backends of a file change without a trace in the tree.
    if blocks.ignores_target_blocks || source.backend.is_some() || source.top.is_frozen() {
        return Ok(None);
    }

    let previous = notes.previous(blocks.target, &blocks.index)?;
    let Some(previous) = previous.filter(|previous| previous.top.inode == Some(source.top.0))
    else {
        return Ok(None);
    };
    let Some((changes, top)) = (source.changes_since)(previous.sequence)? else { return Ok(None) };
    let known = KnownDirectory::read(source.catalog, &changes, top, &previous.top)?;
    Ok(known.map(|known| (changes, known)))
}

/// Stores the listings and directory nodes, and writes the files that may lack blocks to `pending`.
fn store_tree<'s>(
    source: &mut Source<'s>,
    options: &Options,
    blocks: &mut BlockSink<'_>,
    pending: &mut impl Write,
    progress: Progress<'_>,
) -> Result<StoredTree<'s>> {
    let Frozen { view, time: created, sequence, first_new_inode } = (source.freeze)()?;
    let exclusions = Exclusions::new(&view, source.top, &options.exclude, options.exclude_caches)?;
    let excludes = Excludes {
        patterns: exclusions.lines.clone(),
        caches: options.exclude_caches,
        metadata: options.without_metadata,
    };

    let notes = SeriesNotes::new(source.catalog, &source.path, &excludes)?;
    let (changes, known) = find_changes(source, &notes, blocks)?.unzip();
    blocks.load_indexes(known.is_some())?;

    let writer = TreeWriter {
        source: &mut *source,
        options,
        view,
        exclusions,
        notes: &notes,
        changes: changes.unwrap_or_default(),
        blocks,
        pending,
        summary: TreeSummary::default(),
    };
    let (StoredDirectory { entry: root, links, .. }, summary) = writer.walk(known, progress)?;

    let manifest = Manifest {
        format: FORMAT,
        id: new_id(source.volume, created),
        volume: source.volume.to_string(),
        path: source.path.clone(),
        folder: source.folder.clone(),
        backend: source.backend.as_ref().map(ToString::to_string),
        created,
        files: summary.totals.files,
        directories: summary.totals.directories,
        bytes: summary.totals.bytes,
        unreadable_files: 0,
        one_moment: true,
        schedule: options.schedule.clone(),
        sequence: Some(sequence),
        first_new_inode: Some(first_new_inode.0),
        excludes: Some(excludes),
        root,
    };
    Ok(StoredTree { manifest, links, summary, notes })
}

/// Returns `VOLUME-YYYYMMDD-HHMMSS-NONCE`, with the time in UTC.
fn new_id(volume: VolumeId, created: Timestamp) -> String {
    let time = jiff::Timestamp::from_second(created.seconds).unwrap_or_default();
    let nonce = uuid::Uuid::new_v4().simple().to_string();
    format!("{}{}-{}", id_prefix(volume), time.strftime("%Y%m%d-%H%M%S"), &nonce[..ID_NONCE_DIGITS])
}

/// Returns the start of the IDs of a volume's backups.
fn id_prefix(volume: VolumeId) -> String {
    let volume = volume.to_string();
    format!("{}-", &volume[volume.len().saturating_sub(ID_VOLUME_DIGITS)..])
}

/// Returns whether `text` starts as the ID of a backup does.
pub fn is_backup_id(text: &str) -> bool {
    text.split_once('-').is_some_and(|(volume, _)| {
        volume.len() == ID_VOLUME_DIGITS && volume.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

/// Returns whether the backup `id` was made of `volume`, even if its manifest is unreadable.
pub fn is_backup_of(id: &str, volume: VolumeId) -> bool {
    id.starts_with(&id_prefix(volume))
}

/// Deletes the cached indexes of parts that the target has not listed for a long time. They are not
/// deleted at once, because the user may alternate between several disks at the target's path.
fn trim_cache(cache: &Path, index: &Index) -> std::io::Result<()> {
    const MAX_UNSEEN_AGE: Duration = Duration::from_hours(400 * 24);
    /// The modification time of a cached index records when its part was last listed. It is
    /// renewed only at this interval, so that an idle disk can stay spun down.
    const RENEWAL_INTERVAL: Duration = Duration::from_hours(30 * 24);

    let now = SystemTime::now();
    let current_parts: HashSet<&str> = index.parts.iter().map(|part| stem(&part.name)).collect();
    for entry in std::fs::read_dir(cache)? {
        let entry = entry?;
        let age = now.duration_since(entry.metadata()?.modified()?).unwrap_or_default();
        let is_present = current_parts.contains(entry.file_name().to_string_lossy().as_ref());
        if is_present && age >= RENEWAL_INTERVAL {
            std::fs::File::open(entry.path())?.set_modified(now)?;
        } else if age >= MAX_UNSEEN_AGE {
            std::fs::remove_file(entry.path())?;
        }
    }

    Ok(())
}

/// Backs up `source`. A file whose content cannot be read is reported and does not stop the rest.
pub fn create(
    target: &Repository,
    mut source: Source<'_>,
    options: &Options,
    progress: Progress<'_>,
) -> Result<Created> {
    let lock = Lock::shared_when_free(target.store.as_ref(), progress)?;
    target.repair_config(OldConfig::Upgrade)?;
    target.repair_heads(HeadRepair::MissingCopies)?;
    // Without the private key, the indexes come from plain copies on this machine.
    let cache = (!target.can_read()).then_some(source.cache);
    let mut index = Index::unloaded(target)?;
    let unavailable_parts = index.suspect_unavailable(target)?;
    if let Some(cache) = cache {
        let prepared = std::fs::create_dir_all(cache).and_then(|()| trim_cache(cache, &index));
        prepared.map_err(BackupError::at(cache))?;
    }

    let is_first_backup = index.parts.is_empty();
    let max_part_bytes = options.split.unwrap_or(DEFAULT_PART_BYTES);
    let catalog = source.catalog;
    let new_writer = |kind| {
        PartWriter::new(target, kind, options.compression, max_part_bytes, cache)
            .with_catalog(catalog)
    };
    let mut blocks = BlockSink {
        target,
        catalog,
        index_cache: cache,
        index,
        deferred_parts: HashMap::new(),
        ignores_target_blocks: options.full,
        tree_writers: [new_writer(PartKind::Tree), new_writer(PartKind::Tree).for_second_copies()],
    };

    let mut pending = BufWriter::new(tempfile::spooled_tempfile(BATCH_BYTES));
    let StoredTree { mut manifest, links, summary, notes } =
        store_tree(&mut source, options, &mut blocks, &mut pending, progress)?;
    let mut pending = pending.into_inner().map_err(std::io::IntoInnerError::into_error)?;
    pending.rewind()?;

    let mut data_writer = new_writer(PartKind::Data);
    let unreadable =
        store_leaves(&mut source, &mut blocks, &mut pending, &mut data_writer, &summary, progress)?;

    let [first_copies, second_copies] = blocks.tree_writers;
    let written: [Written; 3] =
        [data_writer.finish()?, first_copies.finish()?, second_copies.finish()?];
    manifest.unreadable_files = unreadable.count;

    let fingerprint = hex(&cid::sha256(&serde_json::to_vec(&manifest.root)?));
    let had_all_blocks = unreadable.count == 0 && written.iter().all(|totals| totals.blocks == 0);

    // A backup that equals the earlier one gets no head of its own.
    let mut head_bytes = 0;
    if let Some((earlier_id, earlier_fingerprint)) = &options.unless_same_as
        && had_all_blocks
        && *earlier_fingerprint == fingerprint
        && target.has_head(earlier_id)?
    {
        manifest.id.clone_from(earlier_id);
    } else {
        failpoint::reach("backup.head.pending");
        lock.confirm()?;
        head_bytes = target.put_head(&manifest, links, options.compression)?;
        source.catalog.add_manifest(&manifest);
        if is_first_backup {
            source.catalog.complete_manifests(&[]);
        }
    }

    let new_parts: Vec<&String> = written.iter().flat_map(|totals| &totals.parts).collect();
    // The problems below a directory are found only by visiting it.
    let has_problems = unreadable.count + summary.long_names.count > 0;
    if let Some(sequence) = manifest.sequence.filter(|_| !has_problems && source.backend.is_none())
    {
        let earlier_parts = blocks.index.parts.iter().map(|part| &part.name);
        let parts = earlier_parts.chain(new_parts.iter().copied()).cloned().collect();
        let id = manifest.id.clone();
        notes.set_previous(&PreviousBackup { id, sequence, top: manifest.root, parts });
    }

    Ok(Created {
        id: manifest.id,
        path: manifest.path,
        folder: manifest.folder,
        cid: cid::text(&links.node.cid),
        files: manifest.files,
        directories: manifest.directories,
        bytes: manifest.bytes,
        new_parts: new_parts.len() as u64,
        new_blocks: written.iter().map(|totals| totals.blocks).sum(),
        written_bytes: head_bytes + written.iter().map(|totals| totals.bytes).sum::<u64>(),
        encrypted: target.is_encrypted(),
        unknown_parts: blocks.index.unknown,
        unavailable_parts,
        unreadable,
        excluded: summary.totals.excluded,
        long_names: summary.long_names,
        fingerprint,
        unchanged: head_bytes == 0,
        locked_until: None,
    })
}
