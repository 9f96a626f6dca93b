//! Changes the ignore rules, and runs the transactions that bring the tree in line with them.

use std::ops::ControlFlow;
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Cid, FileKind, Ino, Name};

use super::classify::{classify_name, has_only_ignored_names, ignore};
use super::rules::{IgnoreRule, RULES, RuleSet};
use super::survey::{FileTally, Selection, survey};
use super::walks::{IgnoreWalk, WALKS, end_walk, request_ignore_walk};
use crate::database::{Database, Tx};
use crate::engine::scan::Scan;
use crate::error::{MetadataError, Result};
use crate::format::{FORMAT_WITH_IGNORE_RULES, raise_format};
use crate::keys;
use crate::namespace::checks::Checks;
use crate::namespace::directory::Tree;
use crate::namespace::entries::{dentry_key, remove_entry, unlink_inode};
use crate::namespace::entry_name::EntryName;
use crate::namespace::inodes::reap;
use crate::records::{DentryRecord, InodeRecord, damaged};
use crate::restore_points::browse::Views;

/// The number of entries that are removed per transaction.
const PAGE: usize = 512;
/// Maximum number of rules of removed directories that are kept. The oldest go first.
const MAX_FORMER_RULES: usize = 4096;

/// The stored rules, by whether their directory still exists.
#[derive(Default)]
struct StoredRules {
    present: Vec<IgnoreRule>,
    former: Vec<IgnoreRule>,
}

/// An entry whose inode may have to be reclassified.
pub struct Candidate {
    pub name: Name,
    pub ino: Ino,
    /// The numbers of the replication policies that apply if the inode becomes protected.
    pub policies: Vec<u32>,
}

/// An ignored entry of a protected directory.
pub struct IgnoredTop {
    pub parent: Ino,
    pub name: Name,
    pub ino: Ino,
}

component! {
    /// The ignore rules, and the work that applies them.
    pub struct IgnoreRows(db: &Arc<Database>, tree: &Arc<Tree>, views: &Arc<Views>) {
        db: Arc<Database> = Arc::clone(db),
        tree: Arc<Tree> = Arc::clone(tree),
        views: Arc<Views> = Arc::clone(views),
    }
}

impl IgnoreRows {
    /// Returns whether the volume has ever had a rule. If not, no inode is ignored.
    pub fn is_in_use(&self) -> bool {
        self.db.uses_ignore_rules()
    }

    /// Returns the rules in their order, without those whose directory has been removed.
    pub fn rules(&self) -> Result<Vec<IgnoreRule>> {
        Ok(self.split_rules()?.present)
    }

    /// Returns the rules whose directory has been removed. A restore of it needs them.
    pub fn former_rules(&self) -> Result<Vec<IgnoreRule>> {
        Ok(self.split_rules()?.former)
    }

    fn split_rules(&self) -> Result<StoredRules> {
        let stored = self.db.ignore_rules().read().rules().to_vec();
        let mut rules = StoredRules::default();
        for rule in stored {
            match self.tree.linked_inode(rule.folder)? {
                Some(_) => rules.present.push(rule),
                None => rules.former.push(rule),
            }
        }
        Ok(rules)
    }

    /// Returns the rules that the parent needs to keep the exemptions of the empty directory
    /// `entry`, together with that directory. `None` if there are none.
    pub fn exemptions_to_keep(
        &self,
        entry: EntryName<'_>,
    ) -> Result<Option<(Ino, Vec<IgnoreRule>)>> {
        let rules = self.db.ignore_rules().read();
        if !rules.has_folder_rules() {
            return Ok(None);
        }

        let directory = match self.tree.lookup(entry.parent, entry.name) {
            Err(MetadataError::NotFound) => return Ok(None),
            found => found?.ino,
        };
        let exemptions = rules.exemptions_in_parent(directory, entry);
        let is_due = !exemptions.is_empty() && self.tree.inode(directory)?.entries == 0;
        Ok(is_due.then_some((directory, exemptions)))
    }

    /// Returns whether exemptions are kept for a directory at `entry`.
    pub fn keeps_exemptions_for(&self, entry: EntryName<'_>) -> bool {
        self.db.ignore_rules().read().keeps_exemptions_for(entry)
    }

    /// Replaces the present rules, and requests a walk below `top`, which must cover all that differ.
    pub fn set_rules(&self, present: Vec<IgnoreRule>, top: Ino) -> Result<()> {
        let mut rules = self.former_rules()?;
        rules.drain(..rules.len().saturating_sub(MAX_FORMER_RULES));
        rules.extend(present);
        let json = serde_json::to_vec(&rules).map_err(|error| damaged(RULES, error.to_string()))?;
        let compiled =
            RuleSet::new(rules).map_err(|_| MetadataError::Invalid("invalid pattern"))?;

        let mut present = self.db.ignore_rules().write();
        // Readers must be prepared for ignored inodes before the first one exists.
        self.db.note_ignore_rules();
        self.db.run(|tx| {
            tx.inner.put(RULES, &json);
            tx.marked.push(RULES.to_vec());
            raise_format(tx, FORMAT_WITH_IGNORE_RULES)?;
            request_ignore_walk(tx, top)
        })?;
        *present = compiled;
        Ok(())
    }

    /// Returns what each of `rules` selects in the present tree. It reads every directory.
    pub fn survey(&self, rules: &RuleSet) -> Result<Vec<Selection>> {
        survey(self.db.engine().as_ref(), &self.views.now()?, rules)
    }

    /// Returns the rule that matches the highest of the `names` that lead from the root.
    pub fn rule_for(&self, names: &[Name]) -> Result<Option<IgnoreRule>> {
        let rules = self.db.ignore_rules().read();
        let mut parent = Ino::ROOT;
        for name in names {
            let entry = self.tree.lookup(parent, name)?;
            let engine = self.db.engine().as_ref();
            if let Some(index) = rules.matching_rule(engine, parent, name, entry.kind)? {
                return Ok(rules.rules().get(index).cloned());
            }
            parent = entry.ino;
        }
        Ok(None)
    }

    /// Returns whether an inode of this `kind` would have an ignored name as `entry`.
    pub fn is_ignored_name(&self, entry: EntryName<'_>, kind: FileKind) -> Result<bool> {
        let rules = self.db.ignore_rules().read();
        Ok(self.tree.inode(entry.parent)?.is_ignored
            || rules
                .matching_rule(self.db.engine().as_ref(), entry.parent, entry.name, kind)?
                .is_some())
    }

    pub fn pending_walks(&self) -> Result<Vec<IgnoreWalk>> {
        if !self.is_in_use() {
            return Ok(Vec::new());
        }
        Ok(self.db.row(WALKS)?.unwrap_or_default())
    }

    /// Requests a walk below the directory `top`, if the volume has had a rule.
    pub fn request_walk(&self, top: Ino) -> Result<()> {
        if !self.is_in_use() {
            return Ok(());
        }
        self.db.run(|tx| request_ignore_walk(tx, top))
    }

    /// Marks a walk as finished. It stays pending if it has been requested again.
    pub fn end_walk(&self, walk: IgnoreWalk) -> Result<()> {
        self.db.run(|tx| end_walk(tx, walk))
    }

    /// Reclassifies those `candidates` that are still entries of `parent`.
    pub fn reclassify(&self, parent: Ino, candidates: &[Candidate]) -> Result<()> {
        let rules = self.db.ignore_rules().read();
        self.db.run(|tx| {
            for Candidate { name, ino, policies } in candidates {
                let entry: Option<DentryRecord> = tx.get(&dentry_key(parent, name))?;
                if entry.is_some_and(|entry| entry.ino == *ino) {
                    classify_name(tx, &rules, EntryName { parent, name }, *ino, policies)?;
                }
            }
            Ok(())
        })
    }

    /// Returns up to `limit` of the files after `after` that are to be ignored once they have been
    /// downloaded.
    pub fn pending_fetches(&self, after: Ino, limit: usize) -> Result<Vec<Ino>> {
        let start = keys::number(keys::FETCH, after.0 + 1);
        let rows = self.db.snapshot()?.key_page(&start, &[keys::FETCH + 1], limit)?;
        Ok(rows.iter().filter_map(|key| keys::number_in(key).map(Ino)).collect())
    }

    /// Ends the fetch of a file, and ignores it if that is still due. The caller keeps the content
    /// `fetched` in the local store. If the file has another one by now, the fetch stays pending.
    /// Returns whether it has ended.
    pub fn end_fetch(&self, ino: Ino, fetched: Option<Cid>) -> Result<bool> {
        let rules = self.db.ignore_rules().read();
        self.db.run(|tx| {
            let inode: Option<InodeRecord> = tx.get(&keys::inode(ino))?;
            if let Some(inode) = inode.filter(|inode| inode.nlink > 0 && !inode.is_ignored)
                && has_only_ignored_names(tx, &rules, ino, &inode)?
            {
                if inode.content != fetched {
                    return Ok(false);
                }
                ignore(tx, ino, &inode)?;
            }
            tx.inner.delete(&keys::number(keys::FETCH, ino.0));
            Ok(true)
        })
    }

    /// Visits the ignored entries of the protected directories. It reads all of those.
    pub fn each_top(&self, visit: &mut dyn FnMut(IgnoredTop) -> Result<()>) -> Result<()> {
        let mut pending = if self.is_in_use() { vec![Ino::ROOT] } else { Vec::new() };
        while let Some(parent) = pending.pop() {
            self.each_page::<MetadataError>(parent, &mut |page| {
                for (name, DentryRecord { ino, kind, .. }) in page {
                    if self.tree.linked_inode(ino)?.is_some_and(|inode| inode.is_ignored) {
                        visit(IgnoredTop { parent, name, ino })?;
                    } else if kind == FileKind::Directory {
                        pending.push(ino);
                    }
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Visits the entries of a directory, a page at a time.
    pub fn each_page<E: From<MetadataError>>(
        &self,
        directory: Ino,
        visit: &mut dyn FnMut(Vec<(Name, DentryRecord)>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut cookie = 0;
        loop {
            let page = self.tree.read_directory(directory, cookie, PAGE)?;
            cookie = page.entries.last().map_or(cookie, |(_, entry)| entry.cookie);
            visit(page.entries)?;
            if page.last {
                return Ok(());
            }
        }
    }

    /// Removes the ignored inodes of a tree that another disk has written, and returns the files
    /// among them. A directory stays if a protected file has a name in it. The tree must not be in
    /// use.
    pub fn remove_ignored(&self) -> Result<FileTally> {
        let mut removed = FileTally::default();
        if !self.is_in_use() {
            return Ok(removed);
        }

        let mut directories = vec![Ino::ROOT];
        self.tree.each_name(Ino::ROOT, &mut |_, _, entry| {
            directories.extend((entry.kind == FileKind::Directory).then_some(entry.ino));
            Ok(ControlFlow::Continue(()))
        })?;

        // Each directory is listed after its parent.
        for directory in directories.into_iter().rev() {
            self.each_page::<MetadataError>(directory, &mut |page| {
                let remove = |tx: &mut Tx<'_>| remove_ignored_entries(tx, directory, &page);
                let inodes = self.db.run_with(Checks::IgnoreFlags, remove)?;
                self.db
                    .run(|tx| inodes.iter().try_for_each(|(ino, inode)| reap(tx, *ino, inode)))?;
                inodes.iter().for_each(|(_, inode)| removed.add(inode));
                Ok(())
            })?;
        }
        Ok(removed)
    }
}

/// Unlinks the ignored ones of `entries`, and returns the inodes that have no name left. The
/// directory keeps its times.
fn remove_ignored_entries(
    tx: &mut Tx<'_>,
    parent: Ino,
    entries: &[(Name, DentryRecord)],
) -> Result<Vec<(Ino, InodeRecord)>> {
    let before = tx.directory(parent)?;
    let mut directory = before.clone();
    let mut orphans = Vec::new();
    for (name, entry) in entries {
        let inode: Option<InodeRecord> = tx.get(&keys::inode(entry.ino))?;
        if inode.is_some_and(|inode| inode.is_ignored && inode.entries == 0) {
            remove_entry(tx, parent, &mut directory, name, entry, before.mtime);
            let removed = unlink_inode(tx, entry.ino, parent, before.ctime)?;
            orphans.extend((removed.inode.nlink == 0).then_some((removed.ino, removed.inode)));
        }
    }

    if directory.entries != before.entries {
        tx.put_inode(parent, &InodeRecord { ctime: before.ctime, ..directory });
    }
    Ok(orphans)
}
