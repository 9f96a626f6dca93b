//! Checks that directory entries, inodes, content records, indexes and counters are consistent.
//!
//! The check reads one snapshot, and derives link counts, reference counts and indexes from the
//! primary rows. It reports each difference from the stored values as a [`Problem`], and collects
//! the corrections in [`Fixes`] for `repair` to apply.
//!
//! A pin has rows in several indexes for replication. Each directory entry has a second row, its
//! *order row*, keyed by its cookie.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{BackendId, Cid, FileKind, Ino, Name};

use super::problem::Problem;
use super::repair::{Fixes, Repairer};
use super::tallies::{LinkSummary, References, count_entry, is_top, references_to};
use crate::catalog::coverage::TrustedSince;
use crate::catalog::pins::PinOrder;
use crate::catalog::stats::{Stats, StatsDelta};
use crate::catalog::{backends, pins};
use crate::database::Database;
use crate::engine::scan::Scan;
use crate::engine::traits::Reader;
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::namespace::entries::{EMPTY_DIRECTORY_LINKS, order_key};
use crate::namespace::limits::{FIRST_COOKIE, MAX_DEPTH};
use crate::namespace::quota::manage::{self, UsageComparison};
use crate::namespace::quota::records::{UsageRecord, orphan_row};
use crate::namespace::snapshots::SnapshotTrees;
use crate::records::{
    ContentRecord, CopyState, DentryRecord, InodeRecord, OrderRecord, QueueRecord, Stored, decode,
    encode,
};
use crate::restore_points::deltas::load_deltas;
use crate::restore_points::records::{OWNER, each_inode_version};

/// Inodes and content records held in memory per pass, at about 100 bytes each. A larger volume is
/// checked in several passes, each covering a share of the inode numbers and CIDs.
const ITEMS_PER_PASS: u64 = 1 << 20;

/// A decoded directory entry, with the parts of its key.
struct Entry {
    parent: Ino,
    name: Name,
    dentry: DentryRecord,
}

impl Entry {
    fn escaped_name(&self) -> String {
        self.name.as_bytes().escape_ascii().to_string()
    }
}

/// The state of one check, which reads a single snapshot.
struct Checker<'c> {
    reader: &'c dyn Reader,
    report: &'c mut dyn FnMut(Problem),
    fixes: Fixes,
    /// The number of problems so far.
    problem_count: u64,
    /// The number of those problems that `fixes` corrects.
    repairable: u64,
    /// The recount of the volume's counters.
    recount: StatsDelta,
    /// The time since which each backend is trusted, which the recount of replicas needs.
    trusted_since: TrustedSince,
    /// The total number of passes.
    passes: u64,
    /// The current pass, counted from 0.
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
        let snapshots = self.snapshots.snapshots().unwrap_or_default().into_iter();
        let snapshot_inodes: u64 =
            snapshots.map(|(_, _, note)| note.files + note.directories).sum();
        let (snapshot, stats) = {
            let commit_state = self.db.lock();
            (self.db.snapshot()?, commit_state.stats().clone())
        };

        let max_items = stats.pins.max(
            stats.files.saturating_add(stats.ignored_files + stats.directories + snapshot_inodes),
        );
        let mut checker = Checker {
            reader: snapshot.as_ref(),
            report,
            fixes: Fixes::default(),
            problem_count: 0,
            repairable: 0,
            recount: StatsDelta::default(),
            trusted_since: backends::trusted_since(snapshot.as_ref())?,
            passes: 1 + max_items / ITEMS_PER_PASS,
            pass: 0,
        };

        for pass in 0..checker.passes {
            checker.pass = pass;
            checker.check_tree()?;
        }

        checker.check_ownerless_rows()?;
        checker.check_pin_indexes()?;
        checker.check_inode_numbers()?;
        checker.check_cycles()?;
        checker.check_quotas()?;
        if !Stats::default().plus(&checker.recount).has_same_counters(stats) {
            checker.report_problem(Problem::Counters);
        }

        let Checker { fixes, problem_count, repairable, .. } = checker;
        drop(snapshot);
        if repair && repairable > 0 {
            self.repairer.repair(fixes)?;
            return Ok(repairable);
        }
        Ok(if repair { 0 } else { problem_count })
    }
}

impl Checker<'_> {
    fn report_problem(&mut self, problem: Problem) {
        self.problem_count += 1;
        if problem.is_repairable() {
            self.repairable += 1;
        }
        (self.report)(problem);
    }

    fn report_index_problem(&mut self, key: &[u8], what: &'static str) {
        self.report_problem(Problem::Index { key: key.escape_ascii().to_string(), what });
    }

    /// Reports an index row that should not exist, and schedules its deletion.
    fn remove_stale(&mut self, key: &[u8]) {
        self.report_index_problem(key, "stale");
        self.fixes.remove(key);
    }

    /// Decodes a row, or reports it as damaged and returns `None`.
    fn decode_or_report<T: Stored>(&mut self, key: &[u8], value: &[u8]) -> Option<T> {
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

    /// Calls `visit` for every row of a table, stopping at the first error.
    fn each_row(
        &mut self,
        table: u8,
        visit: &mut dyn FnMut(&mut Self, &[u8], &[u8]) -> Result<()>,
    ) -> Result<()> {
        self.reader.try_each(&[table], |key, value| visit(self, key, value))
    }

    /// Cross-checks the entries, inodes and content records of the current pass.
    fn check_tree(&mut self) -> Result<()> {
        self.each_row(keys::ORDER, &mut Self::check_order_row)?;
        let mut summaries: HashMap<u64, LinkSummary> = HashMap::new();
        self.each_row(keys::DENTRY, &mut |checker, key, value| {
            checker.check_entry(key, value, &mut summaries)
        })?;

        let mut refs: HashMap<Cid, References> = HashMap::new();
        self.each_row(keys::INODE, &mut |checker, key, value| {
            checker.check_inode(key, value, &mut summaries, &mut refs)
        })?;

        self.check_version_references(&mut refs)?;
        self.each_row(keys::CONTENT, &mut |checker, key, value| {
            checker.check_content(key, value, &mut refs)
        })?;

        // The references that are left have no content record.
        for (root, References { ino, .. }) in refs {
            self.report_problem(Problem::UnknownContent { ino, root });
        }
        Ok(())
    }

    /// Checks an inode against its link summary, and adds its content reference to `refs`.
    fn check_inode(
        &mut self,
        key: &[u8],
        value: &[u8],
        summaries: &mut HashMap<u64, LinkSummary>,
        refs: &mut HashMap<Cid, References>,
    ) -> Result<()> {
        let Some(inode) = self.decode_or_report::<InodeRecord>(key, value) else { return Ok(()) };
        let ino = Ino(keys::number_in(key).unwrap_or(0));
        // Every pass reads every inode, so only the first counts it. Snapshots are not counted.
        if self.pass == 0 && !ino.is_frozen() {
            self.recount.inode(None, Some(&inode));
        }

        if let Some(root) = inode.content.filter(|root| self.is_content_in_pass(root)) {
            if inode.ignored_content().is_some() {
                references_to(refs, root, ino).ignored += 1;
            } else {
                references_to(refs, root, ino).count += 1;
            }
        }

        if self.is_in_pass(ino.0) {
            self.check_links(ino, &inode, &summaries.remove(&ino.0).unwrap_or_default())?;
        }
        Ok(())
    }

    /// Checks a content record against the references that were found, and removes those from
    /// `refs`.
    fn check_content(
        &mut self,
        key: &[u8],
        value: &[u8],
        refs: &mut HashMap<Cid, References>,
    ) -> Result<()> {
        let Ok(root) = Cid::try_from(keys::without_table(key)) else {
            self.report_problem(Problem::Damaged(key.escape_ascii().to_string()));
            return Ok(());
        };
        if !self.is_content_in_pass(&root) {
            return Ok(());
        }

        let references = refs.remove(&root);
        let found = references.as_ref().map_or(0, |references| references.count);
        let ignored = references.map_or(0, |references| references.ignored);
        let Some(mut record) = self.decode_or_report::<ContentRecord>(key, value) else {
            return Ok(());
        };
        self.recount.content(None, Some(&record), &self.trusted_since);
        if ignored != record.ignored_refs {
            let said = std::mem::replace(&mut record.ignored_refs, ignored);
            self.report_problem(Problem::ReferenceCount { root, found: ignored, said });
            self.fixes.put(key, encode(&record));
        }
        if found != record.refs {
            self.report_problem(Problem::ReferenceCount { root, found, said: record.refs });
            if found == 0 {
                // Unreferenced content is not a pin, so drop its index rows.
                for key in self.pin_keys(&root, &record)? {
                    self.fixes.remove(&key);
                }
            }
            self.fixes.put(key, encode(&ContentRecord { refs: found, ..record.clone() }));
        }

        self.check_pin_rows(&root, &ContentRecord { refs: found, ..record })
    }

    /// Counts the references that restore points hold to earlier contents of files. A damaged row
    /// is reported as a problem instead of failing the check.
    fn check_version_references(&mut self, refs: &mut HashMap<Cid, References>) -> Result<()> {
        match self.count_version_references(refs) {
            Err(error @ MetadataError::Damaged { .. }) => {
                self.report_problem(Problem::Damaged(error.to_string()));
                Ok(())
            }
            outcome => outcome,
        }
    }

    fn count_version_references(&mut self, refs: &mut HashMap<Cid, References>) -> Result<()> {
        each_inode_version::<MetadataError>(self.reader, &mut |key, version| {
            match version.inode(key.row).map(|inode| inode.and_then(|inode| inode.content)) {
                Ok(Some(root)) if version.has_reference && self.is_content_in_pass(&root) => {
                    let ino = Ino(keys::number_in(key.row).unwrap_or(0));
                    references_to(refs, root, ino).count += 1;
                }
                Err(error) if self.pass == 0 => {
                    self.report_problem(Problem::Damaged(format!("in a restore point, {error}")));
                }
                _ => {}
            }

            Ok(())
        })?;

        // A version that is stored as a difference from another content holds references too.
        for delta in load_deltas(self.reader)?.values() {
            for root in delta.references().filter(|root| self.is_content_in_pass(root)) {
                references_to(refs, root, delta.ino).count += 1;
            }
        }
        Ok(())
    }

    /// Checks that all index rows of a pin exist.
    fn check_pin_rows(&mut self, root: &Cid, record: &ContentRecord) -> Result<()> {
        for key in self.pin_keys(root, record)? {
            if self.reader.get(&key)?.is_none() {
                self.report_index_problem(&key, "missing");
                self.fixes.put(&key, Vec::new());
            }
        }
        Ok(())
    }

    /// Returns the keys of all index rows that the content `root` should have.
    fn pin_keys(&self, root: &Cid, record: &ContentRecord) -> Result<Vec<Vec<u8>>> {
        let key = keys::of_cid(keys::QUEUE, root);
        let row = self.reader.get(&key)?.and_then(|value| decode(&key, &value).ok());
        Ok(pins::all_keys(root, record, row.as_ref()))
    }

    /// Finds pin index rows that belong to no pin.
    fn check_pin_indexes(&mut self) -> Result<()> {
        // Each `PinOrder` only selects how the keys of its table are parsed. Its arguments are
        // unused.
        for (table, order) in [
            (keys::AT_RISK, PinOrder::ByRisk),
            (keys::DAMAGED, PinOrder::Damaged(CopyState::Corrupt, None)),
            (keys::HELD, PinOrder::At(BackendId::local())),
            (keys::SORTED, PinOrder::BySize(0..=u64::MAX)),
        ] {
            self.each_row(table, &mut |checker, key, _| {
                if !checker.belongs_to_pin(&order, key)? {
                    checker.remove_stale(key);
                }
                Ok(())
            })?;
        }

        Ok(())
    }

    /// Returns whether `key`, in the index of `order`, is one that its pin should have.
    fn belongs_to_pin(&self, order: &PinOrder, key: &[u8]) -> Result<bool> {
        let Some(root) = order.root_in(key) else { return Ok(false) };
        let content_key = keys::of_cid(keys::CONTENT, &root);
        let Some(value) = self.reader.get(&content_key)? else { return Ok(false) };
        let Ok(record) = decode(&content_key, &value) else { return Ok(false) };
        Ok(self.pin_keys(&root, &record)?.iter().any(|expected| expected == key))
    }

    /// Checks that a directory order row has a matching entry.
    fn check_order_row(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let Some(cookie) = keys::second_number_in(key) else {
            self.remove_stale(key);
            return Ok(());
        };
        // A key that is long enough for a cookie also has a parent.
        let parent = keys::number_in(key).unwrap_or(0);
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
            // If the entry exists, checking it recreates the order row.
            self.remove_stale(key);
        }
        Ok(())
    }

    /// Checks a directory entry and counts it for its directory and its inode.
    fn check_entry(
        &mut self,
        key: &[u8],
        value: &[u8],
        summaries: &mut HashMap<u64, LinkSummary>,
    ) -> Result<()> {
        let Some(entry) = self.decode_entry(key, value) else { return Ok(()) };
        let Entry { parent, ref name, dentry } = entry;
        let is_parent_in_pass = self.is_in_pass(parent.0);
        let is_child_in_pass = self.is_in_pass(dentry.ino.0);
        if !is_parent_in_pass && !is_child_in_pass {
            return Ok(());
        }

        let Some(inode) = self.inode(dentry.ino)? else {
            // A damaged inode still exists, so its entries are kept.
            let exists = self.reader.get(&keys::inode(dentry.ino))?.is_some();
            if is_parent_in_pass && exists {
                count_entry(summaries.entry(parent.0).or_default(), name, &dentry);
            } else if is_parent_in_pass {
                self.remove_dangling(key, &entry);
            }
            return Ok(());
        };

        if is_child_in_pass {
            let child = summaries.entry(dentry.ino.0).or_default();
            child.names += 1;
            child.parent = parent.0;
        }
        if is_parent_in_pass {
            let corrected = self.check_entry_rows(key, &entry, inode.kind)?;
            count_entry(summaries.entry(parent.0).or_default(), name, &corrected);
        }
        Ok(())
    }

    /// Decodes a directory entry. Returns `None` for a damaged one, which only one pass reports.
    fn decode_entry(&mut self, key: &[u8], value: &[u8]) -> Option<Entry> {
        let Some(name) = keys::rest_of(key).and_then(|name| Name::new(name).ok()) else {
            if self.pass == 0 {
                self.report_problem(Problem::Damaged(key.escape_ascii().to_string()));
            }
            return None;
        };
        // A key that is long enough for a name also has a parent.
        let parent = keys::number_in(key)?;

        match decode(key, value) {
            Ok(dentry) => Some(Entry { parent: Ino(parent), name, dentry }),
            Err(error) => {
                if self.is_in_pass(parent) {
                    self.report_problem(Problem::Damaged(error.to_string()));
                }
                None
            }
        }
    }

    /// Reports an entry whose inode does not exist, and schedules the deletion of its two rows.
    fn remove_dangling(&mut self, key: &[u8], entry: &Entry) {
        let Entry { parent, dentry, .. } = *entry;
        self.report_problem(Problem::DanglingName {
            parent,
            name: entry.escaped_name(),
            ino: dentry.ino,
        });
        self.fixes.remove(key);
        self.fixes.remove(&order_key(parent, dentry.cookie));
    }

    /// Checks that an entry and its order row agree with each other and with the inode's `kind`.
    /// Returns the corrected entry.
    fn check_entry_rows(
        &mut self,
        key: &[u8],
        entry: &Entry,
        kind: FileKind,
    ) -> Result<DentryRecord> {
        let Entry { parent, dentry, .. } = *entry;
        let corrected = DentryRecord { kind, ..dentry };
        if kind != dentry.kind {
            self.report_problem(Problem::Kind {
                parent,
                name: entry.escaped_name(),
                ino: dentry.ino,
            });
            self.fixes.put(key, encode(&corrected));
        }

        let order = order_key(parent, dentry.cookie);
        let expected = encode(&OrderRecord { name: entry.name.clone(), ino: dentry.ino, kind });
        let stored = self.reader.get(&order)?;
        if stored.as_ref() != Some(&expected) {
            self.report_index_problem(&order, if stored.is_some() { "wrong" } else { "missing" });
            self.fixes.put(&order, expected);
        }
        Ok(corrected)
    }

    /// Checks an inode record against the directory entries.
    fn check_links(&mut self, ino: Ino, inode: &InodeRecord, summary: &LinkSummary) -> Result<()> {
        let mut corrected = inode.clone();
        self.check_link_count(ino, &mut corrected, summary)?;
        if inode.kind == FileKind::Directory {
            self.check_directory(ino, &mut corrected, summary);
        }
        self.check_parents(ino, &mut corrected, summary)?;
        self.check_xattr_flag(ino, &mut corrected)?;

        if corrected != *inode {
            self.fixes.put(&keys::inode(ino), encode(&corrected));
        }
        Ok(())
    }

    /// Checks the link count and the orphan row, and corrects the count in `inode`.
    fn check_link_count(
        &mut self,
        ino: Ino,
        inode: &mut InodeRecord,
        summary: &LinkSummary,
    ) -> Result<()> {
        let names = summary.name_count(ino);
        let orphan_key = keys::number(keys::ORPHAN, ino.0);
        let has_orphan_row = self.reader.get(&orphan_key)?.is_some();
        if names == 0 && inode.nlink > 0 {
            self.report_problem(Problem::Nameless { ino, said: inode.nlink });
            self.fixes.link_into_lost_and_found(ino);
        }

        let links = match names {
            0 => inode.nlink,
            _ if inode.kind == FileKind::Directory => {
                EMPTY_DIRECTORY_LINKS + summary.subdirectories
            }
            _ => names,
        };
        if links != inode.nlink {
            self.report_problem(Problem::LinkCount { ino, found: links, said: inode.nlink });
            inode.nlink = links;
        }

        if has_orphan_row && links > 0 {
            self.remove_stale(&orphan_key);
        } else if !has_orphan_row && links == 0 {
            self.report_index_problem(&orphan_key, "missing");
            self.fixes.put(&orphan_key, orphan_row(&[]));
        }
        Ok(())
    }

    /// Checks the per-parent link counts and the recorded parent, and corrects the latter in
    /// `inode`. The link count in `inode` must already be corrected.
    fn check_parents(
        &mut self,
        ino: Ino,
        inode: &mut InodeRecord,
        summary: &LinkSummary,
    ) -> Result<()> {
        let parents = self.parents_of(ino)?;
        let is_hard_linked = inode.kind != FileKind::Directory && inode.nlink > 1;
        let are_parents_listed =
            parents.contains_key(&summary.parent) && parents.contains_key(&inode.parent.0);
        let is_total_right = parents.values().sum::<u64>() == u64::from(inode.nlink);
        if is_hard_linked && !(is_total_right && are_parents_listed) {
            self.report_index_problem(&keys::number(keys::PARENT, ino.0), "wrong");
            self.fixes.rebuild_parent_counts(ino, &parents);
        } else if !is_hard_linked && !parents.is_empty() {
            self.report_index_problem(&keys::number(keys::PARENT, ino.0), "stale");
            self.fixes.rebuild_parent_counts(ino, &parents);
        }

        // A hard-linked inode may record any of its listed parents.
        let needs_found_parent =
            summary.name_count(ino) == 1 || (is_hard_linked && !are_parents_listed);
        if needs_found_parent && !is_top(ino) && inode.parent.0 != summary.parent {
            let found = Ino(summary.parent);
            self.report_problem(Problem::Parent { ino, found, said: inode.parent });
            inode.parent = found;
        }
        Ok(())
    }

    /// Checks the flag `has_xattrs`, and corrects it in `inode`.
    fn check_xattr_flag(&mut self, ino: Ino, inode: &mut InodeRecord) -> Result<()> {
        let prefix = keys::number(keys::XATTR, ino.0);
        let has_xattrs = self.reader.first(&prefix, &keys::end_of(&prefix))?.is_some();
        if has_xattrs != inode.has_xattrs {
            self.report_index_problem(
                &keys::inode(ino),
                "inconsistent with the inode's extended attributes",
            );
            inode.has_xattrs = has_xattrs;
        }
        Ok(())
    }

    /// Checks the fields that only a directory has, and corrects them in `inode`.
    fn check_directory(&mut self, ino: Ino, inode: &mut InodeRecord, summary: &LinkSummary) {
        if summary.name_count(ino) > 1 {
            let reason = "it has multiple directory entries";
            self.report_problem(Problem::Directory { ino, reason });
        }

        if summary.entries != inode.entries || summary.name_bytes != inode.size {
            self.report_problem(Problem::EntryCount {
                ino,
                found: summary.entries,
                said: inode.entries,
            });
            inode.entries = summary.entries;
            inode.size = summary.name_bytes;
        }

        let next_cookie = summary.next_cookie.max(FIRST_COOKIE);
        if inode.next_cookie < next_cookie {
            self.report_index_problem(
                &keys::inode(ino),
                "wrong (the next readdir cookie is too low)",
            );
            inode.next_cookie = next_cookie;
        }
    }

    /// Returns the recorded number of links to `ino` in each directory.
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
    fn check_ownerless_rows(&mut self) -> Result<()> {
        for table in [keys::ORPHAN, keys::STAGED, keys::XATTR, keys::PARENT] {
            self.each_row(table, &mut |checker, key, _| {
                let Some(ino) = keys::number_in(key).map(Ino) else { return Ok(()) };
                let is_restore_point = table == keys::XATTR && ino == OWNER;
                if !is_restore_point && checker.reader.get(&keys::inode(ino))?.is_none() {
                    checker.remove_stale(key);
                }
                Ok(())
            })?;
        }

        self.each_row(keys::QUEUE, &mut |checker, key, value| {
            let Some(row) = checker.decode_or_report::<QueueRecord>(key, value) else {
                return Ok(());
            };
            checker.recount.queue(None, Some(&row));
            // A queue row and its content record have the same key, except for the table byte.
            let mut content = key.to_vec();
            content[0] = keys::CONTENT;
            let record = checker.reader.get(&content)?;
            let record = record.and_then(|value| decode::<ContentRecord>(&content, &value).ok());
            if record.is_none_or(|record| record.refs == 0) {
                checker.remove_stale(key);
            }
            Ok(())
        })
    }

    /// Checks that no inode number can be allocated twice.
    fn check_inode_numbers(&mut self) -> Result<()> {
        let mut highest = 0;
        self.each_row(keys::INODE, &mut |_, key, _| {
            if let Some(ino) = keys::number_in(key)
                && !Ino(ino).is_frozen()
            {
                // Keys are visited in ascending order.
                highest = ino;
            }
            Ok(())
        })?;

        let recorded = match self.reader.get(keys::NEXT_INO)? {
            Some(value) => self.decode_or_report(keys::NEXT_INO, &value).unwrap_or(0),
            None => Ino::ROOT.0 + 1,
        };
        if highest >= recorded {
            self.report_problem(Problem::NextNumber { highest: Ino(highest), said: recorded });
            self.fixes.put(keys::NEXT_INO, encode(&(highest.saturating_add(1))));
        }
        Ok(())
    }

    /// Checks the recorded quota usage. A repair recounts it along with the counters.
    fn check_quotas(&mut self) -> Result<()> {
        let text = |usage: Option<UsageRecord>| match usage {
            Some(UsageRecord { counted: false, .. }) => "not counted yet".to_owned(),
            Some(usage) => format!("{} bytes and {} inodes", usage.bytes, usage.inodes),
            None => "none".to_owned(),
        };
        for (ino, UsageComparison { expected, stored }) in manage::compare(self.reader)? {
            if expected != stored {
                self.report_problem(Problem::Quota {
                    ino,
                    found: text(expected),
                    said: text(stored),
                });
            }
        }
        Ok(())
    }

    /// Finds directories whose ancestors form a cycle instead of reaching the root.
    fn check_cycles(&mut self) -> Result<()> {
        let mut rooted: HashSet<u64> = HashSet::new();
        self.each_row(keys::INODE, &mut |checker, key, value| {
            let Ok(inode) = decode::<InodeRecord>(key, value) else { return Ok(()) };
            let Some(ino) = keys::number_in(key) else { return Ok(()) };
            if inode.kind != FileKind::Directory || inode.nlink == 0 {
                return Ok(());
            }

            // Bound the memory of the cache.
            if rooted.len() as u64 > ITEMS_PER_PASS {
                rooted.clear();
            }

            checker.check_ancestors(ino, &mut rooted)
        })
    }

    /// Follows the parents of the directory `ino`, and reports it if they lead back to it. `rooted`
    /// caches the directories that are known to reach the root.
    fn check_ancestors(&mut self, ino: u64, rooted: &mut HashSet<u64>) -> Result<()> {
        let mut ancestor = ino;
        let mut path = vec![ino];
        while ancestor != Ino::ROOT.0 && !rooted.contains(&ancestor) && path.len() <= MAX_DEPTH {
            // A missing parent is reported elsewhere, as a wrong parent or a missing name.
            let Some(inode) = self.inode(Ino(ancestor))? else { return Ok(()) };
            ancestor = inode.parent.0;

            if ancestor == ino {
                let reason = "it is its own ancestor";
                self.report_problem(Problem::Directory { ino: Ino(ino), reason });
                return Ok(());
            }
            path.push(ancestor);
        }

        if path.len() <= MAX_DEPTH {
            rooted.extend(path);
        }
        Ok(())
    }
}
