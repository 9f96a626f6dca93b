//! Compares two trees by path.
//!
//! Each tree is a [`TreeView`], such as the live tree or a restore point (an earlier state of it).
//! A [`Comparison`] walks both in name order, and yields the old and the new inode at each path.

use std::cmp::Ordering;

use cairnfs_base::types::{FileKind, Ino, Name};

use super::flags::InodeFlags;
use super::view::TreeView;
use crate::error::Result;
use crate::records::InodeRecord;

/// An inode of one of the two trees, with its extended attributes.
#[derive(Debug, Clone)]
pub struct TreeNode {
    pub ino: Ino,
    pub inode: InodeRecord,
    /// The extended attributes that users can see, and the one that stores the [`InodeFlags`].
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl TreeNode {
    pub fn load(view: &TreeView<'_>, ino: Ino) -> Result<Self> {
        let inode = view.inode(ino)?;
        let xattrs = if inode.has_xattrs { view.xattrs(ino)? } else { Vec::new() };
        Ok(Self { ino, inode, xattrs })
    }

    pub fn is_directory(&self) -> bool {
        self.inode.kind == FileKind::Directory
    }

    pub fn flags(&self) -> InodeFlags {
        let stored = self.xattrs.iter().find(|(name, _)| InodeFlags::is_attribute(name));
        stored.map(|(_, letters)| InodeFlags::from_letters(letters)).unwrap_or_default()
    }

    #[must_use]
    pub fn without_flags(&self) -> Self {
        let mut node = self.clone();
        node.xattrs.retain(|(name, _)| !InodeFlags::is_attribute(name));
        node
    }

    /// Compares the type and the data. The entries of directories are not examined.
    pub fn has_content_of(&self, other: &Self) -> bool {
        let ours = &self.inode;
        let theirs = &other.inode;
        ours.kind == theirs.kind
            && ours.target == theirs.target
            && ours.rdev == theirs.rdev
            && (self.is_directory() || ours.content == theirs.content)
    }

    /// Compares mode, owner, extended attributes, policy rule and, except for a directory,
    /// modification time.
    pub fn has_attributes_of(&self, other: &Self) -> bool {
        let ours = &self.inode;
        let theirs = &other.inode;
        ours.mode == theirs.mode
            && ours.uid == theirs.uid
            && ours.gid == theirs.gid
            && self.xattrs == other.xattrs
            && ours.policy == theirs.policy
            && (self.is_directory() || ours.mtime == theirs.mtime)
    }
}

/// The inodes that one path has in the old and in the new tree. At least one exists.
#[derive(Debug, Clone)]
pub struct Pair {
    pub old: Option<TreeNode>,
    pub new: Option<TreeNode>,
}

/// A step of a [`Comparison`].
pub enum Compared {
    /// A path, whether or not it differs.
    Entry(Pair),
    /// The end of a directory that was entered.
    Leave(Pair),
}

/// The entries of one side of a directory, in name order.
struct EntryCursor {
    /// `None` if this side is not a directory, or once all its entries have been read.
    directory: Option<Ino>,
    /// The rest of the current page, last name first.
    page: Vec<(Name, Ino)>,
    /// The last name of the current page, after which the next page starts.
    after: Option<Name>,
}

impl EntryCursor {
    fn new(node: Option<&TreeNode>) -> Self {
        let directory = node.filter(|node| node.is_directory()).map(|node| node.ino);
        Self { directory, page: Vec::new(), after: None }
    }

    /// Returns the next name without consuming it, reading another page if needed.
    fn peek(&mut self, view: &TreeView<'_>) -> Result<Option<&Name>> {
        if self.page.is_empty()
            && let Some(directory) = self.directory
        {
            self.page = view.entries_after(directory, self.after.as_ref())?;
            self.after = self.page.last().map(|(name, _)| name.clone());
            if self.page.is_empty() {
                self.directory = None;
            }
            self.page.reverse();
        }
        Ok(self.page.last().map(|(name, _)| name))
    }
}

/// A directory that the walk has entered, with its remaining entries in each tree.
struct OpenDirectory {
    pair: Pair,
    old: EntryCursor,
    new: EntryCursor,
}

/// A depth-first walk of two trees side by side. It enters only the directories that the caller
/// passes to [`Comparison::enter`], so memory grows with the depth alone.
pub struct Comparison<'v> {
    old: &'v TreeView<'v>,
    new: &'v TreeView<'v>,
    /// The two starting inodes, until the first step has returned them.
    first: Option<Pair>,
    /// The directories that were entered and not yet left, outermost first.
    stack: Vec<OpenDirectory>,
    /// The path of the last step, relative to the inodes at which the walk started.
    names: Vec<Name>,
}

impl<'v> Comparison<'v> {
    /// Starts at an inode of each view, of which one may be absent.
    pub fn new(
        old: &'v TreeView<'v>,
        old_top: Option<Ino>,
        new: &'v TreeView<'v>,
        new_top: Option<Ino>,
    ) -> Result<Self> {
        let first = Pair {
            old: old_top.map(|ino| TreeNode::load(old, ino)).transpose()?,
            new: new_top.map(|ino| TreeNode::load(new, ino)).transpose()?,
        };
        Ok(Self { old, new, first: Some(first), stack: Vec::new(), names: Vec::new() })
    }

    /// Returns the path of the last step, below the top.
    pub fn names(&self) -> &[Name] {
        &self.names
    }

    /// Descends into `pair`, which the last step returned, so that the next steps yield its
    /// entries. A side that is not a directory has none.
    pub fn enter(&mut self, pair: Pair) {
        let old = EntryCursor::new(pair.old.as_ref());
        let new = EntryCursor::new(pair.new.as_ref());
        self.stack.push(OpenDirectory { pair, old, new });
    }

    /// Returns the next step of the walk, or `None` at its end.
    pub fn step(&mut self) -> Result<Option<Compared>> {
        if let Some(first) = self.first.take() {
            return Ok(Some(Compared::Entry(first)));
        }

        // Cut the path back to the innermost entered directory. The top one has no name.
        self.names.truncate(self.stack.len().saturating_sub(1));
        let Some(directory) = self.stack.last_mut() else { return Ok(None) };
        let order = match (directory.old.peek(self.old)?, directory.new.peek(self.new)?) {
            (None, None) => {
                return Ok(self.stack.pop().map(|finished| Compared::Leave(finished.pair)));
            }
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(old), Some(new)) => old.as_bytes().cmp(new.as_bytes()),
        };

        // Take the lower name, or both if they are equal.
        let old = directory.old.page.pop_if(|_| order.is_le());
        let new = directory.new.page.pop_if(|_| order.is_ge());
        let pair = Pair {
            old: old.as_ref().map(|(_, ino)| TreeNode::load(self.old, *ino)).transpose()?,
            new: new.as_ref().map(|(_, ino)| TreeNode::load(self.new, *ino)).transpose()?,
        };
        self.names.extend(old.or(new).map(|(name, _)| name));
        Ok(Some(Compared::Entry(pair)))
    }
}
