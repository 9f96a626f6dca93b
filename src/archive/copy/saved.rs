//! Trees whose directories can be listed in any order, and the sources that are made of them.

use std::collections::VecDeque;

use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{DentryRecord, TreeView};

use super::node::Node;
use super::path::TreePath;
use super::source::{FileData, Place, Source, Step, Visit};
use crate::backup::error::{Result, catch_damage};
use crate::backup::manifest::join;

/// The entries of a directory in the order of their names. After an error, no more follow.
pub type Entries<'e> = Box<dyn Iterator<Item = Result<(Name, Node)>> + 'e>;

/// Decides from its name, and from whether it is a directory, whether an entry is loaded.
pub type Filter<'f> = Box<dyn Fn(&[u8], bool) -> bool + 'f>;

/// The names and attributes of one saved state: a volume at some moment, a backup or the trash. A
/// directory that cannot be read gives `Damaged`.
pub trait SavedTree {
    /// Lists those entries of `directory` that `filter` accepts.
    fn entries_where<'t>(&'t self, directory: &Node, filter: Filter<'t>) -> Result<Entries<'t>>;

    fn entries(&self, directory: &Node) -> Result<Entries<'_>> {
        self.entries_where(directory, Box::new(|_, _| true))
    }

    /// Returns the entry `name` of `node`, or `None` if it has none or is not a directory.
    fn child(&self, node: &Node, name: &Name) -> Result<Option<Node>> {
        if !node.is_directory() {
            return Ok(None);
        }
        let name = name.clone();
        let mut entries =
            self.entries_where(node, Box::new(move |other, _| other == name.as_bytes()))?;
        Ok(entries.next().transpose()?.map(|(_, node)| node))
    }

    /// Returns the names that lead from `top` to the node that had the number `ino` in the volume.
    fn path_of(&self, _top: &Node, _ino: Ino) -> Result<Option<Vec<Name>>> {
        Ok(None)
    }

    /// Like [`Source::omits`], for a `path` from the top of the whole tree.
    fn omits(&self, _directory: Option<&Node>, _path: &[u8], _is_directory: bool) -> Result<bool> {
        Ok(false)
    }
}

/// The entries of a directory of a volume, which are read a page at a time.
struct VolumeEntries<'e, 'v> {
    view: &'e TreeView<'v>,
    /// `None` once the last page has been read.
    directory: Option<Ino>,
    filter: Filter<'e>,
    page: VecDeque<(Name, DentryRecord)>,
    /// The last name that was read, after which the next page starts.
    after: Option<Name>,
}

impl VolumeEntries<'_, '_> {
    fn next_entry(&mut self) -> Result<Option<(Name, Node)>> {
        loop {
            while let Some((name, entry)) = self.page.pop_front() {
                if (self.filter)(name.as_bytes(), entry.kind == FileKind::Directory) {
                    return Ok(Some((name, Node::load(self.view, entry.ino)?)));
                }
            }

            let Some(directory) = self.directory.take() else { return Ok(None) };
            self.page = self.view.dentries_after(directory, self.after.as_ref())?.into();
            if let Some((last, _)) = self.page.back() {
                self.after = Some(last.clone());
                self.directory = Some(directory);
            }
        }
    }
}

impl SavedTree for TreeView<'_> {
    fn entries_where<'t>(&'t self, directory: &Node, filter: Filter<'t>) -> Result<Entries<'t>> {
        let directory = directory.inode;
        let page = VecDeque::new();
        let mut entries = VolumeEntries { view: self, directory, filter, page, after: None };
        Ok(Box::new(std::iter::from_fn(move || entries.next_entry().transpose())))
    }

    fn child(&self, node: &Node, name: &Name) -> Result<Option<Node>> {
        let Some(directory) = node.inode else { return Ok(None) };
        let ino = self.resolve(directory, std::slice::from_ref(name))?;
        Ok(ino.map(|ino| Node::load(self, ino)).transpose()?)
    }

    fn path_of(&self, top: &Node, ino: Ino) -> Result<Option<Vec<Name>>> {
        let Some(top) = top.inode else { return Ok(None) };
        let ino = ino.in_tree_of(top);
        if self.find_inode(ino)?.is_none_or(|inode| inode.nlink == 0) {
            return Ok(None);
        }
        Ok(self.path_below(top, ino)?)
    }
}

/// A node of a saved tree with everything below it.
#[derive(Clone)]
pub struct Subtree<'s> {
    pub tree: &'s dyn SavedTree,
    pub data: &'s dyn FileData,
    pub top: Node,
    /// The path of `top` in `tree`.
    pub path: Vec<u8>,
}

/// A directory that a walk has entered and not yet left.
struct OpenDirectory<'e> {
    id: u64,
    path: TreePath,
    node: Node,
    entries: Entries<'e>,
}

impl Subtree<'_> {
    /// Returns the subtree of `node`, which is at the relative `path` in this one.
    #[must_use]
    pub fn below(&self, path: &[u8], node: Node) -> Self {
        let path = if path.is_empty() { self.path.clone() } else { join(&self.path, path) };
        Self { tree: self.tree, data: self.data, top: node, path }
    }

    /// Visits an entry. Returns its open directory, if it is one and the visitor enters it.
    fn visit_entry(
        &self,
        place: Option<Place>,
        path: TreePath,
        node: Node,
        visit: Visit<'_>,
    ) -> Result<Option<OpenDirectory<'_>>> {
        let directory = node.is_directory().then(|| node.clone());
        let id = visit(Step::Entry { place, path: path.clone(), node })?;
        let Some((id, node)) = id.zip(directory) else { return Ok(None) };

        let entries = match self.tree.entries(&node) {
            Ok(entries) => entries,
            Err(error) => Box::new(std::iter::once(Err(error))),
        };
        Ok(Some(OpenDirectory { id, path, node, entries }))
    }

    /// Walks the subtree depth first, with its top at `place` and `path`.
    fn walk_at(&self, place: Option<Place>, path: TreePath, visit: Visit<'_>) -> Result<()> {
        let mut stack = Vec::from_iter(self.visit_entry(place, path, self.top.clone(), visit)?);
        while let Some(directory) = stack.last_mut() {
            let is_complete = match catch_damage(directory.entries.next().transpose())? {
                Ok(Some((name, node))) => {
                    let path = directory.path.join(name.as_bytes());
                    let place = Place { directory: directory.id, name };
                    stack.extend(self.visit_entry(Some(place), path, node, visit)?);
                    continue;
                }
                Ok(None) => true,
                Err(reason) => {
                    visit(Step::Lost { path: directory.path.clone(), reason })?;
                    false
                }
            };

            if let Some(OpenDirectory { id, path, node, .. }) = stack.pop() {
                visit(Step::Filled { directory: id, path, node, is_complete })?;
            }
        }
        Ok(())
    }
}

impl Source for Subtree<'_> {
    fn walk(&self, visit: Visit<'_>) -> Result<()> {
        self.walk_at(None, TreePath::default(), visit)
    }

    fn data(&self) -> &dyn FileData {
        self.data
    }

    fn omits(&self, directory: Option<&Node>, path: &[u8], is_directory: bool) -> Result<bool> {
        self.tree.omits(directory, &join(&self.path, path), is_directory)
    }
}

/// Subtrees under new names, in a directory that has no attributes and omits all other names.
pub struct Bundle<'b> {
    pub data: &'b dyn FileData,
    pub entries: Vec<(Name, Subtree<'b>)>,
}

impl Source for Bundle<'_> {
    fn walk(&self, visit: Visit<'_>) -> Result<()> {
        let path = TreePath::default();
        let node = Node::of_kind(FileKind::Directory);
        let top = Step::Entry { place: None, path: path.clone(), node: node.clone() };
        let Some(directory) = visit(top)? else { return Ok(()) };

        for (name, subtree) in &self.entries {
            let place = Place { directory, name: name.clone() };
            subtree.walk_at(Some(place), path.join(name.as_bytes()), visit)?;
        }
        visit(Step::Filled { directory, path, node, is_complete: false }).map(drop)
    }

    fn data(&self) -> &dyn FileData {
        self.data
    }
}
