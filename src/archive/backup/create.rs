//! Creates a backup in two phases.
//!
//! Each directory is stored twice over: as a `UnixFS` node, and as a listing.
//!
//! The first phase ([`TreeWriter`]) walks one frozen view of the metadata, stores each directory's
//! node and listing, and queues the files in a temporary file. The second ([`store_leaves`]) reads
//! those files and stores the leaves that the target lacks. The head is written last, so an
//! interrupted backup is never listed.

mod exclusions;
mod leaves;
pub mod plaintext;

use std::collections::HashSet;
use std::io::{BufWriter, Read, Seek, Write};
use std::path::Path;
use std::time::{Duration, SystemTime};

use cairnfs_base::content::{
    DirectoryEntry, Link, Load, Profile, build_directory, escape_name, import_file, leaf, symlink,
};
use cairnfs_base::runtime::failpoint;
use cairnfs_base::types::{
    BackendId, Block, Cid, FileKind, Ino, Name, Timestamp, VolumeId, cid, hex, printable_path,
};
use cairnfs_metadata::{InodeRecord, TreeView};
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};
use tempfile::SpooledTempFile;

use self::exclusions::Exclusions;
pub use self::exclusions::check_excludes;
use self::leaves::store_leaves;
use super::Progress;
use super::browse::catalog::Catalog;
use super::codec::Compression;
use super::error::{BackupError, Message, Result};
use super::heads::{DirectoryLinks, HeadRepair};
use super::index::{Index, PartKind, RebuiltIndexes};
use super::lock::Lock;
use super::manifest::{Entry, Excludes, FORMAT, Manifest, PERMISSION_BITS, Problems, join};
use super::part_writer::{DEFAULT_PART_BYTES, PartWriter, Written};
use super::patterns::CACHE_TAG;
use super::repository::{OldConfig, Repository, stem};

/// The smallest allowed [`Options::split`]. A part must hold a block of the maximum size.
pub const MIN_SPLIT: u64 = 4 << 20;
/// Bytes of leaves that pass from the reading to the compressing thread at a time.
const BATCH_BYTES: usize = 2 << 20;
/// Size above which an unfinished listing moves to a temporary file.
const LISTING_IN_MEMORY: usize = 64 << 10;
/// The longest name that Linux filesystems take.
const MAX_NAME_BYTES: usize = 255;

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
    pub top: Ino,
    /// Include only the files that have a good copy on this backend.
    pub backend: Option<BackendId>,
    /// A directory for the indexes of a target that cannot be decrypted here.
    pub cache: &'s Path,
    /// The volume's record of the target, which learns about the new backup.
    pub catalog: &'s Catalog,
    /// Freezes the metadata at one moment.
    pub freeze: &'s dyn Fn() -> Result<Frozen<'s>>,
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

/// A file whose content is still to be stored.
#[derive(Serialize, Deserialize)]
struct PendingFile {
    path: String,
    cid: String,
    size: u64,
}

impl PendingFile {
    fn write(out: &mut impl Write, path: &[u8], root: &Cid, size: u64) -> Result<()> {
        let path = String::from_utf8_lossy(path).into_owned();
        write_line(out, &Self { path, cid: cid::text(root), size })
    }
}

/// The result of the first phase of a backup, which stores the directory tree.
struct StoredTree {
    manifest: Manifest,
    /// The links to the top directory.
    links: DirectoryLinks,
    summary: TreeSummary,
}

/// A directory whose node and listing have been stored.
struct StoredDirectory {
    /// The directory's entry for the listing of its parent.
    entry: Entry,
    links: DirectoryLinks,
}

/// The counts and findings of the walk of the directory tree.
#[derive(Default)]
struct TreeSummary {
    /// Number of names other than directories.
    files: u64,
    directories: u64,
    /// Sum of the file sizes.
    bytes: u64,
    /// Size of the files that are known to be in the target already.
    stored_bytes: u64,
    /// Number of excluded paths. A directory counts once.
    excluded: u64,
    /// The paths whose escaped names exceed [`MAX_NAME_BYTES`].
    long_names: Problems,
}

/// Decides which blocks the target lacks, and stores the tree blocks among them. Tree blocks are
/// directory nodes, listings and the interior nodes of files.
struct BlockSink<'t> {
    index: Index,
    /// Whether the target's blocks are ignored, as in [`Options::full`].
    ignores_target_blocks: bool,
    /// The writers of the first and the second copy of each tree block. Many files depend on such
    /// a block, so two parts hold it.
    tree_writers: [PartWriter<'t>; 2],
}

impl BlockSink<'_> {
    /// Returns whether the target or this backup already has an intact copy of a block.
    fn has(&self, id: &Cid) -> Result<bool> {
        Ok(self.intact_copies(id)? > 0 || self.index.has_seen(id)?)
    }

    /// Returns the number of the target's parts that hold a block and can be relied on. For a full
    /// backup, which reuses nothing, it is zero.
    fn intact_copies(&self, id: &Cid) -> Result<usize> {
        if self.ignores_target_blocks {
            return Ok(0);
        }
        let holders = self.index.holders(id)?;
        Ok(holders.into_iter().filter(|&number| !self.index.parts[number].suspect).count())
    }

    /// Stores as many copies of a tree block as the target needs to have two intact ones.
    fn store_tree_block(&mut self, block: Block) -> Result<()> {
        let intact_copies = self.intact_copies(&block.cid)?;
        if intact_copies < self.tree_writers.len() && self.index.mark_seen(&block.cid)? {
            for writer in &mut self.tree_writers[intact_copies..] {
                writer.push(&block)?;
            }
        }
        Ok(())
    }
}

/// A directory whose children are being visited. It collects its node and its listing.
struct OpenDirectory {
    ino: Ino,
    path: Vec<u8>,
    entry: Entry,
    /// Whether all children except `CACHEDIR.TAG` are excluded.
    is_cache: bool,
    /// The last name that was read from the metadata. The next page starts after it.
    last_name: Option<Name>,
    /// The children that have been read from the metadata, but not visited yet.
    page: std::vec::IntoIter<(Name, Ino)>,
    /// The links for the directory's `UnixFS` node.
    links: Vec<DirectoryEntry>,
    /// One line of JSON for each child that has been added.
    listing: BufWriter<SpooledTempFile>,
}

impl OpenDirectory {
    fn new(ino: Ino, path: Vec<u8>, entry: Entry, is_cache: bool) -> Self {
        let listing = BufWriter::new(tempfile::spooled_tempfile(LISTING_IN_MEMORY));
        let page = Vec::new().into_iter();
        Self { ino, path, entry, is_cache, last_name: None, page, links: Vec::new(), listing }
    }

    /// Returns the next child, and reads another page from the metadata if necessary.
    fn next_child(&mut self, view: &TreeView<'_>) -> Result<Option<(Name, Ino)>> {
        if self.page.len() == 0 {
            self.page = view.entries_after(self.ino, self.last_name.as_ref())?.into_iter();
            if let Some((last, _)) = self.page.as_slice().last() {
                self.last_name = Some(last.clone());
            }
        }
        Ok(self.page.next())
    }

    /// Adds a child to the listing, and to the `UnixFS` node if it has a `link`. Special files have
    /// none.
    fn add(&mut self, entry: &Entry, link: Option<Link>) -> Result<()> {
        if let Some(link) = link {
            self.links.push(DirectoryEntry { name: entry.name.clone(), link });
        }

        let mut line = Vec::new();
        write_line(&mut line, entry)?;
        if line.len() as u64 > super::reader::MAX_ENTRY_BYTES {
            let path = printable_path(&join(&self.path, entry.name.as_bytes()));
            return Err(BackupError::Blocked(Message::with_hint(
                format!("/{path} has too many extended attributes for a backup"),
                "remove some, or exclude it",
            )));
        }
        Ok(self.listing.write_all(&line)?)
    }

    /// Stores the directory's node and listing.
    fn finish(self, source: &Source<'_>, blocks: &mut BlockSink<'_>) -> Result<StoredDirectory> {
        let mut listing = self.listing.into_inner().map_err(std::io::IntoInnerError::into_error)?;
        let is_small = listing.stream_position()? <= LISTING_IN_MEMORY as u64;
        listing.rewind()?;

        let mut sink = |cid, data| Ok(blocks.store_tree_block(Block { cid, data })?);
        let node = build_directory(&source.profile, self.links, &mut sink)?;
        let link = if is_small {
            // A small listing is one leaf. `import_file` would give the same CID, but would
            // allocate a buffer of the full leaf size for every directory.
            let mut text = Vec::new();
            listing.read_to_end(&mut text)?;
            let (link, _) = leaf(&Profile::UNIXFS_V1_2025, &text);
            sink(link.cid, text.into())?;
            link
        } else {
            import_file(&Profile::UNIXFS_V1_2025, &mut listing, &mut sink)?
        };

        listing.rewind()?;
        source.catalog.add_listing(&link.cid, listing);

        let entry = Entry {
            cid: Some(cid::text(&node.cid)),
            listing: Some(cid::text(&link.cid)),
            ..self.entry
        };
        Ok(StoredDirectory { entry, links: DirectoryLinks { node, listing: link } })
    }
}

fn write_line(out: &mut impl Write, record: &impl Serialize) -> Result<()> {
    serde_json::to_writer(&mut *out, record)?;
    Ok(out.write_all(b"\n")?)
}

/// Returns the listing entry of an inode, with its size and CIDs still unset. See
/// [`Options::without_metadata`] for the last argument.
fn listing_entry(
    view: &TreeView<'_>,
    name: &[u8],
    ino: Ino,
    inode: &InodeRecord,
    without_metadata: bool,
) -> Result<Entry> {
    let is_directory = inode.kind == FileKind::Directory;
    let xattrs = if inode.has_xattrs && !without_metadata { view.xattrs(ino)? } else { Vec::new() };
    Ok(Entry {
        name: escape_name(name),
        kind: inode.kind,
        mode: inode.mode & PERMISSION_BITS,
        uid: inode.uid,
        gid: inode.gid,
        atime: inode.atime,
        mtime: inode.mtime,
        inode: Some(ino.in_tree_of(Ino::ROOT).0),
        size: 0,
        rdev: inode.rdev,
        cid: None,
        listing: None,
        target: escape_name(&inode.target),
        link: (!is_directory && inode.nlink > 1).then_some(ino.0),
        xattrs: xattrs
            .iter()
            .map(|(name, data)| (escape_name(name), BASE64.encode(data)))
            .collect(),
        policy: if without_metadata { String::new() } else { inode.policy.clone() },
        quota: if is_directory && !without_metadata {
            view.quota(ino)?.unwrap_or_default()
        } else {
            String::new()
        },
        backends: Vec::new(),
        origin: view.origin(ino, inode)?,
        block_file: match inode.content {
            Some(root) if is_directory => Some((cid::text(&root), view.content(&root)?.size)),
            _ => None,
        },
    })
}

/// Stores the node of an empty file or a symbolic link. A special file has none.
fn store_small_node(
    profile: &Profile,
    blocks: &mut BlockSink<'_>,
    inode: &InodeRecord,
    path: &[u8],
) -> Result<Option<Link>> {
    let (link, data) = match inode.kind {
        FileKind::File if inode.size > 0 => {
            return Err(BackupError::BlockedByDamage(Message::with_hint(
                format!("/{} has {} bytes, but no content", printable_path(path), inode.size),
                "run `cairn fsck`",
            )));
        }
        FileKind::File => {
            let (link, data) = leaf(profile, &[]);
            (link, data.unwrap_or_default())
        }
        FileKind::Symlink => symlink(profile, &inode.target),
        _ => return Ok(None),
    };
    blocks.store_tree_block(Block { cid: link.cid, data })?;
    Ok(Some(link))
}

/// Walks the source directory depth first, and stores the node and the listing of each directory.
struct TreeWriter<'a, 's, 't, W> {
    source: &'a mut Source<'s>,
    options: &'a Options,
    /// The metadata at the moment that the backup shows.
    view: TreeView<'s>,
    exclusions: Exclusions,
    blocks: &'a mut BlockSink<'t>,
    /// Receives a [`PendingFile`] for each file whose blocks the target may lack.
    pending: &'a mut W,
    summary: TreeSummary,
}

impl<W: Write> TreeWriter<'_, '_, '_, W> {
    /// Stores the whole tree.
    fn walk(&mut self, progress: Progress<'_>) -> Result<StoredDirectory> {
        let top = self.source.top;
        let inode = self.view.inode(top)?;
        let entry = listing_entry(&self.view, b"", top, &inode, self.options.without_metadata)?;
        let mut current = self.open_directory(top, Vec::new(), entry)?;
        let mut parents: Vec<OpenDirectory> = Vec::new();

        loop {
            progress("files listed", self.summary.files, None)?;
            if let Some((name, ino)) = current.next_child(&self.view)? {
                if let Some(subdirectory) = self.visit_child(&mut current, &name, ino)? {
                    parents.push(std::mem::replace(&mut current, subdirectory));
                }
            } else {
                let stored = self.close_directory(current)?;
                let Some(parent) = parents.pop() else { return Ok(stored) };
                current = parent;
                current.add(&stored.entry, Some(stored.links.node))?;
            }
        }
    }

    fn open_directory(&mut self, ino: Ino, path: Vec<u8>, entry: Entry) -> Result<OpenDirectory> {
        let is_cache = self.exclusions.is_cache(&self.view, ino, self.source.load)?;
        Ok(OpenDirectory::new(ino, path, entry, is_cache))
    }

    /// Stores a directory whose children have all been visited.
    fn close_directory(&mut self, directory: OpenDirectory) -> Result<StoredDirectory> {
        self.summary.directories += 1;
        // An imported directory has a hidden file with its original blocks.
        if let Some(file) = directory.entry.data() {
            PendingFile::write(self.pending, &directory.path, &file.node_cid()?, file.size)?;
        }
        directory.finish(self.source, self.blocks)
    }

    /// Adds a child to `parent`, unless it is excluded. A subdirectory is opened and returned
    /// instead, because its CID is known only after its own children have been visited.
    fn visit_child(
        &mut self,
        parent: &mut OpenDirectory,
        name: &Name,
        ino: Ino,
    ) -> Result<Option<OpenDirectory>> {
        let name = name.as_bytes();
        let inode = self.view.inode(ino)?;
        let path = join(&parent.path, name);
        let is_directory = inode.kind == FileKind::Directory;
        let is_cache_content = parent.is_cache && name != CACHE_TAG;
        if is_cache_content || self.exclusions.patterns.matches(&path, is_directory) {
            self.summary.excluded += 1;
            return Ok(None);
        }

        let entry = listing_entry(&self.view, name, ino, &inode, self.options.without_metadata)?;
        if entry.name.len() > MAX_NAME_BYTES {
            self.summary.long_names.add(&path, "its escaped name has more than 255 bytes");
        }

        if is_directory {
            return self.open_directory(ino, path, entry).map(Some);
        }
        self.add_file(parent, &path, &inode, entry)?;
        Ok(None)
    }

    /// Adds a child that is not a directory to `parent`, and queues its content. A backup of one
    /// backend leaves out the files of which that backend has no good copy.
    fn add_file(
        &mut self,
        parent: &mut OpenDirectory,
        path: &[u8],
        inode: &InodeRecord,
        mut entry: Entry,
    ) -> Result<()> {
        let link = match (inode.kind, inode.content) {
            // For a file that is a single leaf, the inode's size is enough. This saves the random
            // read of the content record, which holds the sizes and the replicas of a DAG.
            (FileKind::File, Some(root))
                if root.codec() == cid::RAW && self.source.backend.is_none() =>
            {
                entry.size = inode.size;
                if self.blocks.has(&root)? {
                    self.summary.stored_bytes += inode.size;
                } else {
                    PendingFile::write(self.pending, path, &root, inode.size)?;
                }
                Some(Link { cid: root, size: inode.size, tsize: inode.size })
            }
            (FileKind::File, Some(root)) => {
                let content = self.view.content(&root)?;
                if let Some(backend) = &self.source.backend {
                    if content.good_copies().all(|copy| copy.backend != *backend) {
                        return Ok(());
                    }
                    if !self.options.without_metadata {
                        entry.backends =
                            content.good_copies().map(|copy| copy.backend.to_string()).collect();
                    }
                }

                entry.size = content.size;
                PendingFile::write(self.pending, path, &root, entry.size)?;
                Some(Link { cid: root, size: content.size, tsize: content.tsize })
            }
            _ => store_small_node(&self.source.profile, self.blocks, inode, path)?,
        };

        entry.cid = link.map(|link| cid::text(&link.cid));
        self.summary.files += 1;
        self.summary.bytes += entry.size;
        parent.add(&entry, link)
    }
}

/// Stores the listings and directory nodes, and writes the files that may lack blocks to `pending`.
fn store_tree(
    source: &mut Source<'_>,
    options: &Options,
    blocks: &mut BlockSink<'_>,
    pending: &mut impl Write,
    progress: Progress<'_>,
) -> Result<StoredTree> {
    let Frozen { view, time: created, sequence, first_new_inode } = (source.freeze)()?;
    let exclusions = Exclusions::new(&view, source.top, &options.exclude, options.exclude_caches)?;
    let excludes = Excludes {
        patterns: exclusions.lines.clone(),
        caches: options.exclude_caches,
        metadata: options.without_metadata,
    };

    let summary = TreeSummary::default();
    let mut writer = TreeWriter { source, options, view, exclusions, blocks, pending, summary };
    let StoredDirectory { entry: root, links } = writer.walk(progress)?;
    let TreeWriter { source, summary, .. } = writer;

    let manifest = Manifest {
        format: FORMAT,
        id: new_id(source.volume, created),
        volume: source.volume.to_string(),
        path: source.path.clone(),
        backend: source.backend.as_ref().map(ToString::to_string),
        created,
        files: summary.files,
        directories: summary.directories,
        bytes: summary.bytes,
        unreadable_files: 0,
        one_moment: true,
        schedule: options.schedule.clone(),
        sequence: Some(sequence),
        first_new_inode: Some(first_new_inode.0),
        excludes: Some(excludes),
        root,
    };
    Ok(StoredTree { manifest, links, summary })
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
    let mut index = Index::load_with_cache(target, cache, RebuiltIndexes::Store)?;
    let unavailable_parts = index.suspect_unavailable(target)?;
    if let Some(cache) = cache {
        let prepared = std::fs::create_dir_all(cache).and_then(|()| trim_cache(cache, &index));
        prepared.map_err(BackupError::at(cache))?;
    }

    let is_first_backup = index.parts.is_empty();
    let max_part_bytes = options.split.unwrap_or(DEFAULT_PART_BYTES);
    let new_writer =
        |kind| PartWriter::new(target, kind, options.compression, max_part_bytes, cache);
    let mut blocks = BlockSink {
        index,
        ignores_target_blocks: options.full,
        tree_writers: [
            new_writer(PartKind::Tree).with_catalog(source.catalog),
            new_writer(PartKind::Tree).for_second_copies(),
        ],
    };

    let mut pending = BufWriter::new(tempfile::spooled_tempfile(BATCH_BYTES));
    let StoredTree { mut manifest, links, summary } =
        store_tree(&mut source, options, &mut blocks, &mut pending, progress)?;
    let mut pending = pending.into_inner().map_err(std::io::IntoInnerError::into_error)?;
    pending.rewind()?;

    let mut data_writer = new_writer(PartKind::Data).with_catalog(source.catalog);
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

    Ok(Created {
        id: manifest.id,
        path: manifest.path,
        cid: cid::text(&links.node.cid),
        files: manifest.files,
        directories: manifest.directories,
        bytes: manifest.bytes,
        new_parts: written.iter().map(|totals| totals.parts).sum(),
        new_blocks: written.iter().map(|totals| totals.blocks).sum(),
        written_bytes: head_bytes + written.iter().map(|totals| totals.bytes).sum::<u64>(),
        encrypted: target.is_encrypted(),
        unknown_parts: blocks.index.unknown,
        unavailable_parts,
        unreadable,
        excluded: summary.excluded,
        long_names: summary.long_names,
        fingerprint,
        unchanged: head_bytes == 0,
        locked_until: None,
    })
}
