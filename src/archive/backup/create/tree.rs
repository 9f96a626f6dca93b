//! The first phase of a backup, which stores the directory tree.
//!
//! It walks one frozen view of the metadata, stores each directory's node and listing, and queues
//! the files whose blocks the target may lack.

use std::io::{BufWriter, Read, Seek, Write};

use cairnfs_base::content::{
    DirectoryEntry, Link, Profile, build_directory, escape_name, import_file, leaf, symlink,
};
use cairnfs_base::types::{Block, Cid, FileKind, Ino, Name, cid, printable_path};
use cairnfs_metadata::{Changes, InodeRecord, TreeView};
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};
use tempfile::SpooledTempFile;

use super::blocks::BlockSink;
use super::exclusions::Exclusions;
use super::previous::{KnownDirectory, SeriesNotes, Totals};
use super::{Options, Source};
use crate::backup::Progress;
use crate::backup::error::{BackupError, Message, Result};
use crate::backup::heads::DirectoryLinks;
use crate::backup::manifest::{Entry, PERMISSION_BITS, Problems, join};
use crate::backup::patterns::CACHE_TAG;
use crate::backup::reader::MAX_ENTRY_BYTES;

/// Size above which an unfinished listing moves to a temporary file.
const LISTING_IN_MEMORY: usize = 64 << 10;
/// The longest name that Linux filesystems take.
const MAX_NAME_BYTES: usize = 255;

/// A file whose content is still to be stored.
#[derive(Serialize, Deserialize)]
pub(super) struct PendingFile {
    pub path: String,
    pub cid: String,
    pub size: u64,
}

impl PendingFile {
    fn write(out: &mut impl Write, path: &[u8], root: &Cid, size: u64) -> Result<()> {
        let path = String::from_utf8_lossy(path).into_owned();
        write_line(out, &Self { path, cid: cid::text(root), size })
    }
}

/// A directory whose node and listing have been stored.
pub(super) struct StoredDirectory {
    /// The directory's entry for the listing of its parent.
    pub entry: Entry,
    pub links: DirectoryLinks,
    totals: Totals,
}

/// The counts and findings of the walk of the directory tree.
#[derive(Default)]
pub(super) struct TreeSummary {
    /// Complete only once the walk has ended.
    pub totals: Totals,
    /// Size of the files that are known to be in the target already.
    pub stored_bytes: u64,
    /// The paths whose escaped names exceed [`MAX_NAME_BYTES`].
    pub long_names: Problems,
}

/// A directory whose children are being visited. It collects its node and its listing.
struct OpenDirectory {
    ino: Ino,
    path: Vec<u8>,
    entry: Entry,
    /// Whether all children except `CACHEDIR.TAG` are excluded.
    is_cache: bool,
    /// Set if only some of its names have changed since the previous backup.
    known: Option<KnownDirectory>,
    totals: Totals,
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
        Self {
            ino,
            path,
            entry,
            is_cache,
            known: None,
            totals: Totals { directories: 1, ..Totals::default() },
            last_name: None,
            page: Vec::new().into_iter(),
            links: Vec::new(),
            listing: BufWriter::new(tempfile::spooled_tempfile(LISTING_IN_MEMORY)),
        }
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
        if line.len() as u64 > MAX_ENTRY_BYTES {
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
        let links = DirectoryLinks { node, listing: link };
        Ok(StoredDirectory { entry, links, totals: self.totals })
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
pub(super) struct TreeWriter<'a, 's, 't, W> {
    pub source: &'a mut Source<'s>,
    pub options: &'a Options,
    /// The metadata at the moment that the backup shows.
    pub view: TreeView<'s>,
    pub exclusions: Exclusions,
    pub notes: &'a SeriesNotes<'s>,
    /// What may have changed since the previous backup. Only a known directory consults it.
    pub changes: Changes,
    pub blocks: &'a mut BlockSink<'t>,
    /// Receives a [`PendingFile`] for each file whose blocks the target may lack.
    pub pending: &'a mut W,
    pub summary: TreeSummary,
}

impl<W: Write> TreeWriter<'_, '_, '_, W> {
    /// Stores the whole tree. `known` describes its top directory.
    pub fn walk(
        mut self,
        known: Option<KnownDirectory>,
        progress: Progress<'_>,
    ) -> Result<(StoredDirectory, TreeSummary)> {
        let top = self.source.top;
        let inode = self.view.inode(top)?;
        let entry = listing_entry(&self.view, b"", top, &inode, self.options.without_metadata)?;
        let mut current = self.open_directory(top, Vec::new(), entry, known)?;
        let mut parents: Vec<OpenDirectory> = Vec::new();

        let mut visited = 0;
        loop {
            progress("files listed", visited, None)?;
            if let Some((name, ino)) = current.next_child(&self.view)? {
                visited += 1;
                if let Some(subdirectory) = self.visit_child(&mut current, &name, ino)? {
                    parents.push(std::mem::replace(&mut current, subdirectory));
                }
                continue;
            }

            let stored = self.close_directory(current)?;
            let Some(parent) = parents.pop() else {
                let summary = TreeSummary { totals: stored.totals, ..self.summary };
                return Ok((stored, summary));
            };
            current = parent;
            current.totals.add(stored.totals);
            current.add(&stored.entry, Some(stored.links.node))?;
        }
    }

    fn open_directory(
        &mut self,
        ino: Ino,
        path: Vec<u8>,
        entry: Entry,
        known: Option<KnownDirectory>,
    ) -> Result<OpenDirectory> {
        let is_cache = self.exclusions.is_cache(&self.view, ino, self.source.load)?;
        // The previous backup lacks the unchanged files of what was a cache then.
        let may_have_been_cache = |known: &KnownDirectory| {
            self.options.exclude_caches
                && Name::new(CACHE_TAG).is_ok_and(|tag| known.has_changed(&tag))
        };
        let known = known.filter(|known| !may_have_been_cache(known));
        Ok(OpenDirectory { known, ..OpenDirectory::new(ino, path, entry, is_cache) })
    }

    /// Stores a directory whose children have all been visited.
    fn close_directory(&mut self, directory: OpenDirectory) -> Result<StoredDirectory> {
        // An imported directory has a hidden file with its original blocks.
        if let Some(file) = directory.entry.data() {
            PendingFile::write(self.pending, &directory.path, &file.node_cid()?, file.size)?;
        }

        let stored = directory.finish(self.source, self.blocks)?;
        self.notes.add_directory(stored.links, stored.totals);
        Ok(stored)
    }

    /// Adds a child to `parent`, unless it is excluded. A subdirectory is opened and returned
    /// instead, because its CID is known only after its own children have been visited.
    fn visit_child(
        &mut self,
        parent: &mut OpenDirectory,
        name: &Name,
        ino: Ino,
    ) -> Result<Option<OpenDirectory>> {
        let inode = self.view.inode(ino)?;
        let path = join(&parent.path, name.as_bytes());
        let is_directory = inode.kind == FileKind::Directory;
        let is_cache_content = parent.is_cache && name.as_bytes() != CACHE_TAG;
        if is_cache_content || self.exclusions.patterns.matches(&path, is_directory) {
            parent.totals.excluded += 1;
            return Ok(None);
        }

        let without_metadata = self.options.without_metadata;
        let entry = listing_entry(&self.view, name.as_bytes(), ino, &inode, without_metadata)?;
        if entry.name.len() > MAX_NAME_BYTES {
            self.summary.long_names.add(&path, "its escaped name has more than 255 bytes");
        }

        if !is_directory {
            self.add_file(parent, name, &path, &inode, entry)?;
            return Ok(None);
        }
        if self.add_unchanged_directory(parent, name, &entry)? {
            return Ok(None);
        }
        let known = self.known_subdirectory(parent, name)?;
        self.open_directory(ino, path, entry, known).map(Some)
    }

    /// Adds a subdirectory as the previous backup has it. Returns false if it must be visited.
    fn add_unchanged_directory(
        &mut self,
        parent: &mut OpenDirectory,
        name: &Name,
        entry: &Entry,
    ) -> Result<bool> {
        let unchanged = parent.known.as_ref().filter(|known| !known.has_changed(name));
        let Some(previous) = unchanged.and_then(|known| known.subdirectory(name)) else {
            return Ok(false);
        };
        let Some((link, totals)) = self.notes.directory(previous) else { return Ok(false) };

        let entry =
            Entry { cid: previous.cid.clone(), listing: previous.listing.clone(), ..entry.clone() };
        self.summary.stored_bytes += totals.bytes;
        parent.totals.add(totals);
        parent.add(&entry, Some(link))?;
        Ok(true)
    }

    /// Describes a subdirectory that has stayed in place, and has changes only below it.
    fn known_subdirectory(
        &self,
        parent: &OpenDirectory,
        name: &Name,
    ) -> Result<Option<KnownDirectory>> {
        if let Some(known) = &parent.known
            && let Some(ino) = self.changes.subdirectory(known.ino, name)
            && let Some(previous) = known.subdirectory(name)
        {
            return KnownDirectory::read(self.source.catalog, &self.changes, ino, previous);
        }
        Ok(None)
    }

    /// Adds a child that is not a directory to `parent`, and queues its content. A backup of one
    /// backend leaves out the files of which that backend has no good copy.
    fn add_file(
        &mut self,
        parent: &mut OpenDirectory,
        name: &Name,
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
                Some(Link { cid: root, size: content.size, tsize: content.tsize })
            }
            _ => store_small_node(&self.source.profile, self.blocks, inode, path)?,
        };

        if let Some(Link { cid: root, size, .. }) = link
            && inode.kind == FileKind::File
            && inode.content.is_some()
        {
            entry.size = size;
            let is_stored =
                parent.known.as_ref().is_some_and(|known| known.has_content(name, &root))
                    || (root.codec() == cid::RAW && self.blocks.has(&root)?);
            if is_stored {
                self.summary.stored_bytes += size;
            } else {
                PendingFile::write(self.pending, path, &root, size)?;
            }
        }

        entry.cid = link.map(|link| cid::text(&link.cid));
        parent.totals.files += 1;
        parent.totals.bytes += entry.size;
        parent.add(&entry, link)
    }
}
