//! A minimal in-memory reference model of POSIX semantics.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use cairnfs_base::types::{FileKind, Ino, Name, Timestamp};
use cairnfs_metadata::{EntryName, RenameMode};
use rustix::io::Errno;

#[derive(Debug, Clone)]
pub struct Node {
    pub kind: FileKind,
    pub mode: u32,
    pub owner: (u32, u32),
    pub nlink: u32,
    /// The parent directory. Maintained for directories only.
    pub parent: Ino,
    /// A file's bytes, or a symlink's target.
    pub data: Arc<Vec<u8>>,
    /// The explicitly set mtime, until the next write.
    pub mtime: Option<Timestamp>,
    pub xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    pub entries: BTreeMap<Name, Ino>,
}

/// All inodes that are linked or open, by inode number.
#[derive(Debug, Clone)]
pub struct Model {
    pub nodes: BTreeMap<Ino, Node>,
}

/// The metadata of the inode at a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub ino: Ino,
    pub kind: FileKind,
    pub mode: u32,
    pub owner: (u32, u32),
    pub nlink: u32,
    pub target: Vec<u8>,
    pub xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// A tree's entries, keyed by path.
pub type Listing = BTreeMap<Vec<u8>, Entry>;

pub fn new_node(kind: FileKind, parent: Ino) -> Node {
    Node {
        kind,
        mode: 0o755,
        owner: (0, 0),
        nlink: if kind == FileKind::Directory { 2 } else { 1 },
        parent,
        data: Arc::default(),
        mtime: None,
        xattrs: BTreeMap::new(),
        entries: BTreeMap::new(),
    }
}

fn is_directory_kind(kind: FileKind) -> bool {
    kind == FileKind::Directory
}

impl Model {
    pub fn new() -> Self {
        // A new volume's root belongs to the user who creates it.
        let owner = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        let root = Node { owner, ..new_node(FileKind::Directory, Ino::ROOT) };
        Self { nodes: BTreeMap::from([(Ino::ROOT, root)]) }
    }

    pub fn node(&self, ino: Ino) -> &Node {
        &self.nodes[&ino]
    }

    pub fn node_mut(&mut self, ino: Ino) -> &mut Node {
        self.nodes.get_mut(&ino).unwrap()
    }

    pub fn inos(&self, kind: FileKind) -> Vec<Ino> {
        let named = |node: &Node| node.kind == kind && node.nlink > 0;
        self.nodes.iter().filter(|(_, node)| named(node)).map(|(ino, _)| *ino).collect()
    }

    pub fn lookup(&self, parent: Ino, name: &Name) -> Result<Ino, Errno> {
        self.node(parent).entries.get(name).copied().ok_or(Errno::NOENT)
    }

    /// Checks that `name` is unused in `parent`.
    pub fn check_unused(&self, parent: Ino, name: &Name) -> Result<(), Errno> {
        if self.node(parent).entries.contains_key(name) { Err(Errno::EXIST) } else { Ok(()) }
    }

    pub fn add(&mut self, parent: Ino, name: &Name, ino: Ino, node: Node) {
        self.node_mut(parent).nlink += u32::from(is_directory_kind(node.kind));
        self.nodes.insert(ino, node);
        self.node_mut(parent).entries.insert(name.clone(), ino);
    }

    pub fn link(&mut self, ino: Ino, parent: Ino, name: &Name) -> Result<(), Errno> {
        if is_directory_kind(self.node(ino).kind) {
            return Err(Errno::PERM);
        }
        self.check_unused(parent, name)?;
        self.node_mut(ino).nlink += 1;
        self.node_mut(parent).entries.insert(name.clone(), ino);
        Ok(())
    }

    /// Updates the link count after one name of `ino` is removed.
    fn drop_name(&mut self, ino: Ino) {
        let node = self.node_mut(ino);
        node.nlink = if is_directory_kind(node.kind) { 0 } else { node.nlink - 1 };
    }

    pub fn unlink(&mut self, parent: Ino, name: &Name) -> Result<(), Errno> {
        let ino = self.lookup(parent, name)?;
        if is_directory_kind(self.node(ino).kind) {
            return Err(Errno::ISDIR);
        }
        self.node_mut(parent).entries.remove(name);
        self.drop_name(ino);
        Ok(())
    }

    pub fn rmdir(&mut self, parent: Ino, name: &Name) -> Result<(), Errno> {
        let ino = self.lookup(parent, name)?;
        if !is_directory_kind(self.node(ino).kind) {
            return Err(Errno::NOTDIR);
        }
        if !self.node(ino).entries.is_empty() {
            return Err(Errno::NOTEMPTY);
        }

        self.node_mut(parent).entries.remove(name);
        self.node_mut(parent).nlink -= 1;
        self.drop_name(ino);
        Ok(())
    }

    /// Returns whether `ino` is `ancestor` or one of its descendants.
    fn is_within(&self, mut ino: Ino, ancestor: Ino) -> bool {
        while ino != ancestor && ino != Ino::ROOT {
            ino = self.node(ino).parent;
        }
        ino == ancestor
    }

    pub fn rename(
        &mut self,
        from: (Ino, &Name),
        to: (Ino, &Name),
        mode: RenameMode,
    ) -> Result<(), Errno> {
        let from = EntryName { parent: from.0, name: from.1 };
        let to = EntryName { parent: to.0, name: to.1 };
        let source = self.lookup(from.parent, from.name)?;
        let target = self.lookup(to.parent, to.name).ok();
        match (target, mode) {
            (Some(_), RenameMode::NoReplace) => return Err(Errno::EXIST),
            (None, RenameMode::Exchange) => return Err(Errno::NOENT),
            (Some(target), _) if target == source => return Ok(()),
            _ => {}
        }

        let is_directory = |ino: Ino| is_directory_kind(self.node(ino).kind);
        let exchanged = target.filter(|_| mode == RenameMode::Exchange);
        let source_loops = is_directory(source) && self.is_within(to.parent, source);
        let target_loops =
            exchanged.is_some_and(|t| is_directory(t) && self.is_within(from.parent, t));
        if source_loops || target_loops {
            return Err(Errno::INVAL);
        }

        if mode == RenameMode::Replace
            && let Some(target) = target
        {
            match (is_directory(source), is_directory(target)) {
                (true, false) => return Err(Errno::NOTDIR),
                (false, true) => return Err(Errno::ISDIR),
                (true, true) if !self.node(target).entries.is_empty() => {
                    return Err(Errno::NOTEMPTY);
                }
                _ => {}
            }
        }

        self.remove_entry(from);
        if let Some(target) = target {
            self.remove_entry(to);
            if mode == RenameMode::Exchange {
                self.insert_entry(from, target);
            } else {
                self.drop_name(target);
            }
        }

        self.insert_entry(to, source);
        Ok(())
    }

    fn remove_entry(&mut self, EntryName { parent, name }: EntryName<'_>) {
        let ino = self.node_mut(parent).entries.remove(name).unwrap();
        self.node_mut(parent).nlink -= u32::from(is_directory_kind(self.node(ino).kind));
    }

    fn insert_entry(&mut self, EntryName { parent, name }: EntryName<'_>, ino: Ino) {
        let kind = self.node(ino).kind;
        self.node_mut(parent).entries.insert(name.clone(), ino);
        self.node_mut(parent).nlink += u32::from(is_directory_kind(kind));
        if is_directory_kind(kind) {
            self.node_mut(ino).parent = parent;
        }
    }

    /// Changes a file's bytes.
    pub fn change(&mut self, ino: Ino, change: impl FnOnce(&mut Vec<u8>)) {
        let node = self.node_mut(ino);
        change(Arc::make_mut(&mut node.data));
        node.mtime = None;
    }

    pub fn write(&mut self, ino: Ino, offset: u64, bytes: &[u8]) {
        let end = offset as usize + bytes.len();
        self.change(ino, |data| {
            if data.len() < end {
                data.resize(end, 0);
            }
            data[offset as usize..end].copy_from_slice(bytes);
        });
    }

    pub fn zero(&mut self, ino: Ino, range: Range<u64>, keep_size: bool) {
        let end = range.end as usize;
        self.change(ino, |data| {
            if data.len() < end && !keep_size {
                data.resize(end, 0);
            }
            let stop = end.min(data.len());
            data[(range.start as usize).min(stop)..stop].fill(0);
        });
    }

    /// Returns every entry that is reachable from the root.
    pub fn listing(&self) -> Listing {
        let mut listing = Listing::new();
        let mut stack = vec![(Vec::new(), Ino::ROOT)];
        while let Some((path, ino)) = stack.pop() {
            let node = self.node(ino);
            for (name, child) in &node.entries {
                let path = [path.as_slice(), b"/", name.as_bytes()].concat();
                stack.push((path, *child));
            }

            let target = match node.kind {
                FileKind::Symlink => node.data.to_vec(),
                _ => Vec::new(),
            };
            let entry = Entry {
                ino,
                kind: node.kind,
                mode: node.mode,
                owner: node.owner,
                nlink: node.nlink,
                target,
                xattrs: node.xattrs.clone(),
            };
            listing.insert(path, entry);
        }

        listing
    }

    /// Drops unlinked inodes, once nothing is open.
    pub fn drop_orphans(&mut self) {
        self.nodes.retain(|_, node| node.nlink > 0);
    }
}
