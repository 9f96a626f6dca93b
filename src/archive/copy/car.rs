//! The tree of a CAR archive as the source of a copy.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io::{self, BufWriter, Write};

use bytes::Bytes;
use cairnfs_base::content::ContentError;
use cairnfs_base::types::{Block, Cid, FileKind, Name};
use cairnfs_metadata::Origin;

use super::node::{Content, Node, Xattr};
use super::path::TreePath;
use super::source::{FileData, Place, Source, Step, Visit, WriteAt, read_blocks};
use crate::backup::error::{BackupError, Result};
use crate::error::ArchiveError;
use crate::node::{ImportContent, ImportNode};
use crate::origin::write_car_file;
use crate::tree::{self, Tree};

/// The sink that a [`CarSource`] is prepared for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CarSink {
    /// The source also yields the blocks that it generates, so that every CID is kept.
    Volume,
    /// A top that is not a directory is put into one, under the name of its CID.
    Directory,
}

/// A CAR archive that has been read and checked.
pub struct CarSource<'c> {
    tree: &'c Tree<'c>,
    sink: CarSink,
    /// The disagreements between the metadata and the tree that the last walk has found.
    notes: RefCell<Vec<String>>,
}

/// A directory that the sink has entered, and whose entries are still to come.
struct OpenDirectory {
    /// The number that the sink has given it.
    id: u64,
    xattrs: Vec<Xattr>,
}

/// Translates the steps of a [`Tree`] for a sink.
struct Walk<'w, 'v> {
    source: &'w CarSource<'w>,
    visit: Visit<'v>,
    /// The number of the last node, by which the tree refers to it.
    last_node: u64,
    directories: HashMap<u64, OpenDirectory>,
}

impl<'c> CarSource<'c> {
    pub fn new(tree: &'c Tree<'c>, sink: CarSink) -> Self {
        Self { tree, sink, notes: RefCell::default() }
    }

    /// Returns the notes of the last walk for the user.
    pub fn into_notes(self) -> Vec<String> {
        self.notes.into_inner()
    }

    /// Converts an error of the archive. Damage affects only some files if the user accepts that.
    fn failure(&self, error: ArchiveError) -> BackupError {
        if error.is_damage() && self.tree.archive().salvages() {
            return BackupError::Damaged(error.to_string());
        }
        error.into_user_error().into()
    }

    fn content_of(&self, content: ImportContent, dag: Option<Cid>) -> Content {
        let is_generated = !self.tree.archive().has(&content.link.cid);
        if is_generated {
            return Content { dag, ..Content::stored(content) };
        }
        Content::new(content.link.cid, content.link.size)
    }

    /// Converts a node. `number` identifies it among the hard links.
    fn node_of(&self, node: ImportNode, dag: Option<Cid>, number: u64) -> Node {
        let mut xattrs = node.xattrs;
        xattrs.sort();
        Node {
            mode: node.mode,
            uid: node.uid,
            gid: node.gid,
            rdev: node.rdev,
            atime: node.atime,
            mtime: node.mtime,
            btime: node.btime,
            target: node.target,
            xattrs,
            content: node.content.map(|content| self.content_of(content, dag)),
            link: node.is_hard_linked.then_some(number),
            ..Node::of_kind(node.kind)
        }
    }
}

impl Walk<'_, '_> {
    /// Passes an entry on, unless the sink has skipped its directory `parent`.
    fn entry(&mut self, parent: Option<(u64, Name)>, path: TreePath, node: Node) -> Result<()> {
        let place = match parent {
            Some((parent, name)) => {
                let Some(directory) = self.directories.get(&parent) else { return Ok(()) };
                Some(Place { directory: directory.id, name })
            }
            None if self.source.sink == CarSink::Directory && !node.is_directory() => {
                return self.top_in_directory(node);
            }
            None => None,
        };

        let xattrs = node.is_directory().then(|| node.xattrs.clone());
        let id = (self.visit)(Step::Entry { place, path, node })?;
        if let Some((id, xattrs)) = id.zip(xattrs) {
            self.directories.insert(self.last_node, OpenDirectory { id, xattrs });
        }
        Ok(())
    }

    /// Yields a directory without attributes, whose only entry is `node`.
    fn top_in_directory(&mut self, node: Node) -> Result<()> {
        let top_path = TreePath::default();
        let name = self.source.tree.file_path(&top_path, node.kind);
        let path = top_path.join(&name);
        let name = Name::new(name).map_err(|error| BackupError::Failed(error.to_string()))?;

        let top = Node::of_kind(FileKind::Directory);
        let first = Step::Entry { place: None, path: top_path.clone(), node: top.clone() };
        let Some(directory) = (self.visit)(first)? else { return Ok(()) };
        (self.visit)(Step::Entry { place: Some(Place { directory, name }), path, node })?;
        (self.visit)(Step::Filled { directory, path: top_path, node: top, is_complete: false })?;
        Ok(())
    }

    fn step(&mut self, step: tree::Step) -> Result<()> {
        let source = self.source;
        match step {
            tree::Step::Make { place, path, node, dag, origin } => {
                self.last_node += 1;
                let node = source.node_of(node, dag, self.last_node);
                self.entry(place, path, Node { origin, ..node })
            }
            tree::Step::Link { parent, name, path, node, original, dag } => {
                self.entry(Some((parent, name)), path, source.node_of(original, dag, node))
            }
            tree::Step::Lost { path, reason } => {
                (self.visit)(Step::Lost { path, reason }).map(drop)
            }
            tree::Step::Filled { node, path, atime, mtime, origin } => {
                let Some(OpenDirectory { id, xattrs }) = self.directories.remove(&node) else {
                    return Ok(());
                };
                let (origin, blocks): (Option<Origin>, _) = origin.unzip();
                let content = blocks.flatten().map(Content::stored);

                let directory = Node::of_kind(FileKind::Directory);
                let node = Node { atime, mtime, xattrs, content, origin, ..directory };
                // An archive does not record what was left out of it.
                let is_complete = false;
                (self.visit)(Step::Filled { directory: id, path, node, is_complete }).map(drop)
            }
        }
    }
}

impl Source for CarSource<'_> {
    fn walk(&self, visit: Visit<'_>) -> Result<()> {
        let walk = Walk { source: self, visit, last_node: 0, directories: HashMap::new() };
        let walk = RefCell::new(walk);

        // The tree's callbacks can return only I/O errors. So an error of the sink is kept in
        // `failure`, and the callback returns a stand-in that stops the walk.
        let failure = RefCell::new(None);
        let stop = |error| {
            failure.replace(Some(error));
            io::Error::from(io::ErrorKind::Other)
        };

        let mut add_block = |cid, data| {
            if self.sink == CarSink::Volume {
                let added = (walk.borrow_mut().visit)(Step::Block(Block { cid, data }));
                added.map_err(|error| ContentError::Io(stop(error)))?;
            }
            Ok(())
        };
        let mut take_step = |step| {
            let mut walk = walk.borrow_mut();
            walk.step(step).map_err(stop)?;
            Ok(walk.last_node)
        };

        let walked = self.tree.walk(None, Some(&mut add_block), &mut take_step);
        if let Some(error) = failure.into_inner() {
            return Err(error);
        }
        self.notes.replace(walked.map_err(ArchiveError::into_user_error)?);
        Ok(())
    }

    fn data(&self) -> &dyn FileData {
        self
    }
}

/// Passes the bytes that are written to it on, with their offsets.
struct OffsetWriter<'w> {
    write: WriteAt<'w>,
    offset: u64,
}

impl Write for OffsetWriter<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        (self.write)(self.offset, data).map_err(io::Error::other)?;
        self.offset += data.len() as u64;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl FileData for CarSource<'_> {
    fn block(&self, _root: &Cid, id: &Cid) -> Result<Bytes> {
        self.tree.archive().load(id).map_err(|error| self.failure(error))
    }

    fn read(&self, content: &Content, write: WriteAt<'_>) -> Result<()> {
        let Some(dag) = &content.dag else { return read_blocks(self, content, write) };
        let mut out = BufWriter::new(OffsetWriter { write, offset: 0 });
        let written = write_car_file(self.tree.archive(), dag, &mut out);
        match written.and_then(|()| Ok(out.flush()?)) {
            Ok(()) => Ok(()),
            Err(ArchiveError::Io(error)) => Err(ContentError::Io(error).into()),
            Err(error) => Err(self.failure(error)),
        }
    }
}
