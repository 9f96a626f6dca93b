//! A simple model of the POSIX tree and its quotas.

use std::collections::BTreeMap;

use crate::metadata::{MetadataError, Namespace, QuotaLimits, RenameMode};
use crate::types::{Cid, FileKind, Ino, Name};

#[derive(Debug, Clone)]
pub(super) struct Node {
    pub kind: FileKind,
    pub entries: BTreeMap<Name, Ino>,
    pub xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    pub content: Option<Cid>,
    pub size: u64,
    pub version: u64,
    /// Uncommitted growth.
    pub staged: i64,
    /// For an orphan, the quotas that it was charged to when it was unlinked.
    pub charged: Vec<Ino>,
}

/// The expected state of the tree according to POSIX.
pub(super) struct Model {
    pub nodes: BTreeMap<Ino, Node>,
    /// Every inode number used so far. Operations also target deleted inodes.
    pub known: Vec<Ino>,
    /// Quota limits by directory.
    pub quotas: BTreeMap<Ino, QuotaLimits>,
}

pub(super) type ModelResult<T> = Result<T, MetadataError>;

impl Model {
    pub fn new() -> Self {
        let mut model = Self { nodes: BTreeMap::new(), known: Vec::new(), quotas: BTreeMap::new() };
        model.add(Ino::ROOT, FileKind::Directory);
        model
    }

    pub fn add(&mut self, ino: Ino, kind: FileKind) {
        let entries = BTreeMap::new();
        let xattrs = BTreeMap::new();
        let new = Node {
            kind,
            entries,
            xattrs,
            content: None,
            size: 0,
            version: 0,
            staged: 0,
            charged: Vec::new(),
        };
        assert!(self.nodes.insert(ino, new).is_none());
        assert!(!self.known.contains(&ino), "inode number {ino} was reused");
        self.known.push(ino);
    }

    pub fn is_directory(&self, ino: Ino) -> bool {
        self.nodes.get(&ino).is_some_and(|node| node.kind == FileKind::Directory)
    }

    /// Returns the parent directory of each link to `ino`.
    pub fn linking_directories(&self, ino: Ino) -> Vec<Ino> {
        let named = |(parent, node): (&Ino, &Node)| {
            vec![*parent; node.entries.values().filter(|existing| **existing == ino).count()]
        };
        self.nodes.iter().flat_map(named).collect()
    }

    pub fn is_gone(&self, ino: Ino) -> bool {
        ino != Ino::ROOT && self.linking_directories(ino).is_empty()
    }

    pub fn links(&self, ino: Ino) -> u32 {
        match self.is_directory(ino) {
            true if self.is_gone(ino) => 0,
            true => {
                let entries = &self.nodes[&ino].entries;
                2 + entries.values().filter(|child| self.is_directory(**child)).count() as u32
            }
            false => self.linking_directories(ino).len() as u32,
        }
    }

    pub fn find(&self, parent: Ino, name: &Name) -> Option<Ino> {
        self.nodes.get(&parent)?.entries.get(name).copied()
    }

    pub fn folder(&self, ino: Ino) -> ModelResult<()> {
        match self.nodes.get(&ino) {
            None => Err(MetadataError::NotFound),
            Some(node) if node.kind != FileKind::Directory => {
                Err(MetadataError::NotADirectory(ino))
            }
            Some(_) => Ok(()),
        }
    }

    pub fn open_folder(&self, ino: Ino) -> ModelResult<()> {
        self.folder(ino)?;
        if self.is_gone(ino) { Err(MetadataError::NotFound) } else { Ok(()) }
    }

    fn is_below(&self, mut current: Ino, above: Ino) -> bool {
        loop {
            if current == above {
                return true;
            }
            match self.linking_directories(current).first() {
                Some(parent) if current != Ino::ROOT => current = *parent,
                _ => return false,
            }
        }
    }

    pub fn may_rename(
        &self,
        from: (Ino, &Name),
        to: (Ino, &Name),
        mode: RenameMode,
    ) -> ModelResult<bool> {
        let source = self.find(from.0, from.1).ok_or(MetadataError::NotFound)?;
        self.open_folder(to.0)?;
        let target = self.find(to.0, to.1);
        match (target, mode) {
            (Some(_), RenameMode::NoReplace) => return Err(MetadataError::Exists),
            (None, RenameMode::Exchange) => return Err(MetadataError::NotFound),
            (Some(existing), _) if existing == source => return Ok(false),
            _ => {}
        }

        let exchange_makes_loop = mode == RenameMode::Exchange
            && target.is_some_and(|existing| self.is_below(from.0, existing));
        if self.is_below(to.0, source) || exchange_makes_loop {
            return Err(MetadataError::Invalid(""));
        }

        let replaces = matches!(mode, RenameMode::Replace | RenameMode::Whiteout { .. });
        if let Some(existing) = target.filter(|_| replaces) {
            match (self.is_directory(source), self.is_directory(existing)) {
                (true, false) => return Err(MetadataError::NotADirectory(existing)),
                (false, true) => return Err(MetadataError::IsADirectory(existing)),
                (true, true) if !self.nodes[&existing].entries.is_empty() => {
                    return Err(MetadataError::NotEmpty(existing));
                }
                _ => {}
            }
        }

        Ok(true)
    }

    /// Returns the quotas at and above a directory.
    pub fn chain(&self, directory: Ino) -> Vec<Ino> {
        let mut current = directory;
        let mut chain = Vec::new();
        loop {
            if self.quotas.contains_key(&current) {
                chain.push(current);
            }
            match self.linking_directories(current).first() {
                Some(parent) if current != Ino::ROOT => current = *parent,
                _ => return chain,
            }
        }
    }

    /// Returns the quotas that an inode is charged to. The tree chooses which link determines them.
    pub fn counted_by(&self, tree: &Namespace, ino: Ino) -> Vec<Ino> {
        match self.is_gone(ino) {
            true => self.nodes[&ino].charged.clone(),
            false if ino == Ino::ROOT => Vec::new(),
            false => self.chain(tree.inode(ino).unwrap().parent),
        }
    }

    /// Returns the bytes and inodes charged to a quota.
    pub fn usage(&self, tree: &Namespace, quota: Ino, live: bool) -> (i64, i64) {
        let counted = |(ino, node): (&Ino, &Node)| {
            // A recovered tree has neither orphan charges nor staged growth.
            let counts =
                (live || !self.is_gone(*ino)) && self.counted_by(tree, *ino).contains(&quota);
            let staged = if live { node.staged } else { 0 };
            counts.then(|| (node.size.cast_signed() + staged, 1))
        };
        let add = |sum: (i64, i64), amount: (i64, i64)| (sum.0 + amount.0, sum.1 + amount.1);
        self.nodes.iter().filter_map(counted).fold((0, 0), add)
    }

    /// Checks the amounts added to each quota against its limits.
    pub fn allows(&self, tree: &Namespace, added: &[(Vec<Ino>, i64, i64)]) -> ModelResult<()> {
        let mut sums: BTreeMap<Ino, (i64, i64)> = BTreeMap::new();
        for (chain, bytes, inodes) in added {
            for quota in chain {
                let sum = sums.entry(*quota).or_default();
                *sum = (sum.0 + bytes, sum.1 + inodes);
            }
        }

        for (quota, (bytes, inodes)) in sums {
            let Some(limits) = self.quotas.get(&quota) else { continue };
            let used = self.usage(tree, quota, true);
            let over = |limit: Option<u64>, used: i64, more: i64| {
                more > 0 && limit.is_some_and(|limit| used + more > limit.cast_signed())
            };
            if over(limits.bytes, used.0, bytes) || over(limits.inodes, used.1, inodes) {
                return Err(MetadataError::QuotaExceeded(quota));
            }
        }

        Ok(())
    }

    /// Checks whether quotas allow `moves`. `left` is a directory in which an inode is also
    /// created.
    pub fn may_cross(
        &self,
        tree: &Namespace,
        moves: &[(Ino, Ino, Ino)],
        left: Option<Ino>,
    ) -> ModelResult<()> {
        let mut added: Vec<_> = left.map(|dir| (self.chain(dir), 0, 1)).into_iter().collect();
        for (ino, from, to) in moves {
            let old = self.chain(*from);
            let new = self.chain(*to);
            if old == new {
                continue;
            }
            if self.is_directory(*ino) || self.links(*ino) > 1 {
                return Err(MetadataError::CrossesQuota(*ino));
            }

            let bytes = self.nodes[ino].size.cast_signed() + self.nodes[ino].staged;
            added.extend([(old, -bytes, -1), (new, bytes, 1)]);
        }

        self.allows(tree, &added)
    }

    pub fn entries(&mut self, ino: Ino) -> &mut BTreeMap<Name, Ino> {
        &mut self.nodes.get_mut(&ino).unwrap().entries
    }
}
