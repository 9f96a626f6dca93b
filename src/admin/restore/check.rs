//! Finds every reason to refuse a restore, before it changes anything.
//!
//! The reasons are the [rules](cairnfs_archive::copy::rules) that all restores share.

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, Instant};

use cairnfs_archive::backup::error::catch_damage;
use cairnfs_archive::backup::manifest::Problems;
use cairnfs_archive::copy::node::Node;
use cairnfs_archive::copy::rules::{NewerNames, choice_needed, describe_mixture, files_in_use};
use cairnfs_archive::copy::source::{FileData, expect_all};
use cairnfs_base::runtime::Writers;
use cairnfs_base::types::error::Result;
use cairnfs_base::types::{Ino, Name};
use cairnfs_metadata::TreeView;

use super::plan::{Change, Database, Plan, Planned, each_below};
use crate::backup::interruption::Interruption;
use crate::timeline::sources::VolumeData;
use crate::timeline::state::joined;

/// The kernel reports that a file was closed only after `close` has returned. So a file that no
/// program is seen to have open gets this long.
const RELEASE_WAIT: Duration = Duration::from_secs(2);
const RELEASE_POLL: Duration = Duration::from_millis(10);

fn from_root(path: &[u8]) -> Vec<u8> {
    [b"/", path].concat()
}

/// Counts the replaced files and the newer names of a plan.
#[derive(Default)]
struct Mixture {
    replaced: u64,
    newer: Problems,
}

impl Mixture {
    fn add_newer(&mut self, names: &[Name], node: &Node) {
        let slash: &[u8] = if node.is_directory() { b"/" } else { b"" };
        self.newer.add(&[&from_root(&joined(names)), slash].concat(), "");
    }

    fn add(&mut self, planned: &Planned) {
        match &planned.change {
            Change::Write { old, new: Some(new) } if !old.has_content_of(new) => self.replaced += 1,
            // The data of an existing database is also in its sidecars.
            Change::Write { new: None, .. } | Change::Stale(_) => {
                let changes_database = planned.database.as_ref().is_some_and(|db| db.new.is_some());
                self.replaced += u64::from(changes_database);
            }
            Change::Blocked { new, .. } => {
                self.replaced += 1;
                self.add_newer(&planned.names, new);
            }
            Change::Newer(new) => self.add_newer(&planned.names, new),
            _ => {}
        }
    }

    /// Describes the newer names, if they would stand beside replaced files.
    fn describe(&self) -> Option<String> {
        (self.replaced > 0 && self.newer.count > 0)
            .then(|| describe_mixture(self.replaced, &self.newer))
    }
}

/// The files that are open for writing, and that a plan changes.
struct OpenFiles {
    all: HashSet<Ino>,
    /// By their paths from the root.
    changed: BTreeMap<Vec<u8>, Ino>,
}

impl OpenFiles {
    /// Adds those at or below `top`, whose path is `names`.
    fn add_below(&mut self, current: &TreeView<'_>, names: &[Name], top: &Node) -> Result<()> {
        if self.all.is_empty() {
            return Ok(());
        }
        each_below(current, top, &mut |below, node| {
            if let Some(ino) = node.inode.filter(|ino| self.all.contains(ino)) {
                self.changed.insert(joined(names.iter().chain(below)), ino);
            }
            Ok(())
        })
    }

    fn add(&mut self, plan: &Plan<'_>, current: &TreeView<'_>, planned: &Planned) -> Result<()> {
        let removed = match &planned.change {
            Change::Write { new, .. } => new.as_ref(),
            Change::Stale(new) => Some(new),
            Change::Newer(new) if plan.deletes_newer() => Some(new),
            _ => return Ok(()),
        };
        removed.map(|new| self.add_below(current, &planned.names, new)).transpose()?;

        if let Some(database) = &planned.database
            && let Some(new) = &database.new
            && let Some((_, parents)) = planned.names.split_last()
        {
            let names: Vec<Name> = parents.iter().chain([&database.name]).cloned().collect();
            self.add_below(current, &names, new)?;
        }
        Ok(())
    }

    /// Fails if any of the files is still open, and names the programs.
    fn refuse(mut self, plan: &Plan<'_>, mountpoint: Option<&Path>) -> Result<()> {
        if self.changed.is_empty() {
            return Ok(());
        }

        let writers = mountpoint.map(Writers::below);
        let programs_of =
            |path: &[u8]| writers.as_ref()?.of(&mountpoint?.join(OsStr::from_bytes(path)));
        let deadline = Instant::now() + RELEASE_WAIT;
        while !self.changed.is_empty()
            && self.changed.keys().all(|path| programs_of(path).is_none())
            && Instant::now() < deadline
        {
            #[expect(clippy::disallowed_methods, reason = "nothing signals the end of a handle")]
            std::thread::sleep(RELEASE_POLL);
            let still_open = plan.volume.vfs.files_open_for_writing();
            self.changed.retain(|_, ino| still_open.contains(ino));
        }

        let mut open = Problems::default();
        for path in self.changed.keys() {
            open.add(&from_root(path), programs_of(path).as_deref().unwrap_or(Writers::UNKNOWN));
        }
        if open.count > 0 { Err(files_in_use(&open)) } else { Ok(()) }
    }
}

/// Returns whether all data of a file can be read.
fn is_readable(data: &dyn FileData, node: &Node, interruption: &Interruption) -> Result<bool> {
    let Some(content) = node.data() else { return Ok(true) };
    let mut discard = |_, _: &[u8]| Ok(interruption.check("the restore")?);
    let read = data.check(content).and_then(|()| data.read(content, &mut discard));
    Ok(catch_damage(read)?.is_ok())
}

/// Reads the data on which a change depends, where the metadata may promise too much.
fn examine_data(plan: &Plan<'_>, planned: &Planned, interruption: &Interruption) -> Result<()> {
    match (&planned.change, &planned.database) {
        // A backup can repair an equal file. In a folder, none is downloaded just to find that out.
        (Change::Same { new, .. }, _) if plan.has_own_data => {
            let Some(content) = new.data() else { return Ok(()) };
            let record = plan.volume.namespace.content(&content.root)?;
            let is_examined =
                planned.below_top.is_empty() || record.is_some_and(|record| record.is_here());
            if is_examined && !is_readable(&VolumeData::of(plan.volume), new, interruption)? {
                plan.findings.borrow_mut().doubtful_files.extend(new.inode);
            }
        }
        (Change::Write { old, .. }, Some(Database { new: Some(database), .. }))
            if !is_readable(plan.source.data, old, interruption)? =>
        {
            plan.findings.borrow_mut().databases_without_log.extend(database.inode);
        }
        _ => {}
    }
    Ok(())
}

/// Fails if the restore must be refused. Otherwise tells the source which files will be read.
pub(super) fn check(
    plan: &Plan<'_>,
    mountpoint: Option<&Path>,
    interruption: &Interruption,
) -> Result<()> {
    let all = plan.volume.vfs.files_open_for_writing().into_iter().collect();
    let mut open_files = OpenFiles { all, changed: BTreeMap::new() };
    let mut mixture = Mixture::default();
    let current = plan.current_tree()?;
    plan.walk(&current, &mut |planned| {
        interruption.check("the restore")?;
        mixture.add(&planned);
        examine_data(plan, &planned, interruption)?;
        open_files.add(plan, &current, &planned)?;
        if let Change::Write { old, .. } = planned.change
            && plan.source.top.is_directory()
        {
            let written = plan.source.below(&planned.below_top, old);
            expect_all(&written, &mut || Ok(interruption.check("the restore")?))?;
        }
        Ok(())
    })?;

    open_files.refuse(plan, mountpoint)?;
    match mixture.describe() {
        Some(mixture) if plan.newer == NewerNames::Undecided => Err(choice_needed(&mixture)),
        _ => Ok(()),
    }
}
