//! Walks the directory tree in an archive. Entries are streamed to the caller, so memory does not
//! grow with their number.
//!
//! [`Tree::walk`] turns the `UnixFS` nodes, and the metadata tables if the archive has them, into a
//! series of [`Step`]s, which [`crate::copy::car`] passes on to the sink of an import or extraction.
//!
//! The *top* is the root of the resulting tree. An archive can have several roots. With a node's
//! origin and a directory's block file, the volume can serve the same CIDs again. When salvaging a
//! damaged archive, the walk reports unreadable entries as lost and continues.

use std::cell::Cell;
use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use cairnfs_base::content::{
    ContentError, DirectoryEntry, Node, Profile, Sink, ipld, measure_file, parse_node,
    read_present_shards, unescape_name,
};
use cairnfs_base::types::{Cid, FileKind, Ino, Name, Timestamp, cid, printable};
use cairnfs_metadata::Origin;

use super::error::ArchiveError;
use super::import::Archive;
use super::limits::{MAX_PENDING, too_many_pending};
use super::metadata::{self, Metadata};
use super::metadata_db::{CreatedNode, Lookup, MetadataDb};
use super::node::{ImportContent, ImportNode};
use super::origin::{self, DirectoryOrigin, FinishedDirectory};
use super::scan::preambles::LeadingMetadata;
use crate::copy::path::TreePath;

/// Longest target of a symbolic link (Linux `PATH_MAX`, its NUL not counted).
const MAX_TARGET_BYTES: usize = 4095;
/// Maximum decoded nodes cached, for trees that repeat them.
const MAX_CACHED_NODES: usize = 4096;
/// The hint for a DAG that cannot become a directory tree.
const AS_CAR_HINT: &str = "`--as-car` stores the DAG as one file, with its CID";
/// The note for an archive whose metadata does not describe the tree that is created.
const UNAPPLIED_METADATA_NOTE: &str = "an archive's modes, owners and times are not applied beside \
    other trees, to a subtree or to a CAR file, so the files are private; read that archive alone and \
    without options to keep them";
/// Maximum notes collected.
const MAX_NOTES: usize = 100;
/// A directory may remember one name hash for this many blocks of the archive's block limit.
const BLOCKS_PER_NAME_HASH: u64 = 4;
/// The characters from the end of the root CID that are appended to `lost+found`.
const LOST_AND_FOUND_SUFFIX_CHARS: usize = 6;
/// The bits of a mode without the file type.
const PERMISSION_BITS: u32 = 0o7777;

/// One step in creating a tree. Nodes are identified by the ids that the visitor returned.
pub enum Step {
    /// Creates a node, with its parent directory and name unless it is the root. `dag` is the root
    /// of a DAG without files, if the node is the CAR file of one. A directory has no `origin` yet.
    Make {
        place: Option<(u64, Name)>,
        path: TreePath,
        node: ImportNode,
        dag: Option<Cid>,
        origin: Option<Origin>,
    },
    /// Adds a hard link to the existing `node`, which was created from `original`.
    Link {
        parent: u64,
        name: Name,
        path: TreePath,
        node: u64,
        original: ImportNode,
        dag: Option<Cid>,
    },
    /// Reports an entry that is left out because the archive is damaged.
    Lost { path: TreePath, reason: String },
    /// A directory has all of its entries, so its times can be set. If it keeps its CID, `origin`
    /// has that, and the block file of its own nodes.
    Filled {
        node: u64,
        path: TreePath,
        atime: Option<Timestamp>,
        mtime: Option<Timestamp>,
        origin: Option<(Origin, Option<ImportContent>)>,
    },
}

impl Step {
    /// Returns whether the step creates a name.
    pub fn is_entry(&self) -> bool {
        matches!(self, Self::Make { .. } | Self::Link { .. })
    }
}

/// Executes a step. The returned id is used only for [`Step::Make`].
pub type Visit<'v> = dyn FnMut(Step) -> Result<u64, ArchiveError> + 'v;

/// The directory tree of an archive that has passed the limits on expansion.
pub struct Tree<'a> {
    archive: &'a Archive,
    metadata: Option<Metadata>,
    /// Why the metadata of a damaged archive is unreadable. An unreadable second root is assumed to
    /// have been the metadata.
    metadata_damage: Option<String>,
    /// Each root becomes one file, a CAR of its DAG.
    as_car: bool,
    /// The number of distinct CAR files in the last walk.
    car_files: Cell<u64>,
}

impl<'a> Tree<'a> {
    /// Checks the limits and reads the metadata, if the archive has any.
    pub fn of(archive: &'a Archive) -> Result<Self, ArchiveError> {
        archive.check_limits()?;
        let tree = Self { as_car: false, ..Self::as_car(archive) };
        let metadata = match (archive.leading_metadata(), archive.roots()) {
            (LeadingMetadata::Tables(root), _) => metadata::find(archive, &root),
            (LeadingMetadata::Lost, _) => {
                let damage = "the first block, which would link to them, is damaged";
                return Ok(Self { metadata_damage: Some(damage.into()), ..tree });
            }
            (_, [_, second]) => metadata::find(archive, second),
            _ => Ok(None),
        };

        match metadata {
            Err(error) if archive.salvages() && error.is_damage() => {
                Ok(Self { metadata_damage: Some(error.to_string()), ..tree })
            }
            metadata => Ok(Self { metadata: metadata?, ..tree }),
        }
    }

    /// Treats each root as a DAG without files. Nothing is expanded, so no limit applies.
    pub fn as_car(archive: &'a Archive) -> Self {
        Self {
            archive,
            metadata: None,
            metadata_damage: None,
            as_car: true,
            car_files: Cell::default(),
        }
    }

    pub fn car_files(&self) -> u64 {
        self.car_files.get()
    }

    pub fn archive(&self) -> &Archive {
        self.archive
    }

    /// Returns the path under which an entry is listed and extracted. The top is the destination
    /// itself if it is a directory, and is named by its CID otherwise.
    pub fn file_path(&self, path: &TreePath, kind: FileKind) -> Vec<u8> {
        let path = path.to_bytes();
        let is_top = path.is_empty();
        match self.archive.wide_roots().first() {
            Some(root) if is_top && kind != FileKind::Directory => root.to_string().into_bytes(),
            _ => path,
        }
    }

    /// Like [`Self::walk`], for a caller that stores no block.
    pub fn walk_files(&self, visit: &mut Visit<'_>) -> Result<Vec<String>, ArchiveError> {
        self.walk(None, Some(&mut |_, _| Ok(())), visit)
    }

    /// Visits every step, each directory before its entries. Content that was built with
    /// `destination_profile` gets an empty profile name. Returns notes on disagreements between the
    /// metadata and the tree.
    ///
    /// `sink` receives the blocks of block files, which the archive itself lacks. Without it, the
    /// steps have no origins, and a DAG that is not `UnixFS` is an error.
    pub fn walk(
        &self,
        destination_profile: Option<&Profile>,
        sink: Option<&mut Sink<'_>>,
        visit: &mut Visit<'_>,
    ) -> Result<Vec<String>, ArchiveError> {
        let tables = self.metadata.as_ref().map(|metadata| &metadata.tables);
        let has_metadata = self.metadata_damage.is_some() || metadata::is_present(self.archive);
        let mut walk = Walk {
            archive: self.archive,
            has_metadata,
            destination_profile: destination_profile.map(|profile| profile.name),
            metadata_rows: tables.map(MetadataDb::lookup).transpose()?,
            visit,
            sink,
            as_car: self.as_car,
            car_files: 0,
            car_block_budget: self.archive.dag_stats().max_entries(),
            stack: Vec::new(),
            node_cache: HashMap::new(),
            notes: Vec::new(),
        };

        let top = match (self.archive.roots(), tables) {
            ([root] | [root, _], Some(tables)) => walk.create_top(root, Some(tables.top)),
            ([root] | [root, _], None) if self.metadata_damage.is_some() => {
                walk.create_top(root, None)
            }
            ([root], None) => {
                if has_metadata {
                    walk.add_note(|| UNAPPLIED_METADATA_NOTE.to_owned());
                }
                walk.create_top(root, None)
            }
            (roots, _) => walk.create_top_with_roots(roots).map(Some),
        }?;

        if let Some(damage) = &self.metadata_damage {
            let reason = format!(
                "the modes, owners, times and hard links are lost, so the files are private: \
                 {damage}"
            );
            walk.emit(Step::Lost { path: TreePath::default(), reason })?;
        }

        if let Some(top) = top
            && !self.archive.orphans().is_empty()
        {
            walk.create_lost_and_found(top, self.archive.orphans())?;
        }

        while let Some(dir) = walk.stack.pop() {
            walk.create_entries(&dir)?;
        }
        self.car_files.set(walk.car_files);
        Ok(walk.notes)
    }
}

/// A directory whose entries have not been created yet.
struct PendingDirectory {
    node: u64,
    path: TreePath,
    cid: Cid,
    /// The directory's inode in the metadata tables.
    ino: Option<Ino>,
    atime: Option<Timestamp>,
    mtime: Option<Timestamp>,
}

/// The state of a directory whose entries are being created.
#[derive(Default)]
struct Listing {
    /// The hashes of the names so far, to detect duplicates.
    name_hashes: HashSet<u128>,
    /// Collects the entries and nodes from which the directory's origin is built.
    origin: DirectoryOrigin,
    /// Something was left out, so the directory no longer has its original CID.
    is_incomplete: bool,
}

/// A node as its block describes it, before the metadata tables are applied.
#[derive(Clone)]
struct DecodedNode {
    cid: Cid,
    node: ImportNode,
    /// The node's origin. A directory has none yet, and a file whose content has `cid` needs none.
    origin: Option<Origin>,
}

/// What a DAG becomes.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Form {
    /// The node that its root describes, or a CAR file if that is not `UnixFS`.
    Unpacked,
    /// One file, a CAR of the DAG.
    CarFile,
}

/// Returns a directory that only its owner can enter, for files whose permissions are unknown.
fn private_directory() -> ImportNode {
    ImportNode::of(FileKind::Directory).into_private()
}

fn checked_root_name(text: String) -> Result<Name, ArchiveError> {
    Name::new(text.as_bytes()).map_err(|error| {
        ArchiveError::Unusable(format!("cannot use root {text} as a name: {error}"))
    })
}

/// The state of one [`Tree::walk`].
struct Walk<'a, 'v, 's> {
    archive: &'a Archive,
    /// The archive has metadata, even if that is damaged or does not apply. Any node may then have
    /// been private, so one without a matching row is made private.
    has_metadata: bool,
    /// The name of the profile that the destination uses.
    destination_profile: Option<&'static str>,
    /// The queries on the metadata tables, if the archive has them.
    metadata_rows: Option<Lookup<'a>>,
    visit: &'a mut Visit<'v>,
    sink: Option<&'a mut Sink<'s>>,
    /// Each root becomes one file, a CAR of its DAG.
    as_car: bool,
    /// The number of CAR files built so far.
    car_files: u64,
    /// The number of blocks that may still go into CAR files.
    car_block_budget: u64,
    stack: Vec<PendingDirectory>,
    /// A cache of decoded nodes, with at most [`MAX_CACHED_NODES`] entries.
    node_cache: HashMap<(Cid, Form), DecodedNode>,
    notes: Vec<String>,
}

impl Walk<'_, '_, '_> {
    /// Returns whether the walk may leave out the entry that has caused `error`, and continue.
    fn can_skip(&self, error: &ArchiveError) -> bool {
        self.archive.salvages() && (error.is_damage() || matches!(error, ArchiveError::Unusable(_)))
    }

    /// Reports the entry at `path` as lost, or returns the error if it cannot be skipped.
    fn skip(&mut self, path: TreePath, error: ArchiveError) -> Result<(), ArchiveError> {
        let reason = match error {
            _ if !self.can_skip(&error) => return Err(error),
            ArchiveError::Missing(id) | ArchiveError::Content(ContentError::Missing(id)) => {
                format!("block {id} is damaged or missing")
            }
            ArchiveError::Unusable(reason) => reason,
            other => other.to_string(),
        };
        self.emit(Step::Lost { path, reason }).map(drop)
    }

    /// Creates a `lost+found` directory in `parent` that contains the orphaned subtrees.
    fn create_lost_and_found(&mut self, parent: u64, orphans: &[Cid]) -> Result<(), ArchiveError> {
        // The tree may already contain the `lost+found` of an earlier salvage, hence the suffix.
        let root = self.archive.roots().first().map(cid::text).unwrap_or_default();
        let suffix = &root[root.len().saturating_sub(LOST_AND_FOUND_SUFFIX_CHARS)..];
        let name = checked_root_name(format!("lost+found-{suffix}"))?;
        let path = TreePath::default().join(name.as_bytes());
        self.add_note(|| format!("what has lost its directory is in {name:?}, named by its CID"));

        let place = Some((parent, name));
        let node = private_directory();
        let directory =
            self.emit(Step::Make { place, path: path.clone(), node, dag: None, origin: None })?;
        self.create_roots(directory, &path, orphans)
    }

    /// Creates a top directory that contains each of `roots`, and returns it.
    fn create_top_with_roots(&mut self, roots: &[Cid]) -> Result<u64, ArchiveError> {
        let mut node = ImportNode::of(FileKind::Directory);
        if self.has_metadata {
            node = private_directory();
            self.add_note(|| UNAPPLIED_METADATA_NOTE.to_owned());
        }

        let path = TreePath::default();
        let top = self.emit(Step::Make {
            place: None,
            path: path.clone(),
            node,
            dag: None,
            origin: None,
        })?;
        self.create_roots(top, &path, roots)?;
        Ok(top)
    }

    /// Creates each distinct root in the directory at `path`, named by its CID.
    fn create_roots(
        &mut self,
        directory: u64,
        path: &TreePath,
        roots: &[Cid],
    ) -> Result<(), ArchiveError> {
        let mut seen = HashSet::new();
        for root in roots.iter().filter(|root| seen.insert(*root)) {
            let name = checked_root_name(self.archive.original_cid(root).to_string())?;
            let path = path.join(name.as_bytes());
            let ino = None;
            match self.decode(root, ino) {
                Ok(decoded) => {
                    self.create_node(Some((directory, name)), path, decoded, ino)?;
                }
                Err(error) => self.skip(path, error)?,
            }
        }
        Ok(())
    }

    /// Creates the top, and returns it if it is a directory. `ino` is its inode in the metadata.
    fn create_top(&mut self, root: &Cid, ino: Option<Ino>) -> Result<Option<u64>, ArchiveError> {
        let path = TreePath::default();
        let mut decoded = match self.decode(root, ino) {
            // The root is lost, but the orphans still need a directory to go into.
            Err(error) if !self.archive.orphans().is_empty() && self.can_skip(&error) => {
                let node = private_directory();
                let top = self.emit(Step::Make {
                    place: None,
                    path: path.clone(),
                    node,
                    dag: None,
                    origin: None,
                })?;
                return self.skip(path, error).map(|()| Some(top));
            }
            decoded => decoded?,
        };

        if let Some(metadata_rows) = &mut self.metadata_rows
            && let Some(ino) = ino
            && !metadata_rows.copy_attributes(ino, &mut decoded.node)?
        {
            return Err(ArchiveError::Unusable("its metadata describes another tree".into()));
        }

        let is_directory = decoded.node.kind == FileKind::Directory;
        let parent_and_name = None;
        let top = self.create_node(parent_and_name, path, decoded, ino)?;
        Ok(is_directory.then_some(top))
    }

    /// Passes a step to the visitor, unless the operation has been cancelled.
    fn emit(&mut self, step: Step) -> Result<u64, ArchiveError> {
        self.archive.allowance().proceed()?;
        (self.visit)(step)
    }

    /// Creates a node from the DAG. `ino` is its inode in the metadata tables.
    fn create_node(
        &mut self,
        parent_and_name: Option<(u64, Name)>,
        path: TreePath,
        decoded: DecodedNode,
        ino: Option<Ino>,
    ) -> Result<u64, ArchiveError> {
        let DecodedNode { cid, mut node, origin } = decoded;
        if self.has_metadata && ino.is_none() {
            node = node.into_private();
        }

        let is_directory = node.kind == FileKind::Directory;
        let atime = node.atime;
        let mtime = node.mtime;
        let dag = self.car_root(&node, cid);
        let origin = origin.filter(|_| self.sink.is_some());
        let make = Step::Make { place: parent_and_name, path: path.clone(), node, dag, origin };
        let node = self.emit(make)?;

        if let Some(metadata_rows) = &mut self.metadata_rows
            && let Some(ino) = ino
        {
            // Directories cannot be hard-linked, so store `None`, which matches no CID.
            let linkable_cid = if is_directory { None } else { Some(cid) };
            metadata_rows.set_created_node(ino, &CreatedNode { node, cid: linkable_cid })?;
        }

        if is_directory {
            if self.stack.len() as u64 >= MAX_PENDING {
                return Err(too_many_pending());
            }
            self.stack.push(PendingDirectory { node, path, cid, ino, atime, mtime });
        }
        Ok(node)
    }

    /// Returns `cid` if `node` is a CAR file that was built from the DAG under `cid`. Such a file
    /// is recognised by having a content root that is not in the archive.
    fn car_root(&self, node: &ImportNode, cid: Cid) -> Option<Cid> {
        let root = node.content.as_ref()?.link.cid;
        (root != cid && !self.archive.has(&root)).then_some(cid)
    }

    fn add_note(&mut self, text: impl FnOnce() -> String) {
        if self.notes.len() < MAX_NOTES {
            self.notes.push(text());
        }
    }

    /// Creates the entries of a directory. The tree is authoritative; metadata rows add attributes,
    /// hard links and the nodes that `UnixFS` cannot express.
    fn create_entries(&mut self, dir: &PendingDirectory) -> Result<(), ArchiveError> {
        let archive = self.archive;
        let mut listing = Listing::default();
        let mut missing_shard_error = None;
        let mut entry_error = None;

        let mut load = |id: &Cid| match archive.load_node(id) {
            Err(error @ ContentError::Missing(_)) if archive.salvages() => {
                missing_shard_error = Some(error);
                Ok(None)
            }
            loaded => loaded.map(Some),
        };

        let traversal = read_present_shards(&dir.cid, &mut load, &mut |entry| {
            self.create_entry(dir, &entry, &mut listing).map_err(|error| {
                // This error only stops the traversal; `entry_error` is the one reported.
                entry_error = Some(error);
                ContentError::Missing(dir.cid)
            })
        });

        if let Some(error) = entry_error {
            return Err(error);
        }

        let damage = traversal.err().or(missing_shard_error);
        let is_damaged = damage.is_some();
        if let Some(error) = damage {
            self.skip(dir.path.clone(), error.into())?;
        }

        self.create_special_files(dir, is_damaged)?;
        let keeps_its_cid = !is_damaged && !listing.is_incomplete;
        let mut kept_origin = None;
        if keeps_its_cid && let Some(sink) = &mut self.sink {
            let FinishedDirectory { origin, blocks } =
                listing.origin.finish(archive, &dir.cid, sink)?;
            kept_origin = Some((origin, blocks));
        }

        let PendingDirectory { node, atime, mtime, .. } = *dir;
        let path = dir.path.clone();
        self.emit(Step::Filled { node, path, atime, mtime, origin: kept_origin }).map(drop)
    }

    /// Returns the name of an entry. Fails if it is invalid, or if its hash is among the
    /// `name_hashes` of the directory's earlier entries.
    fn validate_name(
        &self,
        entry: &DirectoryEntry,
        name_hashes: &mut HashSet<u128>,
    ) -> Result<Name, ArchiveError> {
        let name = Name::new(unescape_name(&entry.name)).map_err(|error| {
            let truncated_name: String = entry.name.chars().take(Name::MAX_LEN).collect();
            ArchiveError::Unusable(format!(
                "cannot use the name `{}`: {error}; {AS_CAR_HINT}",
                printable(&truncated_name)
            ))
        })?;
        let hash = xxhash_rust::xxh3::xxh3_128(name.as_bytes());

        // The set stops growing at its memory limit. Creating a duplicate name fails later anyway.
        let max_hashes = self.archive.allowance().blocks / BLOCKS_PER_NAME_HASH;
        let within_budget = (name_hashes.len() as u64) < max_hashes;
        let is_repeated =
            if within_budget { !name_hashes.insert(hash) } else { name_hashes.contains(&hash) };
        if is_repeated {
            return Err(ArchiveError::Unusable(format!(
                "{name:?} occurs twice in a directory; {AS_CAR_HINT}"
            )));
        }
        Ok(name)
    }

    /// Creates one entry of `dir`, as a hard link if its inode has been created already.
    fn create_entry(
        &mut self,
        dir: &PendingDirectory,
        entry: &DirectoryEntry,
        listing: &mut Listing,
    ) -> Result<(), ArchiveError> {
        let name = match self.validate_name(entry, &mut listing.name_hashes) {
            Ok(name) => name,
            Err(error) => {
                listing.is_incomplete = true;
                return self.skip(dir.path.clone(), error);
            }
        };
        let path = dir.path.join(name.as_bytes());
        let matched_ino = match (&mut self.metadata_rows, dir.ino) {
            (Some(metadata_rows), Some(directory)) => {
                metadata_rows.match_entry(directory, &name)?
            }
            _ => None,
        };

        let cid = entry.link.cid;
        let mut decoded = match self.decode(&cid, matched_ino) {
            Ok(decoded) => decoded,
            Err(error) => {
                listing.is_incomplete = true;
                return self.skip(path, error);
            }
        };

        listing.origin.add_entry(&name, &cid);
        if decoded.origin.as_ref().is_some_and(|origin| origin.block.is_some()) {
            listing.origin.add_node(&cid);
        }

        let mut ino = None;
        if let Some(metadata_rows) = &mut self.metadata_rows
            && let Some(row_ino) = matched_ino
        {
            match metadata_rows.created_node(row_ino)? {
                // The inode already exists with the same content, so this name is a hard link.
                Some(created) if created.cid == Some(cid) => {
                    let mut original = decoded.node;
                    metadata_rows.copy_attributes(row_ino, &mut original)?;
                    let parent = dir.node;
                    let dag = self.car_root(&original, cid);
                    let link = Step::Link { parent, name, path, node: created.node, original, dag };
                    return self.emit(link).map(drop);
                }
                // The inode was created with other content, so this name cannot be a link to it.
                Some(_) => {}
                None => {
                    if metadata_rows.copy_attributes(row_ino, &mut decoded.node)? {
                        ino = Some(row_ino);
                    }
                }
            }
        }

        if ino.is_none() && dir.ino.is_some() {
            self.add_note(|| format!("{name:?} has no matching metadata, so it is private"));
        }
        self.create_node(Some((dir.node, name)), path, decoded, ino).map(drop)
    }

    /// Creates the FIFOs, sockets and devices of `dir`, which exist only in the metadata. Any other
    /// name that the tree lacks is skipped, or reported as lost if `is_damaged` says that part of
    /// the directory is damaged.
    fn create_special_files(
        &mut self,
        dir: &PendingDirectory,
        is_damaged: bool,
    ) -> Result<(), ArchiveError> {
        let parent = dir.node;
        let mut last_name = None;
        while let Some(metadata_rows) = &mut self.metadata_rows
            && let Some(directory) = dir.ino
            && let Some((name, ino)) =
                metadata_rows.next_unmatched(directory, last_name.as_ref())?
        {
            self.archive.allowance().proceed()?;
            last_name = Some(name.clone());
            let path = dir.path.join(name.as_bytes());
            match (metadata_rows.created_node(ino)?, metadata_rows.special_node(ino)?) {
                (Some(CreatedNode { node, cid: None }), Some(original)) => {
                    (self.visit)(Step::Link { parent, name, path, node, original, dag: None })?;
                }
                (None, Some(node)) => {
                    let place = Some((parent, name));
                    let node =
                        (self.visit)(Step::Make { place, path, node, dag: None, origin: None })?;
                    metadata_rows.set_created_node(ino, &CreatedNode { node, cid: None })?;
                }
                _ if is_damaged => {
                    let reason = "its directory entry is damaged or missing".to_owned();
                    (self.visit)(Step::Lost { path, reason })?;
                }
                _ => {
                    self.add_note(|| {
                        format!("{name:?} exists only in the metadata and is skipped")
                    });
                }
            }
        }

        Ok(())
    }

    /// Decodes the node that `id` refers to, and whose inode in the metadata tables is `ino`.
    ///
    /// A file that stores a DAG is exported as that DAG, which may itself be `UnixFS`. Only the
    /// file's row reveals this: it has other content, with the size of the DAG's CAR.
    fn decode(&mut self, id: &Cid, ino: Option<Ino>) -> Result<DecodedNode, ArchiveError> {
        if let Some(metadata_rows) = &mut self.metadata_rows
            && let Some(ino) = ino
            && self.sink.is_some()
            && let Some(size) = metadata_rows.size_of_other_content(ino, id)?
        {
            let car_file = self.decode_as(id, Form::CarFile)?;
            if car_file.node.content.as_ref().is_some_and(|content| content.link.size == size) {
                return Ok(car_file);
            }
        }

        self.decode_as(id, if self.as_car { Form::CarFile } else { Form::Unpacked })
    }

    fn decode_as(&mut self, id: &Cid, form: Form) -> Result<DecodedNode, ArchiveError> {
        if let Some(cached) = self.node_cache.get(&(*id, form)) {
            return Ok(cached.clone());
        }

        let archive = self.archive;
        let is_raw = id.codec() == cid::RAW && form == Form::Unpacked;
        // A raw block is always a file, so it need not be loaded.
        let block = if is_raw { Bytes::new() } else { archive.load(id)? };
        let decoded = if form == Form::CarFile || !ipld::is_unixfs(id, &block) {
            self.build_car_file(id)?
        } else {
            let node = if is_raw {
                ImportNode { content: self.content(id)?, ..ImportNode::of(FileKind::File) }
            } else {
                self.unixfs_node(id, parse_node(id, &block)?)?
            };

            // An identity CID that is too long for `Cid` has been replaced by a hash, so the
            // content no longer has the CID that the archive uses.
            let is_long_inline = archive.original_cid(id).long_inline_block().is_some();
            let origin = match &node.content {
                _ if node.kind == FileKind::Directory => None,
                Some(content) if is_long_inline => {
                    Some(origin::of_file(archive, id, &content.link))
                }
                Some(_) => None,
                None => Some(origin::of_node(archive, id, &block)),
            };
            DecodedNode { cid: *id, node, origin }
        };

        if !is_raw {
            if self.node_cache.len() >= MAX_CACHED_NODES {
                self.node_cache.clear();
            }
            self.node_cache.insert((*id, form), decoded.clone());
        }
        Ok(decoded)
    }

    /// Packs the DAG under `id` into a CAR file. Fails if the walk has no sink for its blocks.
    fn build_car_file(&mut self, id: &Cid) -> Result<DecodedNode, ArchiveError> {
        let Some(sink) = self.sink.as_mut() else {
            return Err(ArchiveError::Unusable(format!("block {id} is not UnixFS")));
        };

        let content = origin::car_file(self.archive, id, &mut self.car_block_budget, sink)?;
        let origin = origin::of_file(self.archive, id, &content.link);
        self.car_files += 1;
        let node = ImportNode { content: Some(content), ..ImportNode::of(FileKind::File) };
        Ok(DecodedNode { cid: *id, node, origin: Some(origin) })
    }

    /// Converts a parsed `UnixFS` node, with the mode and mtime that it carries.
    fn unixfs_node(&self, id: &Cid, parsed: Node) -> Result<ImportNode, ArchiveError> {
        let unixfs_metadata = parsed.metadata();
        let mut node = match parsed {
            Node::Raw(_) | Node::File { .. } => {
                ImportNode { content: self.content(id)?, ..ImportNode::of(FileKind::File) }
            }
            Node::Directory { .. } | Node::Shard { .. } => ImportNode::of(FileKind::Directory),
            Node::Symlink { target, .. } => {
                if target.is_empty() || target.len() > MAX_TARGET_BYTES || target.contains(&0) {
                    let reason = format!("symlink {id} has an invalid target; {AS_CAR_HINT}");
                    return Err(ArchiveError::Unusable(reason));
                }
                ImportNode { target: target.to_vec(), ..ImportNode::of(FileKind::Symlink) }
            }
        };

        node.mode = unixfs_metadata.mode.map(|mode| mode & PERMISSION_BITS);
        node.mtime = unixfs_metadata.mtime;
        Ok(node)
    }

    /// Measures the content of a file. An empty file has none.
    fn content(&self, id: &Cid) -> Result<Option<ImportContent>, ArchiveError> {
        let archive = self.archive;
        let measured =
            measure_file(id, &mut |id| archive.load_node(id), &mut |id| archive.block_len(id))?;
        if measured.link.size == 0 {
            return Ok(None);
        }

        let profile = match measured.profile.map(|profile| profile.name) {
            Some(name) if Some(name) == self.destination_profile => String::new(),
            Some(name) => name.to_owned(),
            None => "foreign".to_owned(),
        };
        Ok(Some(ImportContent { link: measured.link, blocks: measured.blocks, profile }))
    }
}
