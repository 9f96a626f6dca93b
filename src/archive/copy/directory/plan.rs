//! Compares a source with the destination, and records the steps that copy it.
//!
//! This first phase writes nothing, so a conflict with existing files can stop the copy before it
//! has changed anything. Sidecars and newer names are planned at the end of their directory, when
//! the fate of every other name in it is known.

mod content;
mod listed;

use std::collections::HashMap;
use std::fs::{self, Metadata};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use cairnfs_base::runtime::if_exists;
use cairnfs_base::types::{FileKind, Name, counted};
use rusqlite::{OptionalExtension, params};

use self::listed::{Listed, ListedName};
use super::attributes::is_privileged;
use super::compare::has_content;
use super::destination::{Destination, is_about_one_name, is_within, kind_of, open_for_reading};
use super::job::initial_mode;
use super::job::{Job, OnConflict, PathState, Restored, Step, StepKind, TEMPORARY_PREFIX};
use crate::backup::Progress;
use crate::backup::error::{BackupError, Message, Result};
use crate::backup::manifest::{Problems, join};
use crate::copy::node::Node;
use crate::copy::path::TreePath;
use crate::copy::rules::{SIDECAR_SUFFIXES, database_of, is_database, sidecar_of};
use crate::copy::source::{self, Place};

/// Number of alternative names that are tried for one conflict.
const MAX_RENAMES: u32 = 100;

/// A directory whose entries are being planned.
#[derive(Clone)]
struct OpenDirectory {
    id: u64,
    /// The path in the destination, which differs from the source's below a renamed directory.
    path: TreePath,
    /// The directory exists, so its entries may too.
    exists: bool,
}

/// The path to which an entry is restored.
struct Placement {
    path: Vec<u8>,
    existing: PathState,
}

/// Walks a source, and records the steps for each selected entry.
struct Planner<'p> {
    job: Job<'p>,
    destination: &'p Destination,
    report: &'p mut Restored,
    progress: Progress<'p>,
    conflicts: Problems,
    directories: HashMap<u64, OpenDirectory>,
    listed: Listed<'p>,
    /// The number of entries so far, which is also the ID of the last one.
    entry_count: u64,
    /// The mode with which the destination is created if it is missing.
    top_mode: u32,
}

fn last_name(path: &[u8]) -> &[u8] {
    path.rsplit(|byte| *byte == b'/').next().unwrap_or(path)
}

impl Planner<'_> {
    /// Returns whether what exists at `final_path` has the node's kind and content.
    fn matches(&mut self, final_path: &Path, metadata: &Metadata, node: &Node) -> Result<bool> {
        if kind_of(metadata) != node.kind {
            return Ok(false);
        }
        Ok(match node.kind {
            FileKind::File if metadata.len() != node.size() => false,
            FileKind::File => match (node.data(), open_for_reading(final_path)) {
                (None, _) => true,
                (Some(content), Ok(file)) => {
                    has_content(self.job.source.data(), &file, content, self.progress)?
                }
                (Some(_), Err(_)) => false,
            },
            FileKind::Symlink => final_path.read_link()?.as_os_str().as_bytes() == node.target,
            FileKind::CharDevice | FileKind::BlockDevice => metadata.rdev() == u64::from(node.rdev),
            // Directories, pipes and sockets have no content to compare.
            _ => true,
        })
    }

    /// Compares `node` with whatever the destination has at `path`.
    fn inspect(&mut self, path: &[u8], node: &Node) -> Result<PathState> {
        let final_path = self.destination.resolve(path)?;
        let Some(metadata) = if_exists(final_path.symlink_metadata())? else {
            return Ok(PathState::Nothing);
        };
        let is_same = self.matches(&final_path, &metadata, node)?;

        // A file that is to get another owner or special rights is written again even if it is
        // equal. Its present owner could change it after the comparison, or have linked it from
        // elsewhere.
        let changes_owner = rustix::process::geteuid().is_root()
            && node.uid.is_some_and(|uid| uid != metadata.uid());
        let is_rewritten = !metadata.is_dir()
            && self.job.options.attributes
            && self.updates_existing()
            && (changes_owner || is_privileged(node));

        Ok(match (is_same, metadata.is_dir()) {
            (true, _) if is_rewritten => PathState::Untrusted,
            (true, _) => PathState::Same,
            (false, true) => PathState::OtherDirectory,
            (false, false) => PathState::OtherFile,
        })
    }

    /// Applies the conflict policy to an entry of `parent`. Returns `None` if it is left out.
    fn place(
        &mut self,
        parent: &OpenDirectory,
        name: &Name,
        node: &Node,
    ) -> Result<Option<Placement>> {
        let path = parent.path.join(name.as_bytes()).to_bytes();
        let existing = if parent.exists { self.inspect(&path, node)? } else { PathState::Nothing };
        if existing != PathState::Nothing && self.destination.is_ignored(&path) {
            self.report.ignored += 1;
            return Ok(None);
        }

        match self.job.options.on_conflict {
            _ if !existing.is_conflict() => return Ok(Some(Placement { path, existing })),
            OnConflict::Overwrite => return Ok(Some(Placement { path, existing })),
            OnConflict::Rename => return self.place_renamed(&path, node),
            OnConflict::Fail => self.conflicts.add(&path, "exists"),
            OnConflict::Skip => self.report.skipped.add(&path, "differs from the backup"),
        }
        Ok(None)
    }

    /// Finds the first of `PATH.restored`, `PATH.restored-2` and so on that has no conflict.
    fn place_renamed(&mut self, path: &[u8], node: &Node) -> Result<Option<Placement>> {
        for number in 1..=MAX_RENAMES {
            let suffix = if number == 1 { String::new() } else { format!("-{number}") };
            let renamed = [path, b".restored".as_slice(), suffix.as_bytes()].concat();
            let existing = self.inspect(&renamed, node)?;
            if !existing.is_conflict() {
                self.report.renamed += u64::from(existing == PathState::Nothing);
                return Ok(Some(Placement { path: renamed, existing }));
            }
        }

        self.report.failed.add(path, "all alternative names are taken");
        Ok(None)
    }

    /// Returns whether existing paths that match the source also get its attributes.
    fn updates_existing(&self) -> bool {
        self.job.is_fresh || self.job.options.on_conflict == OnConflict::Overwrite
    }

    /// Plans a directory, and returns the ID by which its entries refer to it.
    fn plan_directory(&mut self, path: TreePath, node: &Node, existing: PathState) -> Result<u64> {
        let bytes = path.to_bytes();
        let exists = existing == PathState::Same;
        let is_top = bytes.is_empty();
        let add_step = |kind| Step::add(self.job.db, kind, &bytes, node, existing, false);
        if exists && !is_top && self.needs_narrowing(&bytes, node)? {
            add_step(StepKind::Narrow)?;
        }

        // An existing top directory may be a home directory or `/tmp`, whose mode must stay.
        let may_update = if is_top { self.job.is_fresh } else { self.updates_existing() };
        if !exists || may_update {
            add_step(StepKind::Directory)?;
        }

        let id = self.entry_count;
        self.directories.insert(id, OpenDirectory { id, path, exists });
        Ok(id)
    }

    /// Returns whether an existing directory grants more than `node` did.
    fn needs_narrowing(&self, path: &[u8], node: &Node) -> Result<bool> {
        let Some(saved) = node.saved_access().filter(|_| self.job.options.attributes) else {
            return Ok(false);
        };
        Ok(saved.excess(&*self.destination.directory(path)?)? != 0)
    }

    /// Plans the destination itself. Fails if it is more open than the source's top, and stays so.
    fn plan_top(&mut self, node: &Node) -> Result<u64> {
        self.top_mode = initial_mode(node);
        if !self.destination.exists() {
            return self.plan_directory(TreePath::default(), node, PathState::Nothing);
        }

        let owner = self.destination.directory(b"")?.itself().metadata()?.uid();
        let user = rustix::process::geteuid();
        let gets_saved_mode = self.job.is_fresh && (user.is_root() || user.as_raw() == owner);
        if let Some(saved) = node.saved_access().filter(|_| self.job.options.attributes)
            && !gets_saved_mode
        {
            self.destination.refuse_if_more_open(saved)?;
        }
        self.plan_directory(TreePath::default(), node, PathState::Same)
    }

    /// Plans a file, a link or a special file. Returns the step that creates it, if one is needed.
    /// `source_path` decides whether it is restored first.
    fn plan_non_directory(
        &mut self,
        source_path: &[u8],
        Placement { path, existing }: &Placement,
        node: &Node,
    ) -> Result<Option<i64>> {
        let Job { db, options, .. } = self.job;
        let has_priority = options.priority.iter().any(|top| is_within(source_path, top));
        let add_step = |kind| Step::add(db, kind, path, node, *existing, has_priority);
        let link = node.link.map(|link| link.to_string());
        let sql = "SELECT path FROM links WHERE link = ?";
        let link_source: Option<Vec<u8>> = match &link {
            Some(link) => db.prepare_cached(sql)?.query_row([link], |row| row.get(0)).optional()?,
            None => None,
        };

        let step = if *existing == PathState::Same {
            self.report.unchanged += 1;
            if self.updates_existing() {
                add_step(StepKind::Attributes)?;
            }
            None
        } else if let Some(link_source) = link_source {
            let step = add_step(StepKind::Name)?;
            let mut update = db.prepare_cached("UPDATE steps SET link_source = ? WHERE id = ?")?;
            update.execute(params![link_source, step])?;
            Some(step)
        } else if let Some(content) = node.data() {
            let kind = content::kind_of_step(self.job, path, content, self.report)?;
            let step = add_step(kind)?;
            if matches!(kind, StepKind::File) {
                content::plan_ranges(self.job, self.destination, step, path, node, self.progress)?;
            }
            Some(step)
        } else if options.attributes || matches!(node.kind, FileKind::File | FileKind::Symlink) {
            Some(add_step(StepKind::Name)?)
        } else {
            // Special files are restored only together with attributes.
            return Ok(None);
        };

        if *existing == PathState::OtherDirectory {
            db.prepare_cached("INSERT INTO newer VALUES (?, 1, ?)")?
                .execute(params![path, step])?;
        }
        // The first name of an inode is the source of its later hard links.
        if let Some(link) = link {
            let sql = "INSERT OR IGNORE INTO links (link, path) VALUES (?, ?)";
            db.prepare_cached(sql)?.execute(params![link, path])?;
        }
        Ok(step)
    }

    /// Plans one entry of `parent`. If it is a directory to enter, returns its ID.
    fn plan_entry(
        &mut self,
        parent: &OpenDirectory,
        name: &Name,
        source_path: &[u8],
        node: &Node,
    ) -> Result<Option<u64>> {
        if !self.job.options.selection.covers(source_path, node.is_directory()) {
            return Ok(None);
        }

        // Until a file is placed, it counts as left out.
        let is_tracked = self.is_tracked(parent) && node.kind == FileKind::File;
        if is_tracked {
            self.listed.note_file(parent.id, name, node)?;
        }

        let Some(placement) = self.place(parent, name, node)? else { return Ok(None) };
        if node.is_directory() {
            let path = parent.path.join(last_name(&placement.path));
            return self.plan_directory(path, node, placement.existing).map(Some);
        }

        let step = self.plan_non_directory(source_path, &placement, node)?;
        if is_tracked {
            self.listed.note_placement(parent.id, name, &placement.path, step)?;
        }
        Ok(None)
    }

    /// Returns whether the end of `directory` needs to know the fate of its names. Otherwise they
    /// are all restored, and there are no others.
    fn is_tracked(&self, directory: &OpenDirectory) -> bool {
        directory.exists || !self.job.options.selection.is_everything()
    }

    /// Plans an entry, or postpones it if it may be a sidecar.
    fn visit_entry(&mut self, place: &Place, path: &[u8], node: &Node) -> Result<Option<u64>> {
        let Some(parent) = self.directories.get(&place.directory).cloned() else { return Ok(None) };
        if self.is_tracked(&parent) {
            self.listed.note_name(parent.id, &place.name)?;
            if node.kind == FileKind::File
                && let Some(database) = database_of(place.name.as_bytes())
            {
                self.listed.postpone(parent.id, &place.name, &database, node)?;
                return Ok(None);
            }
        }
        self.plan_entry(&parent, &place.name, path, node)
    }

    /// Visits the names that the destination has in `directory` and the source lacks.
    fn each_other_name(
        &self,
        directory: &OpenDirectory,
        visit: &mut dyn FnMut(&Name, bool) -> Result<()>,
    ) -> Result<()> {
        if !directory.exists {
            return Ok(());
        }

        let opened = self.destination.directory(&directory.path.to_bytes())?;
        for entry in fs::read_dir(opened.itself())? {
            let entry = entry?;
            let Ok(name) = Name::new(entry.file_name().into_vec()) else { continue };
            if !name.as_bytes().starts_with(TEMPORARY_PREFIX.as_bytes())
                && !self.listed.has(directory.id, &name)?
            {
                visit(&name, entry.file_type()?.is_dir())?;
            }
        }
        Ok(())
    }

    /// Plans the sidecars of `directory`, and records its newer names if its listing `is_complete`.
    fn finish_directory(
        &mut self,
        directory: &OpenDirectory,
        source_path: &[u8],
        node: &Node,
        is_complete: bool,
    ) -> Result<()> {
        self.each_other_name(directory, &mut |name, _| match database_of(name.as_bytes()) {
            Some(database) => self.listed.note_stem(directory.id, &database),
            None => Ok(()),
        })?;
        while let Some(stem) = self.listed.take_stem(directory.id)? {
            let planned = self.plan_sidecars(directory, source_path, &stem);
            planned
                .or_else(|error| self.record_failure(&join(source_path, stem.as_bytes()), error))?;
        }

        let Job { db, options, source, .. } = self.job;
        if !is_complete || options.on_conflict != OnConflict::Overwrite {
            return Ok(());
        }
        let mut ignored = 0;
        self.each_other_name(directory, &mut |name, is_directory| {
            let path = join(source_path, name.as_bytes());
            if !options.selection.contains(&path, is_directory)
                || source.omits(Some(node), &path, is_directory)?
            {
                return Ok(());
            }

            if self.destination.is_ignored(&path) {
                ignored += 1;
            } else {
                let mut insert = db.prepare_cached("INSERT INTO newer VALUES (?, ?, NULL)")?;
                insert.execute(params![path, is_directory])?;
            }
            Ok(())
        })?;
        self.report.ignored += ignored;
        Ok(())
    }

    /// Plans the names in `directory` that look like sidecars of `stem`.
    fn plan_sidecars(
        &mut self,
        directory: &OpenDirectory,
        source_path: &[u8],
        stem: &Name,
    ) -> Result<()> {
        let database = match self.listed.file(directory.id, stem)? {
            Some(file) if is_database(self.job.source.data(), &file.node)? => Some(file),
            _ => None,
        };

        for suffix in SIDECAR_SUFFIXES {
            let Some(name) = sidecar_of(stem, suffix) else { continue };
            let saved = self.listed.take_postponed(directory.id, &name)?;
            let path = join(source_path, name.as_bytes());
            let planned = match (&database, &saved) {
                (Some(database), _) => {
                    // A sidecar is not a newer name, whatever becomes of it.
                    self.listed.note_name(directory.id, &name)?;
                    self.plan_sidecar(directory, database, suffix, &path, saved.as_ref())
                }
                (None, Some(node)) => self.plan_entry(directory, &name, &path, node).map(drop),
                (None, None) => Ok(()),
            };
            planned.or_else(|error| self.record_failure(&path, error))?;
        }
        Ok(())
    }

    /// Makes one sidecar of `database` follow it. `saved` is the sidecar that the source has.
    fn plan_sidecar(
        &mut self,
        directory: &OpenDirectory,
        database: &ListedName,
        suffix: &[u8],
        source_path: &[u8],
        saved: Option<&Node>,
    ) -> Result<()> {
        // The sidecars of a database that stays as it is must stay too.
        let Some(database_path) = &database.path else { return Ok(()) };
        let path = [database_path, suffix].concat();
        let existing = match saved {
            _ if !directory.exists => PathState::Nothing,
            Some(node) => self.inspect(&path, node)?,
            None => match if_exists(self.destination.resolve(&path)?.symlink_metadata())? {
                Some(metadata) if !metadata.is_dir() => PathState::OtherFile,
                _ => PathState::Nothing,
            },
        };

        match self.job.options.on_conflict {
            _ if !existing.is_conflict() => {}
            OnConflict::Overwrite => {}
            OnConflict::Fail => {
                self.conflicts.add(&path, "exists");
                return Ok(());
            }
            OnConflict::Skip | OnConflict::Rename => {
                let abandon = "INSERT OR IGNORE INTO abandoned VALUES (?)";
                if self.job.db.execute(abandon, [database_path])? > 0 {
                    let reason = "a log of another moment is beside this database";
                    self.report.skipped.add(database_path, reason);
                }
                return database.step.map_or(Ok(()), |step| Step::cancel(self.job.db, step));
            }
        }

        if existing == PathState::Nothing && saved.is_none() {
            return Ok(());
        }
        // Without a step, the sidecar is removed. That also happens if the saved one is damaged.
        let record = |step: Option<i64>| {
            let sql = "INSERT OR REPLACE INTO sidecars VALUES (?, ?, ?)";
            self.job.db.execute(sql, params![path, database_path, step])
        };
        if existing != PathState::Same {
            record(None)?;
        }

        let db = self.job.db;
        let placement = Placement { path: path.clone(), existing };
        if let Some(node) = saved
            && let Some(step) = self.plan_non_directory(source_path, &placement, node)?
        {
            db.execute("UPDATE sidecars SET step = ? WHERE path = ?", params![step, path])?;
        }
        Ok(())
    }

    fn step(&mut self, step: source::Step) -> Result<Option<u64>> {
        match step {
            source::Step::Entry { place, path, node } => {
                (self.progress)("files compared", self.entry_count, None)?;
                self.entry_count += 1;
                let Some(place) = place else { return self.plan_top(&node).map(Some) };

                let path = path.to_bytes();
                let planned = self.visit_entry(&place, &path, &node);
                return planned.or_else(|error| self.record_failure(&path, error).map(|()| None));
            }
            source::Step::Filled { directory, path, node, is_complete } => {
                let Some(directory) = self.directories.remove(&directory) else { return Ok(None) };
                if self.is_tracked(&directory) {
                    let path = path.to_bytes();
                    let finished = self.finish_directory(&directory, &path, &node, is_complete);
                    finished.or_else(|error| self.record_failure(&path, error))?;
                    self.listed.forget(directory.id)?;
                }
            }
            source::Step::Lost { path, reason } => {
                let path = path.to_bytes();
                // What is lost may have been a directory.
                if path.is_empty() || self.job.options.selection.covers(&path, true) {
                    self.report.damaged.add(&path, reason);
                }
            }
            source::Step::Block(_) => {}
        }
        Ok(None)
    }

    /// Adds an error to the report if it affects only the path `source`. Any other error is
    /// returned, and ends the copy.
    fn record_failure(&mut self, source: &[u8], error: BackupError) -> Result<()> {
        match error {
            BackupError::Damaged(reason) => self.report.damaged.add(source, reason),
            BackupError::Io(error) if is_about_one_name(&error) => {
                self.report.failed.add(source, error);
            }
            other => return Err(other),
        }
        Ok(())
    }
}

/// Fills the tables of the plan, and returns the mode for creating the destination. Fails if a name
/// conflicts under `OnConflict::Fail`, or the destination is too open and must stay so.
pub(super) fn plan(
    job: Job<'_>,
    destination: &Destination,
    report: &mut Restored,
    progress: Progress<'_>,
) -> Result<u32> {
    let mut planner = Planner {
        job,
        destination,
        report,
        progress,
        conflicts: Problems::default(),
        directories: HashMap::new(),
        listed: Listed::new(job.db)?,
        entry_count: 0,
        top_mode: 0o700,
    };
    job.source.walk(&mut |step| planner.step(step))?;

    let Some(example) = planner.conflicts.first.first() else { return Ok(planner.top_mode) };
    let summary =
        counted(planner.conflicts.count, "existing file differs", "existing files differ");
    Err(BackupError::Blocked(Message::with_hint(
        format!("{summary} from the backup, such as `{}`; nothing was restored", example.path),
        "restore into an empty directory, or pass --on-conflict skip, overwrite or rename",
    )))
}
