//! Checks that directory entries, inodes, content records, indexes and counters are consistent.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::problem::Problem;
use super::repair::{Fixes, Repairer};
use crate::metadata::catalog::coverage::TrustedSince;
use crate::metadata::catalog::pins::PinOrder;
use crate::metadata::catalog::stats::{Stats, StatsDelta};
use crate::metadata::catalog::{backends, pins};
use crate::metadata::database::Database;
use crate::metadata::engine::scan::Scan;
use crate::metadata::engine::traits::Reader;
use crate::metadata::error::{MetadataError, Result};
use crate::metadata::keys;
use crate::metadata::namespace::entries::order_key;
use crate::metadata::namespace::limits::{FIRST_COOKIE, MAX_DEPTH};
use crate::metadata::namespace::quota::manage;
use crate::metadata::namespace::quota::records::UsageRecord;
use crate::metadata::namespace::snapshots::SnapshotTrees;
use crate::metadata::records::{
    ContentRecord, CopyState, DentryRecord, InodeRecord, OrderRecord, QueueRecord, Stored, decode,
    encode,
};
use crate::metadata::restore_points::deltas::load_deltas;
use crate::metadata::restore_points::records::{OWNER, each_inode_version};
use crate::types::macros::component;
use crate::types::{BackendId, Cid, FileKind, Ino, Name};

/// Inodes and content records held in memory per pass, at about 100 bytes each. A larger volume is
/// checked in several passes, each covering a share of the inode numbers and CIDs.
const ITEMS_PER_PASS: u64 = 1 << 20;

/// An inode's link information, as derived from directory entries.
#[derive(Default)]
struct LinkSummary {
    names: u32,
    /// The directory that contains one of its links.
    parent: u64,
    /// For a directory: the number of entries, their total name length, the number of
    /// subdirectories and the first unused cookie.
    entries: u64,
    bytes: u64,
    subdirectories: u32,
    next_cookie: u64,
}

struct Checker<'c> {
    reader: &'c dyn Reader,
    report: &'c mut dyn FnMut(Problem),
    fixes: Fixes,
    found: u64,
    repairable: u64,
    delta: StatsDelta,
    trusted_since: TrustedSince,
    passes: u64,
    pass: u64,
}

component! {
    /// Checks and repairs the metadata.
    pub(crate) struct Fsck(
        db: &Arc<Database>,
        repairer: &Arc<Repairer>,
        snapshots: &Arc<SnapshotTrees>,
    ) {
        db: Arc<Database> = Arc::clone(db),
        repairer: Arc<Repairer> = Arc::clone(repairer),
        snapshots: Arc<SnapshotTrees> = Arc::clone(snapshots),
    }
}

impl Fsck {
    /// Checks in one snapshot that entries, link counts, reference counts, indexes and counters are
    /// consistent. Returns the number of problems found or, with `repair`, repaired.
    ///
    /// `repair` fixes everything that can be derived from other rows. Inodes without a name are
    /// moved to `/lost+found`; none is discarded. Repair is not safe against concurrent changes, so
    /// use it only on an unmounted volume.
    pub fn check(&self, repair: bool, report: &mut dyn FnMut(Problem)) -> Result<u64> {
        // A partially created or removed snapshot would appear inconsistent.
        let _snapshots = self.snapshots.lock();
        self.snapshots.clear_unfinished()?;
        let kept = self.snapshots.snapshots().unwrap_or_default().into_iter();
        let frozen: u64 = kept.map(|(_, _, note)| note.files + note.directories).sum();
        let (snapshot, stats) = {
            let commit_state = self.db.lock();
            (self.db.snapshot()?, commit_state.stats().clone())
        };

        let max_items = stats.pins.max(stats.files.saturating_add(stats.directories + frozen));
        let mut check = Checker {
            reader: snapshot.as_ref(),
            report,
            fixes: Fixes::default(),
            found: 0,
            repairable: 0,
            delta: StatsDelta::default(),
            trusted_since: backends::trusted_since(snapshot.as_ref())?,
            passes: 1 + max_items / ITEMS_PER_PASS,
            pass: 0,
        };

        for pass in 0..check.passes {
            check.pass = pass;
            check.tree()?;
        }

        check.indexes()?;
        check.pin_indexes()?;
        check.numbers()?;
        check.check_cycles()?;
        check.quotas()?;
        if !Stats::default().plus(&check.delta).agrees(stats) {
            check.report_problem(Problem::Counters);
        }

        let Checker { fixes, found, repairable, .. } = check;
        drop(snapshot);
        if repair && repairable > 0 {
            self.repairer.repair(fixes)?;
            return Ok(repairable);
        }
        Ok(if repair { 0 } else { found })
    }
}

impl Checker<'_> {
    fn report_problem(&mut self, problem: Problem) {
        self.found += 1;
        self.repairable += u64::from(problem.is_repairable());
        (self.report)(problem);
    }

    fn index(&mut self, key: &[u8], what: &'static str) {
        self.report_problem(Problem::Index { key: key.escape_ascii().to_string(), what });
    }

    /// Decodes a row, or reports it as damaged and returns `None`.
    fn row<T: Stored>(&mut self, key: &[u8], value: &[u8]) -> Option<T> {
        match decode(key, value) {
            Ok(row) => Some(row),
            Err(error) => {
                self.report_problem(Problem::Damaged(error.to_string()));
                None
            }
        }
    }

    fn inode(&self, ino: Ino) -> Result<Option<InodeRecord>> {
        let key = keys::inode(ino);
        // Damaged rows are reported by the scan of the inode table.
        Ok(self.reader.get(&key)?.and_then(|value| decode(&key, &value).ok()))
    }

    /// Returns whether `number` belongs to the current pass.
    fn is_in_pass(&self, number: u64) -> bool {
        number % self.passes == self.pass
    }

    fn is_content_in_pass(&self, root: &Cid) -> bool {
        let digest = root.hash().digest();
        let number = digest.get(..8).and_then(|bytes| bytes.try_into().ok());
        self.is_in_pass(number.map_or(0, u64::from_be_bytes))
    }

    /// Calls `each` for every row of a table, stopping at the first error.
    fn each(
        &mut self,
        table: u8,
        each: &mut dyn FnMut(&mut Self, &[u8], &[u8]) -> Result<()>,
    ) -> Result<()> {
        self.reader.try_each(&[table], |key, value| each(self, key, value))
    }

    /// Cross-checks the entries, inodes and content records of the current pass.
    fn tree(&mut self) -> Result<()> {
        self.each(keys::ORDER, &mut Self::order)?;
        let mut named: HashMap<u64, LinkSummary> = HashMap::new();
        self.each(keys::DENTRY, &mut |check, key, value| check.name(key, value, &mut named))?;

        let mut refs: HashMap<Cid, (u64, Ino)> = HashMap::new();
        self.each(keys::INODE, &mut |check, key, value| {
            let Some(inode) = check.row::<InodeRecord>(key, value) else { return Ok(()) };
            let ino = Ino(keys::number_in(key).unwrap_or(0));
            if check.pass == 0 && !ino.is_frozen() {
                check.delta.inode(None, Some(&inode));
            }

            if let Some(root) = inode.content.filter(|root| check.is_content_in_pass(root)) {
                refs.entry(root).or_insert((0, ino)).0 += 1;
            }

            if check.is_in_pass(ino.0) {
                check.links(ino, &inode, &named.remove(&ino.0).unwrap_or_default())?;
            }
            Ok(())
        })?;

        self.version_references(&mut refs)?;
        self.each(keys::CONTENT, &mut |check, key, value| {
            let Ok(root) = Cid::try_from(&key[1..]) else {
                check.report_problem(Problem::Damaged(key.escape_ascii().to_string()));
                return Ok(());
            };
            if !check.is_content_in_pass(&root) {
                return Ok(());
            }

            let found = refs.remove(&root).map_or(0, |(count, _)| count);
            let Some(record) = check.row::<ContentRecord>(key, value) else { return Ok(()) };
            check.delta.content(None, Some(&record), &check.trusted_since);
            if found != record.refs {
                check.report_problem(Problem::ReferenceCount { root, found, said: record.refs });
                if found == 0 {
                    // Unreferenced content is not a pin, so drop its index rows.
                    for key in check.pin_keys(&root, &record)? {
                        check.fixes.remove(&key);
                    }
                }
                check.fixes.put(key, encode(&ContentRecord { refs: found, ..record.clone() }));
            }

            check.pin(&root, &ContentRecord { refs: found, ..record })
        })?;

        for (root, (_, ino)) in refs {
            self.report_problem(Problem::UnknownContent { ino, root });
        }
        Ok(())
    }

    /// Counts the references that earlier versions of files hold.
    fn version_references(&mut self, refs: &mut HashMap<Cid, (u64, Ino)>) -> Result<()> {
        let counted = each_inode_version(self.reader, &mut |key, version| {
            match version.inode(key.row).map(|inode| inode.and_then(|inode| inode.content)) {
                Ok(Some(root)) if version.has_reference && self.is_content_in_pass(&root) => {
                    let ino = Ino(keys::number_in(key.row).unwrap_or(0));
                    refs.entry(root).or_insert((0, ino)).0 += 1;
                }
                Err(error) if self.pass == 0 => {
                    self.report_problem(Problem::Damaged(format!("in a restore point, {error}")));
                }
                _ => {}
            }

            Ok(())
        });

        let counted = counted.and_then(|()| load_deltas(self.reader)).map(|deltas| {
            for delta in deltas.values() {
                for root in delta.references().filter(|root| self.is_content_in_pass(root)) {
                    refs.entry(root).or_insert((0, delta.ino)).0 += 1;
                }
            }
        });
        if let Err(error @ MetadataError::Damaged { .. }) = &counted {
            self.report_problem(Problem::Damaged(error.to_string()));
            return Ok(());
        }
        counted
    }

    /// Checks that all index rows of a pin exist.
    fn pin(&mut self, root: &Cid, record: &ContentRecord) -> Result<()> {
        for key in self.pin_keys(root, record)? {
            if self.reader.get(&key)?.is_none() {
                self.index(&key, "missing");
                self.fixes.put(&key, Vec::new());
            }
        }
        Ok(())
    }

    fn pin_keys(&self, root: &Cid, record: &ContentRecord) -> Result<Vec<Vec<u8>>> {
        let key = keys::of_cid(keys::QUEUE, root);
        let row = self.reader.get(&key)?.and_then(|value| decode(&key, &value).ok());
        Ok(pins::all_keys(root, record, row.as_ref()))
    }

    /// Finds pin index rows that belong to no pin.
    fn pin_indexes(&mut self) -> Result<()> {
        for (table, order) in [
            (keys::AT_RISK, PinOrder::ByRisk),
            (keys::DAMAGED, PinOrder::Damaged(CopyState::Corrupt, None)),
            (keys::HELD, PinOrder::At(BackendId::local())),
            (keys::SORTED, PinOrder::BySize(0..=u64::MAX)),
        ] {
            self.each(table, &mut |check, key, _| {
                let root = order.root_in(key);
                let wanted = match &root {
                    Some(root) => {
                        let content = keys::of_cid(keys::CONTENT, root);
                        let record = check.reader.get(&content)?;
                        match record.and_then(|value| decode(&content, &value).ok()) {
                            Some(record) => check.pin_keys(root, &record)?,
                            None => Vec::new(),
                        }
                    }
                    None => Vec::new(),
                };

                if !wanted.iter().any(|wanted| wanted == key) {
                    check.index(key, "stale");
                    check.fixes.remove(key);
                }
                Ok(())
            })?;
        }

        Ok(())
    }

    /// Checks that a directory order row has a matching entry.
    fn order(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let (Some(parent), Some(cookie)) = (keys::number_in(key), keys::second_number_in(key))
        else {
            self.index(key, "stale");
            self.fixes.remove(key);
            return Ok(());
        };
        if !self.is_in_pass(parent) {
            return Ok(());
        }

        let name = decode::<OrderRecord>(key, value).ok().map(|row| row.name);
        let dentry = match &name {
            Some(name) => {
                let key = keys::under(keys::DENTRY, Ino(parent), name.as_bytes());
                self.reader.get(&key)?.and_then(|value| decode::<DentryRecord>(&key, &value).ok())
            }
            None => None,
        };
        if dentry.is_none_or(|dentry| dentry.cookie != cookie) {
            self.index(key, "stale");
            // If the entry exists, checking it recreates the order row.
            self.fixes.remove(key);
        }
        Ok(())
    }

    /// Checks a directory entry and counts it for its directory and its inode.
    fn name(
        &mut self,
        key: &[u8],
        value: &[u8],
        named: &mut HashMap<u64, LinkSummary>,
    ) -> Result<()> {
        let name = keys::rest_of(key).and_then(|name| Name::new(name).ok());
        let (Some(parent), Some(name)) = (keys::number_in(key), name) else {
            if self.pass == 0 {
                self.report_problem(Problem::Damaged(key.escape_ascii().to_string()));
            }
            return Ok(());
        };

        let dentry: DentryRecord = match decode(key, value) {
            Ok(dentry) => dentry,
            Err(error) => {
                if self.is_in_pass(parent) {
                    self.report_problem(Problem::Damaged(error.to_string()));
                }
                return Ok(());
            }
        };

        let is_in_pass = self.is_in_pass(parent);
        let child_in_pass = self.is_in_pass(dentry.ino.0);
        if !is_in_pass && !child_in_pass {
            return Ok(());
        }

        let parent = Ino(parent);
        let Some(inode) = self.inode(dentry.ino)? else {
            // A damaged inode still exists, so its entries are kept.
            let exists = self.reader.get(&keys::inode(dentry.ino))?.is_some();
            if is_in_pass && !exists {
                let text = name.as_bytes().escape_ascii().to_string();
                self.report_problem(Problem::DanglingName { parent, name: text, ino: dentry.ino });
                self.fixes.remove(key);
                self.fixes.remove(&order_key(parent, dentry.cookie));
                return Ok(());
            }

            if is_in_pass {
                count_entry(named.entry(parent.0).or_default(), &name, &dentry);
            }
            return Ok(());
        };

        if child_in_pass {
            let child = named.entry(dentry.ino.0).or_default();
            child.names += 1;
            child.parent = parent.0;
        }

        if !is_in_pass {
            return Ok(());
        }

        let right = DentryRecord { kind: inode.kind, ..dentry };
        if right.kind != dentry.kind {
            let text = name.as_bytes().escape_ascii().to_string();
            self.report_problem(Problem::Kind { parent, name: text, ino: dentry.ino });
            self.fixes.put(key, encode(&right));
        }

        let order = order_key(parent, dentry.cookie);
        let wanted = encode(&OrderRecord { name: name.clone(), ino: dentry.ino, kind: right.kind });
        let held = self.reader.get(&order)?;
        if held.as_ref() != Some(&wanted) {
            self.index(&order, if held.is_some() { "wrong" } else { "missing" });
            self.fixes.put(&order, wanted);
        }
        count_entry(named.entry(parent.0).or_default(), &name, &right);
        Ok(())
    }

    /// Checks an inode record against the directory entries.
    fn links(&mut self, ino: Ino, inode: &InodeRecord, named: &LinkSummary) -> Result<()> {
        let directory = inode.kind == FileKind::Directory;
        // These two inodes have no directory entry.
        let top = matches!(ino, Ino::ROOT | Ino::SNAPSHOTS);
        let names = named.names + u32::from(top);
        let orphan_key = keys::number(keys::ORPHAN, ino.0);
        let orphan = self.reader.get(&orphan_key)?.is_some();
        let mut right = inode.clone();
        if names == 0 && inode.nlink > 0 {
            self.report_problem(Problem::Nameless { ino, said: inode.nlink });
            self.fixes.rescue(ino);
        }

        let links = match (names, directory) {
            (0, _) => inode.nlink,
            (_, true) => 2 + named.subdirectories,
            (names, false) => names,
        };
        if links != inode.nlink {
            self.report_problem(Problem::LinkCount { ino, found: links, said: inode.nlink });
            right.nlink = links;
        }

        if orphan != (right.nlink == 0) {
            self.index(&orphan_key, if orphan { "stale" } else { "missing" });
            if orphan {
                self.fixes.remove(&orphan_key);
            } else {
                self.fixes.put(&orphan_key, vec![1]);
            }
        }

        if directory {
            if names > 1 {
                self.report_problem(Problem::Directory {
                    ino,
                    reason: "it has multiple directory entries",
                });
            }

            if (named.entries, named.bytes) != (inode.entries, inode.size) {
                let found = named.entries;
                let said = inode.entries;
                self.report_problem(Problem::EntryCount { ino, found, said });
                (right.entries, right.size) = (named.entries, named.bytes);
            }

            if inode.next_cookie < named.next_cookie.max(FIRST_COOKIE) {
                self.index(&keys::inode(ino), "wrong (the next readdir cookie is too low)");
                right.next_cookie = named.next_cookie.max(FIRST_COOKIE);
            }
        }

        let parents = self.parents_of(ino)?;
        let several = !directory && links > 1;
        let listed = parents.contains_key(&named.parent) && parents.contains_key(&inode.parent.0);
        if several && (parents.values().sum::<u64>() != u64::from(links) || !listed) {
            self.index(&keys::number(keys::PARENT, ino.0), "wrong");
            self.fixes.relink(ino, &parents);
        } else if !several && !parents.is_empty() {
            self.index(&keys::number(keys::PARENT, ino.0), "stale");
            self.fixes.relink(ino, &parents);
        }

        if (names == 1 || several && !listed) && !top && inode.parent.0 != named.parent {
            let found = Ino(named.parent);
            self.report_problem(Problem::Parent { ino, found, said: inode.parent });
            right.parent = found;
        }

        let prefix = keys::number(keys::XATTR, ino.0);
        let xattrs = self.reader.first(&prefix, &keys::end_of(&prefix))?.is_some();
        if xattrs != inode.has_xattrs {
            self.index(&keys::inode(ino), "inconsistent with the inode's extended attributes");
            right.has_xattrs = xattrs;
        }

        if right != *inode {
            self.fixes.put(&keys::inode(ino), encode(&right));
        }
        Ok(())
    }

    fn parents_of(&self, ino: Ino) -> Result<HashMap<u64, u64>> {
        let prefix = keys::number(keys::PARENT, ino.0);
        let mut parents = HashMap::new();
        self.reader.each(&prefix, |key, value| {
            let count = decode::<u32>(key, value).unwrap_or(0);
            parents.extend(keys::second_number_in(key).map(|parent| (parent, count.into())));
        })?;
        Ok(parents)
    }

    /// Finds rows that belong to a missing inode or content record.
    fn indexes(&mut self) -> Result<()> {
        for table in [keys::ORPHAN, keys::STAGED, keys::XATTR, keys::PARENT] {
            self.each(table, &mut |check, key, _| {
                let Some(ino) = keys::number_in(key).map(Ino) else { return Ok(()) };
                let is_restore_point = table == keys::XATTR && ino == OWNER;
                if !is_restore_point && check.reader.get(&keys::inode(ino))?.is_none() {
                    check.index(key, "stale");
                    check.fixes.remove(key);
                }
                Ok(())
            })?;
        }

        self.each(keys::QUEUE, &mut |check, key, value| {
            let Some(row) = check.row::<QueueRecord>(key, value) else { return Ok(()) };
            check.delta.queue(None, Some(&row));
            let mut content = key.to_vec();
            content[0] = keys::CONTENT;
            let record = check.reader.get(&content)?;
            let record = record.and_then(|v| decode::<ContentRecord>(&content, &v).ok());
            if record.is_none_or(|record| record.refs == 0) {
                check.index(key, "stale");
                check.fixes.remove(key);
            }
            Ok(())
        })
    }

    /// Checks that no inode number can be allocated twice.
    fn numbers(&mut self) -> Result<()> {
        let mut highest = 0;
        self.each(keys::INODE, &mut |_, key, _| {
            let live = keys::number_in(key).filter(|ino| !Ino(*ino).is_frozen());
            highest = live.unwrap_or(highest);
            Ok(())
        })?;

        let said = match self.reader.get(keys::NEXT_INO)? {
            Some(value) => self.row(keys::NEXT_INO, &value).unwrap_or(0),
            None => Ino::ROOT.0 + 1,
        };
        if highest >= said {
            self.report_problem(Problem::NextNumber { highest: Ino(highest), said });
            self.fixes.put(keys::NEXT_INO, encode(&(highest.saturating_add(1))));
        }
        Ok(())
    }

    /// Checks the recorded quota usage. A repair recounts it along with the counters.
    fn quotas(&mut self) -> Result<()> {
        let text = |usage: Option<UsageRecord>| match usage {
            Some(UsageRecord { counted: false, .. }) => "not counted yet".to_owned(),
            Some(usage) => format!("{} bytes and {} inodes", usage.bytes, usage.inodes),
            None => "none".to_owned(),
        };
        for (ino, (found, said)) in manage::compare(self.reader)? {
            if found != said {
                self.report_problem(Problem::Quota { ino, found: text(found), said: text(said) });
            }
        }
        Ok(())
    }

    /// Finds directories whose ancestors form a cycle instead of reaching the root.
    fn check_cycles(&mut self) -> Result<()> {
        let mut rooted: HashSet<u64> = HashSet::new();
        self.each(keys::INODE, &mut |check, key, value| {
            let Ok(inode) = decode::<InodeRecord>(key, value) else { return Ok(()) };
            let Some(ino) = keys::number_in(key) else { return Ok(()) };
            if inode.kind != FileKind::Directory || inode.nlink == 0 {
                return Ok(());
            }

            if rooted.len() as u64 > ITEMS_PER_PASS {
                rooted.clear();
            }

            let mut at = ino;
            let mut path = vec![ino];
            while at != Ino::ROOT.0 && !rooted.contains(&at) && path.len() <= MAX_DEPTH {
                match check.inode(Ino(at))? {
                    Some(inode) => at = inode.parent.0,
                    // A missing parent is reported elsewhere, as a wrong parent or a missing name.
                    None => return Ok(()),
                }

                if at == ino {
                    check.report_problem(Problem::Directory {
                        ino: Ino(ino),
                        reason: "it is its own ancestor",
                    });
                    return Ok(());
                }
                path.push(at);
            }

            if path.len() <= MAX_DEPTH {
                rooted.extend(path);
            }
            Ok(())
        })
    }
}

fn count_entry(directory: &mut LinkSummary, name: &Name, dentry: &DentryRecord) {
    directory.entries += 1;
    directory.bytes += name.as_bytes().len() as u64;
    directory.subdirectories += u32::from(dentry.kind == FileKind::Directory);
    directory.next_cookie = directory.next_cookie.max(dentry.cookie.saturating_add(1));
}
