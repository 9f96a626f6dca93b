//! A simple model of the POSIX tree and its quotas.

use std::collections::BTreeMap;

use cairnfs_base::types::{Cid, FileKind, Ino, Name};

use crate::{EntryName, MetadataError, Namespace, QuotaLimits, RenameMode};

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

/// An amount that an operation adds to each of `quotas`.
pub(super) struct Charge {
    quotas: Vec<Ino>,
    bytes: i64,
    inodes: i64,
}

impl Charge {
    pub fn new_inode(quotas: Vec<Ino>) -> Self {
        Self { quotas, bytes: 0, inodes: 1 }
    }

    pub fn growth(quotas: Vec<Ino>, bytes: i64) -> Self {
        Self { quotas, bytes, inodes: 0 }
    }

    /// Returns the refund and the charge for a file that moves between quotas.
    pub fn transfer(from: Vec<Ino>, to: Vec<Ino>, bytes: i64) -> [Self; 2] {
        [Self { quotas: from, bytes: -bytes, inodes: -1 }, Self { quotas: to, bytes, inodes: 1 }]
    }
}

/// An inode that a rename moves from one directory to another.
pub(super) struct Move {
    pub ino: Ino,
    pub from: Ino,
    pub to: Ino,
}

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

    /// Returns whether the inode has no name, so that it is an orphan or was deleted.
    pub fn is_gone(&self, ino: Ino) -> bool {
        ino != Ino::ROOT && self.linking_directories(ino).is_empty()
    }

    pub fn links(&self, ino: Ino) -> u32 {
        if !self.is_directory(ino) {
            return self.linking_directories(ino).len() as u32;
        }
        if self.is_gone(ino) {
            return 0;
        }

        let entries = &self.nodes[&ino].entries;
        2 + entries.values().filter(|child| self.is_directory(**child)).count() as u32
    }

    pub fn find(&self, parent: Ino, name: &Name) -> Option<Ino> {
        self.nodes.get(&parent)?.entries.get(name).copied()
    }

    pub fn check_directory(&self, ino: Ino) -> ModelResult<()> {
        match self.nodes.get(&ino) {
            None => Err(MetadataError::NotFound),
            Some(node) if node.kind != FileKind::Directory => {
                Err(MetadataError::NotADirectory(ino))
            }
            Some(_) => Ok(()),
        }
    }

    pub fn check_linked_directory(&self, ino: Ino) -> ModelResult<()> {
        self.check_directory(ino)?;
        if self.is_gone(ino) { Err(MetadataError::NotFound) } else { Ok(()) }
    }

    fn is_below(&self, mut current: Ino, ancestor: Ino) -> bool {
        loop {
            if current == ancestor {
                return true;
            }
            match self.linking_directories(current).first() {
                Some(parent) if current != Ino::ROOT => current = *parent,
                _ => return false,
            }
        }
    }

    /// Returns whether the rename moves anything. It does not if both names link to one inode.
    pub fn check_rename(
        &self,
        from: EntryName<'_>,
        to: EntryName<'_>,
        mode: RenameMode,
    ) -> ModelResult<bool> {
        let source = self.find(from.parent, from.name).ok_or(MetadataError::NotFound)?;
        self.check_linked_directory(to.parent)?;
        let target = self.find(to.parent, to.name);
        match (target, mode) {
            (Some(_), RenameMode::NoReplace) => return Err(MetadataError::Exists),
            (None, RenameMode::Exchange) => return Err(MetadataError::NotFound),
            (Some(existing), _) if existing == source => return Ok(false),
            _ => {}
        }

        let exchange_makes_loop = mode == RenameMode::Exchange
            && target.is_some_and(|existing| self.is_below(from.parent, existing));
        if self.is_below(to.parent, source) || exchange_makes_loop {
            return Err(MetadataError::Invalid(""));
        }

        let replaces = matches!(mode, RenameMode::Replace | RenameMode::Whiteout { .. });
        if replaces && let Some(existing) = target {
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
    pub fn quota_chain(&self, directory: Ino) -> Vec<Ino> {
        let mut current = directory;
        let mut quota_chain = Vec::new();
        loop {
            if self.quotas.contains_key(&current) {
                quota_chain.push(current);
            }
            match self.linking_directories(current).first() {
                Some(parent) if current != Ino::ROOT => current = *parent,
                _ => return quota_chain,
            }
        }
    }

    /// Returns the quotas that an inode is charged to. The tree chooses which link determines them.
    pub fn charged_quotas(&self, tree: &Namespace, ino: Ino) -> Vec<Ino> {
        if self.is_gone(ino) {
            self.nodes[&ino].charged.clone()
        } else if ino == Ino::ROOT {
            Vec::new()
        } else {
            self.quota_chain(tree.inode(ino).unwrap().parent)
        }
    }

    /// Returns the bytes and inodes charged to a quota.
    pub fn usage(&self, tree: &Namespace, quota: Ino, is_live: bool) -> (i64, i64) {
        let mut bytes = 0;
        let mut inodes = 0;
        for (ino, node) in &self.nodes {
            // A recovered tree has neither orphan charges nor staged growth.
            let is_charged = (is_live || !self.is_gone(*ino))
                && self.charged_quotas(tree, *ino).contains(&quota);
            if is_charged {
                let staged = if is_live { node.staged } else { 0 };
                bytes += node.size.cast_signed() + staged;
                inodes += 1;
            }
        }

        (bytes, inodes)
    }

    /// Checks the amounts added to each quota against its limits.
    pub fn check_limits(&self, tree: &Namespace, added: &[Charge]) -> ModelResult<()> {
        let mut sums: BTreeMap<Ino, (i64, i64)> = BTreeMap::new();
        for charge in added {
            for quota in &charge.quotas {
                let (bytes, inodes) = sums.entry(*quota).or_default();
                *bytes += charge.bytes;
                *inodes += charge.inodes;
            }
        }

        for (quota, (bytes, inodes)) in sums {
            let Some(limits) = self.quotas.get(&quota) else { continue };
            let (used_bytes, used_inodes) = self.usage(tree, quota, true);
            let exceeds = |limit: Option<u64>, used: i64, growth: i64| {
                growth > 0 && limit.is_some_and(|limit| used + growth > limit.cast_signed())
            };
            if exceeds(limits.bytes, used_bytes, bytes)
                || exceeds(limits.inodes, used_inodes, inodes)
            {
                return Err(MetadataError::QuotaExceeded(quota));
            }
        }

        Ok(())
    }

    /// Checks whether quotas allow `moves`.
    /// `whiteout_dir` is the directory in which the rename also creates a whiteout.
    pub fn check_quota_moves(
        &self,
        tree: &Namespace,
        moves: &[Move],
        whiteout_dir: Option<Ino>,
    ) -> ModelResult<()> {
        let mut added: Vec<_> =
            whiteout_dir.map(|dir| Charge::new_inode(self.quota_chain(dir))).into_iter().collect();
        for Move { ino, from, to } in moves {
            let old = self.quota_chain(*from);
            let new = self.quota_chain(*to);
            if old == new {
                continue;
            }
            if self.is_directory(*ino) || self.links(*ino) > 1 {
                return Err(MetadataError::CrossesQuota(*ino));
            }

            let bytes = self.nodes[ino].size.cast_signed() + self.nodes[ino].staged;
            added.extend(Charge::transfer(old, new, bytes));
        }

        self.check_limits(tree, &added)
    }

    pub fn entries(&mut self, ino: Ino) -> &mut BTreeMap<Name, Ino> {
        &mut self.nodes.get_mut(&ino).unwrap().entries
    }
}
