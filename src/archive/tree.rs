//! Walks the directory tree in an archive. Entries are streamed to the caller, so memory does not
//! grow with their number.

use std::collections::{HashMap, HashSet};

use super::error::ArchiveError;
use super::import::Archive;
use super::limits::{MAX_PENDING, too_many_pending};
use super::metadata::{self, Metadata};
use super::metadata_db::{CreatedNode, Lookup, MetadataDb};
use super::node::{ImportContent, ImportNode};
use crate::content::{
    ContentError, DirectoryEntry, Node, Profile, measure_file, parse_node, read_directory,
    unescape_name,
};
use crate::types::{Cid, FileKind, Ino, Name, Timestamp, cid, printable};

/// Longest target of a symbolic link (Linux `PATH_MAX`, its NUL not counted).
const MAX_TARGET: usize = 4095;
/// Maximum decoded nodes cached, for trees that repeat them.
const CACHED_NODES: usize = 4096;
/// Maximum notes collected.
const MAX_NOTES: usize = 100;

/// One step in creating a tree. Nodes are identified by the ids that the visitor returned.
#[expect(clippy::large_enum_variant, reason = "steps are passed on, never stored")]
pub(crate) enum Step {
    /// Creates a node, with its parent directory and name unless it is the root.
    Make { place: Option<(u64, Name)>, node: ImportNode },
    /// Adds a hard link to an existing node.
    Link { parent: u64, name: Name, node: u64 },
    /// A directory has all of its entries, so its times can be set.
    Filled { node: u64, atime: Option<Timestamp>, mtime: Option<Timestamp> },
}

/// Executes a step. The returned id is used only for [`Step::Make`].
pub(crate) type Visit<'v> = dyn FnMut(Step) -> Result<u64, ArchiveError> + 'v;

/// The tree of an archive that is within the limits.
pub(crate) struct Tree<'a> {
    archive: &'a Archive,
    metadata: Option<Metadata>,
}

impl<'a> Tree<'a> {
    /// Checks the limits and reads the metadata, if the archive has any.
    pub fn of(archive: &'a Archive) -> Result<Self, ArchiveError> {
        archive.check_limits()?;
        let metadata = match archive.roots() {
            [_, second] => metadata::find(archive, second)?,
            _ => None,
        };
        Ok(Self { archive, metadata })
    }

    /// Visits every step, each directory before its entries. Content with the profile `own` gets an
    /// empty profile name. Returns notes on disagreements between the metadata and the tree.
    pub fn walk(
        &self,
        own: Option<&Profile>,
        visit: &mut Visit<'_>,
    ) -> Result<Vec<String>, ArchiveError> {
        let tables = self.metadata.as_ref().map(|metadata| &metadata.tables);
        let mut walk = Walk {
            archive: self.archive,
            own: own.map(|profile| profile.name),
            rows: tables.map(MetadataDb::lookup).transpose()?,
            visit,
            stack: Vec::new(),
            nodes: HashMap::new(),
            notes: Vec::new(),
        };
        match (self.archive.roots(), tables) {
            ([root], _) | ([root, _], Some(_)) => walk.root(root, tables.map(|tables| tables.top)),
            (roots, _) => walk.forest(roots),
        }?;
        while let Some(open) = walk.stack.pop() {
            walk.fill(&open)?;
        }
        Ok(walk.notes)
    }
}

/// A directory whose entries have not been created yet.
struct PendingDirectory {
    node: u64,
    cid: Cid,
    /// The directory's inode in the metadata tables.
    ino: Option<Ino>,
    atime: Option<Timestamp>,
    mtime: Option<Timestamp>,
}

struct Walk<'a, 'v> {
    archive: &'a Archive,
    own: Option<&'static str>,
    rows: Option<Lookup<'a>>,
    visit: &'a mut Visit<'v>,
    stack: Vec<PendingDirectory>,
    nodes: HashMap<Cid, ImportNode>,
    notes: Vec<String>,
}

impl Walk<'_, '_> {
    /// Creates a directory that contains each of several roots, named by its CID.
    fn forest(&mut self, roots: &[Cid]) -> Result<(), ArchiveError> {
        let top =
            self.step(Step::Make { place: None, node: ImportNode::of(FileKind::Directory) })?;
        let mut seen = HashSet::new();
        for root in roots.iter().filter(|root| seen.insert(*root)) {
            let name = Name::new(root.to_string().into_bytes()).map_err(|e| {
                ArchiveError::Unusable(format!("cannot use root {root} as a name: {e}"))
            })?;
            let node = self.node(root)?;
            self.make(Some((top, name)), node, *root, None)?;
        }
        Ok(())
    }

    fn root(&mut self, root: &Cid, ino: Option<Ino>) -> Result<(), ArchiveError> {
        let mut node = self.node(root)?;
        if let (Some(rows), Some(ino)) = (&mut self.rows, ino)
            && !rows.describe(ino, &mut node)?
        {
            return Err(ArchiveError::Unusable("its metadata describes another tree".into()));
        }
        self.make(None, node, *root, ino)
    }

    fn step(&mut self, step: Step) -> Result<u64, ArchiveError> {
        self.archive.allowance().proceed()?;
        (self.visit)(step)
    }

    /// Creates a node from the DAG. `ino` is its inode in the metadata tables.
    fn make(
        &mut self,
        place: Option<(u64, Name)>,
        node: ImportNode,
        cid: Cid,
        ino: Option<Ino>,
    ) -> Result<(), ArchiveError> {
        let (is_directory, atime, mtime) =
            (node.kind == FileKind::Directory, node.atime, node.mtime);
        let node = self.step(Step::Make { place, node })?;
        if let (Some(rows), Some(ino)) = (&mut self.rows, ino) {
            // Directories cannot be hard-linked, so store `None`, which matches no CID.
            rows.set_made(ino, &CreatedNode { node, cid: (!is_directory).then_some(cid) })?;
        }
        if is_directory {
            if self.stack.len() as u64 >= MAX_PENDING {
                return Err(too_many_pending());
            }
            self.stack.push(PendingDirectory { node, cid, ino, atime, mtime });
        }
        Ok(())
    }

    fn note(&mut self, text: impl FnOnce() -> String) {
        if self.notes.len() < MAX_NOTES {
            self.notes.push(text());
        }
    }

    /// Creates the entries of a directory. The tree is authoritative; metadata rows add attributes,
    /// hard links and the nodes that `UnixFS` cannot express.
    fn fill(&mut self, open: &PendingDirectory) -> Result<(), ArchiveError> {
        let (archive, mut names, mut failure) = (self.archive, HashSet::new(), None);
        let read = read_directory(&open.cid, &mut |id| archive.load_node(id), &mut |entry| {
            self.entry(open, &entry, &mut names).map_err(|error| {
                // This error only stops the traversal; `failure` is the one reported.
                failure = Some(error);
                ContentError::Missing(open.cid)
            })
        });
        failure.map_or(Ok(()), Err)?;
        read?;
        self.create_special_files(open)?;
        self.step(Step::Filled { node: open.node, atime: open.atime, mtime: open.mtime }).map(drop)
    }

    /// Creates one entry. `names` holds the hashes of the directory's earlier names.
    fn entry(
        &mut self,
        open: &PendingDirectory,
        entry: &DirectoryEntry,
        names: &mut HashSet<u128>,
    ) -> Result<(), ArchiveError> {
        let name = Name::new(unescape_name(&entry.name)).map_err(|e| {
            let shown: String = entry.name.chars().take(Name::MAX_LEN).collect();
            ArchiveError::Unusable(format!("cannot use the name `{}`: {e}", printable(&shown)))
        })?;
        let hash = xxhash_rust::xxh3::xxh3_128(name.as_bytes());
        // The set stops growing at its memory limit. Creating a duplicate name fails later anyway.
        let within_budget = (names.len() as u64) < self.archive.allowance().blocks / 4;
        let is_repeated = if within_budget { !names.insert(hash) } else { names.contains(&hash) };
        if is_repeated {
            return Err(ArchiveError::Unusable(format!("{name:?} occurs twice in a directory")));
        }
        let (cid, mut ino) = (entry.link.cid, None);
        if let (Some(rows), Some(directory)) = (&mut self.rows, open.ino)
            && let Some(found) = rows.take(directory, &name)?
        {
            match rows.made(found)? {
                Some(made) if made.cid == Some(cid) => {
                    let link = Step::Link { parent: open.node, name, node: made.node };
                    return self.step(link).map(drop);
                }
                Some(_) => {}
                None => ino = Some(found),
            }
        }
        let mut node = self.node(&cid)?;
        if let (Some(rows), Some(found)) = (&mut self.rows, ino)
            && !rows.describe(found, &mut node)?
        {
            ino = None;
        }
        if ino.is_none() && open.ino.is_some() {
            self.note(|| format!("{name:?} is in the tree but has no matching metadata"));
        }
        self.make(Some((open.node, name)), node, cid, ino)
    }

    /// Creates the entries that exist only in the metadata.
    fn create_special_files(&mut self, open: &PendingDirectory) -> Result<(), ArchiveError> {
        let (parent, mut last) = (open.node, None);
        while let (Some(rows), Some(directory)) = (&mut self.rows, open.ino)
            && let Some((name, ino)) = rows.untaken(directory, last.as_ref())?
        {
            self.archive.allowance().proceed()?;
            last = Some(name.clone());
            match (rows.made(ino)?, rows.special(ino)?) {
                (Some(CreatedNode { node, cid: None }), Some(_)) => {
                    (self.visit)(Step::Link { parent, name, node })?;
                }
                (None, Some(node)) => {
                    let node = (self.visit)(Step::Make { place: Some((parent, name)), node })?;
                    rows.set_made(ino, &CreatedNode { node, cid: None })?;
                }
                _ => self.note(|| format!("{name:?} exists only in the metadata and is skipped")),
            }
        }
        Ok(())
    }

    /// Decodes the node that `id` refers to.
    fn node(&mut self, id: &Cid) -> Result<ImportNode, ArchiveError> {
        if id.codec() == cid::RAW {
            // A raw block is always a file, so it need not be loaded.
            let content = self.content(id)?;
            return Ok(ImportNode { content, ..ImportNode::of(FileKind::File) });
        }
        if let Some(node) = self.nodes.get(id) {
            return Ok(node.clone());
        }
        let parsed = parse_node(id, &self.archive.load(id)?)?;
        let extra = parsed.metadata();
        let mut node = match parsed {
            Node::Raw(_) | Node::File { .. } => {
                ImportNode { content: self.content(id)?, ..ImportNode::of(FileKind::File) }
            }
            Node::Directory { .. } | Node::Shard { .. } => ImportNode::of(FileKind::Directory),
            Node::Symlink { target, .. } => {
                if target.is_empty() || target.len() > MAX_TARGET || target.contains(&0) {
                    let reason = format!("symlink {id} has an invalid target");
                    return Err(ArchiveError::Unusable(reason));
                }
                ImportNode { target: target.to_vec(), ..ImportNode::of(FileKind::Symlink) }
            }
        };
        node.mode = extra.mode.map(|mode| mode & 0o7777);
        node.mtime = extra.mtime;
        if self.nodes.len() >= CACHED_NODES {
            self.nodes.clear();
        }
        self.nodes.insert(*id, node.clone());
        Ok(node)
    }

    fn content(&self, id: &Cid) -> Result<Option<ImportContent>, ArchiveError> {
        let archive = self.archive;
        let found =
            measure_file(id, &mut |id| archive.load_node(id), &mut |id| archive.block_len(id))?;
        if found.link.size == 0 {
            return Ok(None);
        }
        let profile = match found.profile.map(|profile| profile.name) {
            Some(name) if Some(name) == self.own => String::new(),
            Some(name) => name.to_owned(),
            None => "foreign".to_owned(),
        };
        Ok(Some(ImportContent { link: found.link, blocks: found.blocks, profile }))
    }
}
