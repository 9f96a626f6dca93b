//! Resolves the replication policy of an inode, and applies policy changes to existing pins.
//!
//! Each distinct sequence of rules is registered under a *policy number*, which pins store.
//!
//! A rule change, or a move between directories with different rules, records a walk request in the
//! same transaction. A background thread walks the tree and deletes the request when it finishes,
//! so a crash repeats the walk. A commit that resolved its policy before such a change checks again
//! afterwards, which covers the files that the walk missed.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{BackendId, FileKind, Ino};
use cairnfs_metadata::{
    EventKind, InodeRecord, MetadataError, PolicyRows, Tree, TreeView, merge_policies,
};
use cairnfs_replication::{
    Policy, ReplicationError, Replicator, canonical_rule, expression, single_file_refusal,
    split_rule,
};
use parking_lot::RwLock;
use rustix::io::Errno;

use super::access::WriteAccess;
use super::inodes::Inodes;
use super::locks::FileLocks;
use super::policy_batches::Walk;
use super::policy_walker::PolicyWalker;
use crate::error::{Result, VfsError};
use crate::node::Node;
use crate::options::VfsOptions;
use crate::shared::Shared;

/// The number of directory entries that a walk reads at a time.
const PAGE_ENTRIES: usize = 1024;
/// The policy number that stands for the volume's own policy.
const VOLUME_POLICY: u32 = 0;
/// The rule of an inode or a mount that overrides nothing.
const NO_RULE: &str = "";
/// The start of the name under which `cairn backup restore` writes a file.
const RESTORE_PREFIX: &[u8] = b".cairn-restore-";

fn has_one_name(record: &InodeRecord) -> bool {
    record.nlink <= 1 || record.kind == FileKind::Directory
}

/// Returns the directory whose rules an inode inherits. The root has none.
fn parent_of(ino: Ino, record: &InodeRecord) -> Option<Ino> {
    (ino != Ino::ROOT).then_some(record.parent)
}

/// Returns the policy numbers to store for one name. The volume's policy is an empty list.
fn stored_numbers(number: u32) -> Vec<u32> {
    if number == VOLUME_POLICY { Vec::new() } else { vec![number] }
}

/// A directory whose entries a walk has yet to visit.
struct UnvisitedDirectory {
    ino: Ino,
    /// The rules in effect in the directory, root first.
    rules: Arc<Vec<String>>,
}

component! {
    /// The mount's policy, and the walks that apply changed rules.
    pub struct Policies(
        shared: &Shared,
        locks: &Arc<FileLocks>,
        access: &Arc<WriteAccess>,
        inodes: &Arc<Inodes>,
    ) {
        policy: RwLock<Policy> = RwLock::new(
            shared.replicator.policies().with_successors(shared.options.policy.clone()),
        ),
        policy_walker: PolicyWalker = PolicyWalker::default(),
        policy_rows: Arc<PolicyRows> = Arc::clone(&shared.namespace.policies),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        locks: Arc<FileLocks> = Arc::clone(locks),
        access: Arc<WriteAccess> = Arc::clone(access),
        inodes: Arc<Inodes> = Arc::clone(inodes),
    }
}

impl Policies {
    /// Starts the walker's thread, which resumes the walks that an earlier mount left unfinished.
    /// It runs `other_work` after them.
    pub(crate) fn start_walks(
        self: &Arc<Self>,
        other_work: impl Fn() -> Result<()> + Send + 'static,
    ) -> Result<()> {
        let pending_walks = !self.policy_rows.walks_due()?.is_empty();
        let weak = Arc::downgrade(self);
        let started = self.policy_walker.start(pending_walks, move || {
            Some(weak.upgrade()?.run_requested_walks().and(other_work()))
        });
        started.map_err(|e| VfsError::Replication(e.into()))
    }

    /// Sets the volume's policy for future writes.
    pub fn set_policy(&self, policy: Policy) {
        let policy = self.replicator.policies().with_successors(policy);
        *self.policy.write() = policy;
        self.policy_changed();
    }

    /// Makes commits in progress check their policy again.
    fn policy_changed(&self) {
        self.policy_walker.note_change();
    }

    /// Returns the number of [`Self::policy_changed`] calls so far.
    pub(crate) fn policy_changes(&self) -> u64 {
        self.policy_walker.version()
    }

    /// Resolves policies again after a definition has changed, or a rename has changed a rule.
    pub fn definitions_changed(&self) {
        self.policy_changed();
        self.policy_walker.wake();
    }

    /// Returns the policy names that files or directories use but that are not defined.
    pub fn undefined_policies(&self) -> Vec<String> {
        let candidates = self.replicator.policies().undefined();
        self.policy_walker.undefined_among(&candidates)
    }

    /// Returns the files that walks have met since the last call, and whose own rule may keep them
    /// off a backend.
    pub(crate) fn take_ruled_files(&self) -> BTreeSet<Ino> {
        self.policy_walker.take_ruled_files()
    }

    /// Like [`Self::policy_of`], but combines the policies of a file's names, as its pin does.
    pub(crate) fn policy_of_all_names(&self, ino: Ino, record: &InodeRecord) -> Result<Policy> {
        if has_one_name(record) {
            return self.policy_of(ino);
        }
        Ok(Policy::clone(&self.replicator.policies().of(&self.policy_numbers(ino, record)?)))
    }

    /// Returns the effective policy of an inode: the volume's, overridden by the rule of each
    /// ancestor and then by its own.
    pub fn policy_of(&self, ino: Ino) -> Result<Policy> {
        let inode = self.inodes.record(ino)?;
        self.policy_in_directory(parent_of(ino, &inode), &inode.policy)
    }

    /// Returns the policy of an inode in `directory` that has `own_rule`, which may be empty.
    pub(crate) fn policy_in_directory(
        &self,
        directory: Option<Ino>,
        own_rule: &str,
    ) -> Result<Policy> {
        let rules = self.effective_rules(directory, own_rule)?;
        let base = self.policy.read().clone();
        if rules.is_empty() {
            return Ok(base);
        }
        Ok(self.replicator.policies().resolve(&base, &rules).policy)
    }

    /// Returns the policy that applies to the writes of a file, whose state the caller may have
    /// locked. Its ancestors must not be locked.
    pub(crate) fn policy_of_locked(&self, record: &InodeRecord) -> Result<Policy> {
        if record.is_ignored {
            return Ok(Policy::of_ignored_files());
        }
        self.policy_in_directory(Some(record.parent), &record.policy)
    }

    /// Returns the rules set on an inode and its ancestors, root first, each with the inode that it
    /// is set on.
    pub fn rules_at(&self, ino: Ino) -> Result<Vec<(Ino, String)>> {
        Self::collect_rules(ino, |current| self.inodes.record(current))
    }

    /// Like `rules_at`, but bypasses the caches. A walk can start before the caches see a new rule,
    /// and would then complete its request using the old one.
    fn uncached_rules(&self, ino: Ino) -> Result<Vec<String>> {
        match Self::collect_rules(ino, |current| Ok(self.tree.inode(current)?)) {
            Err(VfsError::Metadata(MetadataError::NotFound)) => Ok(Vec::new()),
            rules => Ok(rules?.into_iter().map(|(_, rule)| rule).collect()),
        }
    }

    /// Like `rules_at`, with `load` supplying the inode records.
    fn collect_rules(
        ino: Ino,
        load: impl Fn(Ino) -> Result<InodeRecord>,
    ) -> Result<Vec<(Ino, String)>> {
        let mut rules = Vec::new();
        let mut next = Some(ino);
        while let Some(current) = next {
            let inode = match load(current) {
                // The directory was deleted while the file is still open, so it contributes no
                // rules.
                Err(VfsError::Metadata(MetadataError::NotFound)) if current != ino => break,
                other => other?,
            };
            next = parent_of(current, &inode);
            if !inode.policy.is_empty() {
                rules.push((current, inode.policy));
            }
        }

        rules.reverse();
        Ok(rules)
    }

    /// Returns the rules that apply to an inode in `directory` that has `own_rule`, root first.
    /// `directory` is `None` for the root itself.
    fn effective_rules(&self, directory: Option<Ino>, own_rule: &str) -> Result<Vec<String>> {
        let inherited = match directory.filter(|_| self.may_have_rules()) {
            Some(directory) => match self.rules_at(directory) {
                Err(VfsError::Metadata(MetadataError::NotFound)) => Vec::new(),
                other => other?,
            },
            None => Vec::new(),
        };

        let mut rules: Vec<String> = inherited.into_iter().map(|(_, rule)| rule).collect();
        if !own_rule.is_empty() {
            rules.push(own_rule.to_owned());
        }
        Ok(rules)
    }

    /// Returns false if no inode has a rule, so that the search of its ancestors can be skipped.
    pub(crate) fn may_have_rules(&self) -> bool {
        self.policy_walker.may_have_rules() || !self.replicator.policies().is_plain()
    }

    /// Returns whether each pin has the rules of its files, so that no tree needs to be searched.
    pub(crate) fn are_applied(&self) -> Result<bool> {
        let combines_rules = !self.options.mount_rule.is_empty() && self.may_have_rules();
        Ok(!combines_rules && self.policy_rows.walks_due()?.is_empty())
    }

    /// Returns the policy number for `rules`, or 0 (the volume's policy) if all numbers are in use.
    /// `mount` is the rule from the mount options, which precedes all others.
    pub(crate) fn number_of(&self, mount: &str, rules: &[String]) -> Result<u32> {
        match self.replicator.policy_number(&expression(mount, rules)) {
            Err(error @ ReplicationError::TooManyPolicies(_)) => {
                tracing::warn!(%error, "too many policies; falling back to the volume's policy");
                Ok(VOLUME_POLICY)
            }
            other => Ok(other?),
        }
    }

    /// Returns the policy numbers of a file, one for each directory that links to it.
    pub(crate) fn policy_numbers(&self, ino: Ino, record: &InodeRecord) -> Result<Vec<u32>> {
        if self.options.mount_rule.is_empty() && !self.may_have_rules() {
            return Ok(Vec::new());
        }
        self.collect_numbers(ino, record, |parent| self.effective_rules(Some(parent), NO_RULE))
    }

    /// Like `policy_numbers`, by the rules in `view`.
    pub(crate) fn policy_numbers_in(
        &self,
        view: &TreeView<'_>,
        ino: Ino,
        record: &InodeRecord,
    ) -> Result<Vec<u32>> {
        if self.options.mount_rule.is_empty() && !self.may_have_rules() {
            return Ok(Vec::new());
        }

        let rules_of = |directory| Self::rules_in(view, directory);
        match self.collect_numbers(ino, record, rules_of) {
            // The directories of a file with several names come from the current tree, and `view`
            // may lack one. Then use only the parent that the file's record names.
            Err(VfsError::Metadata(MetadataError::NotFound)) => {
                self.collect_numbers(ino, &InodeRecord { nlink: 1, ..record.clone() }, rules_of)
            }
            numbers => numbers,
        }
    }

    /// Returns the rules that `view` has on an inode and its ancestors, root first.
    fn rules_in(view: &TreeView<'_>, ino: Ino) -> Result<Vec<String>> {
        let load = |current| Ok(view.find_inode(current)?.ok_or(MetadataError::NotFound)?);
        Ok(Self::collect_rules(ino, load)?.into_iter().map(|(_, rule)| rule).collect())
    }

    /// Returns the policy that the rules in `view` give an inode. In the snapshot of a folder, that
    /// includes the rules that were above the folder.
    pub fn policy_in(&self, view: &TreeView<'_>, ino: Ino) -> Result<Policy> {
        let mut rules = Vec::new();
        let mut ancestor = ino;
        while ancestor.is_frozen() && ancestor != Ino::SNAPSHOTS {
            let parent = view.inode(ancestor)?.parent;
            if parent == Ino::SNAPSHOTS {
                rules = self.policy_rows.inherited_rules(ancestor)?;
            }
            ancestor = parent;
        }
        rules.extend(Self::rules_in(view, ino)?);

        let base = self.policy.read().clone();
        Ok(self.replicator.policies().resolve(&base, &rules).policy)
    }

    /// Returns the rule that preserves a `saved` policy for an inode that is put into `directory`.
    /// Only the settings in which `saved` differs from the volume's policy are preserved, and no
    /// exclusion of the directory is lifted. Returns `None` if the inode's `own` rule already has
    /// that effect.
    pub fn rule_to_keep(
        &self,
        saved: &Policy,
        directory: Ino,
        own: &str,
    ) -> Result<Option<String>> {
        // The parts of a policy are its settings, as pairs of key and value.
        let base = self.policy.read().parts();
        let inherited = self.policy_of(directory)?;
        let with_own = self.policy_in_directory(Some(directory), own)?;
        let saved = saved.clone().excluding(&with_own.exclude);
        let changed: Vec<_> =
            saved.parts().into_iter().filter(|part| !base.contains(part)).collect();
        if changed.iter().all(|part| with_own.parts().contains(part)) {
            return Ok(None);
        }

        // `min`, `target` and `max` constrain each other, so if one has changed, all are preserved.
        let is_limit = |key: &str| matches!(key, "min" | "target" | "max");
        let has_limit = changed.iter().any(|(key, _)| is_limit(key));
        let mut needed = Vec::new();
        for part in saved.parts() {
            let (key, value) = &part;
            let is_kept = changed.contains(&part) || (has_limit && is_limit(key));
            if is_kept && !inherited.parts().contains(&part) {
                needed.push(format!("{key}={value}"));
            }
        }
        let rule = needed.join(",");

        // Registering a number turns on rule lookups for all inodes.
        self.replicator
            .policy_number(&expression(NO_RULE, &self.effective_rules(Some(directory), &rule)?))?;
        Ok(Some(rule))
    }

    /// Like `policy_numbers`, with `rules_of` supplying the rules in effect in a directory.
    fn collect_numbers(
        &self,
        ino: Ino,
        record: &InodeRecord,
        rules_of: impl Fn(Ino) -> Result<Vec<String>>,
    ) -> Result<Vec<u32>> {
        let parents =
            if has_one_name(record) { vec![record.parent] } else { self.tree.parents(ino)? };

        let mut numbers: Option<Vec<u32>> = None;
        for parent in parents {
            let mut rules = rules_of(parent)?;
            if !record.policy.is_empty() {
                rules.push(record.policy.clone());
            }

            let number = self.number_of(&self.options.mount_rule, &rules)?;
            let name_numbers = stored_numbers(number);
            match &mut numbers {
                Some(merged) => merge_policies(merged, &name_numbers),
                None => numbers = Some(name_numbers),
            }
        }

        Ok(numbers.unwrap_or_default())
    }

    /// Returns whether a move between these directories changes the rules that apply.
    pub(crate) fn have_different_rules(&self, from: Ino, to: Ino) -> Result<bool> {
        Ok(from != to
            && self.may_have_rules()
            && self.effective_rules(Some(from), NO_RULE)?
                != self.effective_rules(Some(to), NO_RULE)?)
    }

    /// Applies the destination's policy after a rename or link. Unless `is_walk_requested`, it
    /// requests the walk itself.
    pub(crate) fn reapply_policy_after_move(
        &self,
        inos: &[Ino],
        old_parent: Ino,
        new_parent: Ino,
        is_walk_requested: bool,
    ) -> Result<()> {
        // Even if the caller found the rules equal before the move, one may have been set since,
        // and its walk may have missed these inodes. So the rules are compared now.
        if !is_walk_requested {
            if !self.have_different_rules(old_parent, new_parent)? {
                return Ok(());
            }
            for ino in inos {
                self.policy_rows.request_walk(*ino)?;
            }
        }

        self.policy_changed();
        self.policy_walker.wake();
        Ok(())
    }

    /// Validates `rule` for an inode, and returns the policy that would result. The rule must agree
    /// with what the inode inherits, and with the rules below it. On a file, it must not bar a
    /// further backend.
    pub fn check_rule(&self, ino: Ino, rule: &str) -> Result<Policy> {
        let policy = self.check_consistency(ino, rule)?;
        let inode = self.inodes.record(ino)?;
        if inode.kind == FileKind::Directory || canonical_rule(rule) == inode.policy {
            return Ok(policy);
        }

        let inherited = self.policy_in_directory(Some(inode.parent), NO_RULE)?;
        if let Some(barred) = policy.barred_beyond(&inherited).next()
            && !self.is_being_restored(ino)?
        {
            let refusal = single_file_refusal(barred, &canonical_rule(rule));
            return Err(VfsError::InvalidPolicy(refusal));
        }
        Ok(policy)
    }

    /// A restore may set any rule that the file had, because without it the file would be uploaded.
    fn is_being_restored(&self, ino: Ino) -> Result<bool> {
        let path = self.tree.path_of(ino)?.unwrap_or_default();
        let name = path.rsplit(|byte| *byte == b'/').next();
        Ok(name.is_some_and(|name| name.starts_with(RESTORE_PREFIX)))
    }

    /// Like [`Self::check_rule`], but permits a file's rule to bar any backend.
    fn check_consistency(&self, ino: Ino, rule: &str) -> Result<Policy> {
        let inode = self.inodes.record(ino)?;
        let parent = parent_of(ino, &inode);
        let inherited = self.policy_in_directory(parent, NO_RULE)?;
        let base = self.policy.read().clone();
        let checked = self.replicator.policies().check_rule(&base, &inherited, rule);
        let policy = checked.map_err(|error| VfsError::InvalidPolicy(error.to_string()))?;

        if inode.kind == FileKind::Directory {
            let current = self.effective_rules(parent, &inode.policy)?;
            let proposed = self.effective_rules(parent, &canonical_rule(rule))?;
            if let Some(objection) = self.replicator.objection_to_rules(ino, &current, &proposed)? {
                return Err(VfsError::InvalidPolicy(objection));
            }
        }
        Ok(policy)
    }

    /// Sets an inode's rule, which overrides its inherited policy. An empty rule restores
    /// inheritance. Existing pins are updated in the background.
    pub(crate) fn set_policy_at(&self, ino: Ino, rule: &str) -> Result<()> {
        self.set_rule(ino, rule)?;
        self.announce_rule(ino, rule);
        Ok(())
    }

    /// Like [`Self::set_policy_at`], for a rule that the inode had in an earlier state. It is not
    /// checked against the rules around it, which a restore may not have put back yet. What the
    /// inode's present rule excludes stays excluded, because an upload cannot be taken back.
    pub fn restore_rule(&self, ino: Ino, rule: &str) -> Result<()> {
        let inode = self.inodes.record(ino)?;
        let parent = parent_of(ino, &inode);
        let inherited = self.policy_in_directory(parent, NO_RULE)?.exclude;
        let own = &self.policy_of(ino)?.exclude - &inherited;
        let restored = self.policy_in_directory(parent, rule)?.exclude;

        let mut rule = rule.to_owned();
        if !own.is_subset(&restored) {
            let ids: Vec<&str> = own.union(&restored).map(BackendId::as_str).collect();
            let exclusion = format!("exclude={}", ids.join("/"));
            rule = canonical_rule(format!("{rule},{exclusion}").trim_start_matches(','));
        }
        if rule != inode.policy {
            self.store_rule(ino, &rule)?;
            self.announce_rule(ino, &rule);
        }
        Ok(())
    }

    /// Like [`Self::set_policy_at`], for the rule that a new inode has in an archive or had before
    /// its deletion. It may keep a single file off a backend.
    pub(crate) fn import_rule(&self, ino: Ino, rule: &str) -> Result<()> {
        self.check_consistency(ino, rule)?;
        self.store_rule(ino, &canonical_rule(rule))?;
        self.announce_rule(ino, rule);
        Ok(())
    }

    /// Starts the walk that applies a stored rule, and records the event.
    fn announce_rule(&self, ino: Ino, rule: &str) {
        self.policy_walker.wake();
        self.replicator.events().emit(EventKind::PolicySet, &self.inodes.event_subject(ino), rule);
    }

    /// Validates and stores an inode's rule. Unlike [`Self::set_policy_at`], it leaves the walk to
    /// its caller.
    pub(crate) fn set_rule(&self, ino: Ino, rule: &str) -> Result<()> {
        self.access.refuse_read_only(&[ino])?;
        self.check_rule(ino, rule)?;
        self.store_rule(ino, &canonical_rule(rule))
    }

    fn store_rule(&self, ino: Ino, rule: &str) -> Result<()> {
        self.locks.refuse_busy(ino)?;

        let inode = self.inodes.record(ino)?;
        let rules = self.effective_rules(parent_of(ino, &inode), rule)?;
        // Registering a number turns on rule lookups for all inodes.
        self.replicator.policy_number(&expression(NO_RULE, &rules))?;
        self.policy_rows.set_policy(ino, rule)?;
        self.inodes.reload(&[ino])?;
        self.policy_changed();
        Ok(())
    }

    /// Applies the policies to all pins of a tree that was just recovered, and queues the
    /// replication that they need. This stops the walker, so the filesystem must be closed
    /// afterwards.
    ///
    /// Recovered pins have the volume's policy. The pending walks are therefore only marked as
    /// done, unless `has_rules` says that some inode has a rule.
    pub fn converge_recovered(&self, has_rules: bool) -> Result<()> {
        if has_rules {
            self.run_requested_walks()?;
        }

        self.policy_walker.stop();
        let _exclusive = self.policy_walker.lock_walks();
        self.replicator.plan_recovered()?;
        for (ino, token) in self.policy_rows.walks_due()? {
            self.policy_rows.walk_done(ino, token)?;
        }
        Ok(())
    }

    /// Runs the requested walks until none is left.
    fn run_requested_walks(&self) -> Result<()> {
        let _exclusive = self.policy_walker.lock_walks();
        loop {
            let pending_walks = self.policy_rows.walks_due()?;
            if pending_walks.is_empty() {
                break;
            }
            for (ino, _) in pending_walks {
                self.walk(ino, &mut |_| {})?;
            }
        }

        self.find_undefined_policies()
    }

    /// Finds and logs the policy names that rules use but that are not defined.
    fn find_undefined_policies(&self) -> Result<()> {
        let candidates = self.replicator.policies().undefined();
        let mut used = BTreeSet::new();
        if !candidates.is_empty() {
            self.policy_rows.each_policy(&mut |_, text| {
                let (name, _) = split_rule(text);
                if let Some(name) = name
                    && candidates.contains(name)
                {
                    used.insert(name.to_owned());
                }
                if used.len() == candidates.len() {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            })?;
        }

        for name in &used {
            tracing::warn!(name, "files use an undefined policy; their inherited policy applies");
        }
        self.policy_walker.set_undefined(used);
        Ok(())
    }

    /// Assigns each pin under `top` the policies of the files that use it, and queues missing
    /// replicas. A pin that is also used outside `top` keeps its existing policies; a walk from the
    /// root recomputes them all. Returns the number of pins, which `progress` also receives.
    pub fn walk(&self, top: Ino, progress: &mut dyn FnMut(u64)) -> Result<u64> {
        // The token identifies the present request. One that is made during the walk stays pending.
        let pending_walks = self.policy_rows.walks_due()?;
        let token = pending_walks.into_iter().find(|(ino, _)| *ino == top).map(|(_, token)| token);

        let mut walk = Walk::new(&self.replicator, &self.policy_walker, top == Ino::ROOT);
        match self.tree.inode(top) {
            Ok(inode) if inode.kind == FileKind::Directory => {
                self.walk_inode(
                    &mut walk,
                    top,
                    &inode,
                    Some(&Arc::new(self.uncached_rules(top)?)),
                )?;
                self.walk_directory(&mut walk, top, progress)?;
            }
            Ok(inode) => self.walk_inode(&mut walk, top, &inode, None)?,
            Err(MetadataError::NotFound) => {}
            Err(error) => return Err(error.into()),
        }

        walk.write_batch()?;
        if let Some(token) = token {
            self.policy_rows.walk_done(top, token)?;
        }
        Ok(walk.pin_count)
    }

    /// Visits everything below the directory `top`. Entries that vanish meanwhile are skipped.
    fn walk_directory(
        &self,
        walk: &mut Walk<'_>,
        top: Ino,
        progress: &mut dyn FnMut(u64),
    ) -> Result<()> {
        let rules = Arc::new(self.uncached_rules(top)?);
        let mut stack = vec![UnvisitedDirectory { ino: top, rules }];
        while let Some(directory) = stack.pop() {
            // A cookie is a position in the directory. Each page continues after the previous one.
            let mut cookie = 0;
            loop {
                let page = match self.tree.read_directory(directory.ino, cookie, PAGE_ENTRIES) {
                    Err(MetadataError::NotFound) => break,
                    other => other?,
                };
                cookie = page.entries.last().map_or(cookie, |(_, dentry)| dentry.cookie);

                for (_, dentry) in &page.entries {
                    stack.extend(self.walk_entry(walk, dentry.ino, &directory.rules)?);
                }

                progress(walk.pin_count);
                if self.policy_walker.is_stopped() {
                    return Err(Errno::SHUTDOWN.into());
                }
                if page.last {
                    break;
                }
            }
        }

        Ok(())
    }

    /// Visits one entry of a directory with the `inherited` rules. Returns it if it is a directory.
    fn walk_entry(
        &self,
        walk: &mut Walk<'_>,
        ino: Ino,
        inherited: &Arc<Vec<String>>,
    ) -> Result<Option<UnvisitedDirectory>> {
        let inode = match self.tree.inode(ino) {
            Err(MetadataError::NotFound) => return Ok(None),
            other => other?,
        };

        let mut rules = Arc::clone(inherited);
        if !inode.policy.is_empty() {
            Arc::make_mut(&mut rules).push(inode.policy.clone());
        }

        self.walk_inode(walk, ino, &inode, Some(&rules))?;
        Ok((inode.kind == FileKind::Directory).then_some(UnvisitedDirectory { ino, rules }))
    }

    /// Adds the pin of one inode to the walk. `rules` holds the inherited rules and the inode's
    /// own, if the walk reached it through a directory. They are used only if it has a single name.
    fn walk_inode(
        &self,
        walk: &mut Walk<'_>,
        ino: Ino,
        inode: &InodeRecord,
        rules: Option<&Arc<Vec<String>>>,
    ) -> Result<()> {
        if inode.kind == FileKind::File {
            self.policy_walker.note_file_rule(ino, &inode.policy);
        }

        let Some(root) = inode.protected_content() else { return Ok(()) };
        let numbers = match rules {
            Some(rules) if has_one_name(inode) => stored_numbers(self.number_of(NO_RULE, rules)?),
            _ => self.collect_numbers(ino, inode, |parent| self.uncached_rules(parent))?,
        };
        walk.add_pin(root, numbers)
    }

    /// Requests walks for inodes whose policy may have changed, such as files committed during a
    /// policy change.
    pub(crate) fn follow_policies(&self, inos: impl Iterator<Item = Ino>) {
        for ino in inos {
            if let Err(error) = self.policy_rows.request_walk(ino) {
                tracing::warn!(
                    %error,
                    %ino,
                    "cannot request a walk; a file may keep its old policy"
                );
            }
        }
        self.policy_walker.wake();
    }

    pub(crate) fn stop_walks(&self) {
        self.policy_walker.stop();
    }

    pub(crate) fn are_walks_stopped(&self) -> bool {
        self.policy_walker.is_stopped()
    }

    /// Wakes the walker's thread to run the pending walks. It does not undo [`Self::stop_walks`].
    pub(crate) fn resume_walks(&self) {
        self.policy_walker.wake();
    }

    /// Sets an inode's rule from the value of the attribute `user.cairn.policy`.
    pub(crate) fn set_policy_text(&self, ino: Ino, value: &[u8]) -> Result<()> {
        let text = std::str::from_utf8(value).map_err(|_| Errno::INVAL)?;
        // C programs often count the terminator, and a value read from a file may have a BOM.
        let text = text.trim_matches(['\0', '\u{feff}']).trim();
        let result = self.set_policy_at(ino, text);
        if let Err(error @ VfsError::InvalidPolicy(_)) = &result {
            tracing::info!(%error, %ino, "rejected an invalid policy");
        }
        result
    }

    /// Returns whether a file's policy wants copies on backends.
    pub(crate) fn needs_copies(&self, node: &Node) -> bool {
        // The commit reports a policy that cannot be read.
        !node.row().is_ignored
            && self.policy_of(node.ino).map_or(true, |policy| self.replicator.wants_copies(&policy))
    }
}
