//! Applies the [rules](crate::copy::rules) of a restore to its plan, before anything is changed.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::{Writers, has_writer, if_exists};
use cairnfs_base::types::error::{Error, usage};
use cairnfs_base::types::printable;
use rusqlite::{Connection, params};

use super::AskAboutNewer;
use super::destination::{Destination, open_for_reading};
use super::job::{Job, PathState, Restored, Step, StepKind};
use crate::backup::error::{BackupError, Result};
use crate::backup::manifest::{Problems, join};
use crate::copy::rules::{
    NewerNames, cannot_delete, choice_needed, describe_mixture, files_in_use,
};

/// A row of the table `newer`.
struct NewerName {
    path: Vec<u8>,
    is_directory: bool,
    /// The step of the file whose name this directory has.
    blocks_step: Option<i64>,
}

fn each_newer(db: &Connection, visit: &mut dyn FnMut(NewerName) -> Result<()>) -> Result<()> {
    let mut select =
        db.prepare("SELECT path, is_directory, blocks_step FROM newer ORDER BY path")?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        visit(NewerName {
            path: row.get(0)?,
            is_directory: row.get(1)?,
            blocks_step: row.get(2)?,
        })?;
    }
    Ok(())
}

/// Counts the paths at which the plan changes the content of an existing file or database.
fn count_replaced(db: &Connection) -> Result<u64> {
    let sql = "SELECT count(*) FROM (
                   SELECT path FROM steps WHERE kind IS NOT NULL AND existing IN (?, ?)
                   UNION SELECT path FROM sidecars WHERE step IS NULL)";
    let states = [PathState::OtherFile as u8, PathState::OtherDirectory as u8];
    let count: i64 = db.query_row(sql, states, |row| row.get(0))?;
    Ok(count.cast_unsigned())
}

/// Returns what becomes of the newer names, and asks the user if that is needed and possible.
fn decide(job: Job<'_>, replaced: u64, ask: Option<AskAboutNewer<'_>>) -> Result<NewerNames> {
    let mut newer = Problems::default();
    each_newer(job.db, &mut |NewerName { path, is_directory, .. }| {
        newer.add(&if is_directory { join(&path, b"") } else { path }, "");
        Ok(())
    })?;
    if job.options.newer != NewerNames::Undecided || replaced == 0 || newer.count == 0 {
        return Ok(job.options.newer);
    }

    let mixture = describe_mixture(replaced, &newer);
    match ask.map(|ask| ask(&mixture)).transpose()? {
        None | Some(NewerNames::Undecided) => Err(choice_needed(&mixture).into()),
        Some(choice) => Ok(choice),
    }
}

/// Lists what the deletion of newer names removes.
struct Removals<'r> {
    job: Job<'r>,
    destination: &'r Destination,
    /// The canonical path of the destination.
    top: PathBuf,
}

impl Removals<'_> {
    fn insert(&self, path: &[u8], is_directory: bool, name: &NewerName) -> Result<()> {
        let sql =
            "INSERT INTO removals (path, is_directory, is_top, blocks_step) VALUES (?, ?, ?, ?)";
        let row = params![path, is_directory, path == name.path, name.blocks_step];
        self.job.db.prepare_cached(sql)?.execute(row)?;
        Ok(())
    }

    /// Fails if a directory is one that no restore deletes.
    fn refuse_special(&self, path: &[u8]) -> Result<()> {
        let full_path = self.top.join(OsStr::from_bytes(path));
        let parent = Path::new(OsStr::from_bytes(path)).parent().unwrap_or(Path::new(""));
        let device_of = |path: &[u8]| -> Result<u64> {
            Ok(self.destination.directory(path)?.itself().metadata()?.dev())
        };

        let problem = if self.job.options.precious.contains(&full_path) {
            "holds the backups"
        } else if device_of(parent.as_os_str().as_bytes())? != device_of(path)? {
            "is another filesystem"
        } else {
            return Ok(());
        };
        let shown = printable(&full_path.to_string_lossy());
        let error = usage(format!("nothing was restored: {shown} would be deleted, but {problem}"));
        Err(error.with_hint("limit the restore with --include, or pass --keep-newer").into())
    }

    /// Adds a newer name with everything below it, except what is ignored or what the source would
    /// have omitted. Returns whether all of it goes.
    fn add(&self, name: &NewerName) -> Result<bool> {
        self.insert(&name.path, name.is_directory, name)?;
        let mut is_whole = true;
        let mut pending = Vec::from_iter(name.is_directory.then(|| name.path.clone()));
        while let Some(directory) = pending.pop() {
            let shown = self.job.options.path_of(&directory);
            let opened = self.destination.directory(&directory).map_err(BackupError::at(&shown))?;
            self.refuse_special(&directory)?;

            for entry in fs::read_dir(opened.itself()).map_err(BackupError::at(&shown))? {
                let entry = entry?;
                let path = join(&directory, entry.file_name().as_bytes());
                let is_directory = entry.file_type()?.is_dir();
                if self.job.source.omits(None, &path, is_directory)?
                    || self.destination.is_ignored(&path)
                {
                    is_whole = false;
                    self.keep_ancestors(&path)?;
                    continue;
                }

                self.insert(&path, is_directory, name)?;
                pending.extend(is_directory.then_some(path));
            }
        }
        Ok(is_whole)
    }

    fn keep_ancestors(&self, path: &[u8]) -> Result<()> {
        let mut delete = self.job.db.prepare_cached("DELETE FROM removals WHERE path = ?")?;
        for (end, _) in path.iter().enumerate().filter(|(_, byte)| **byte == b'/') {
            delete.execute([&path[..end]])?;
        }
        Ok(())
    }
}

/// Fails if a program is writing to a file that the plan replaces or deletes, or to a database whose
/// sidecars it changes. Returns whether there is any such file.
fn refuse_open_files(job: Job<'_>, destination: &Destination, top: &Path) -> Result<bool> {
    let sql = format!(
        "SELECT path FROM steps WHERE {} UNION SELECT path FROM removals
         UNION SELECT path FROM sidecars UNION SELECT database FROM sidecars",
        PathState::replaced_files()
    );
    let mut select = job.db.prepare(&sql)?;
    let mut rows = select.query([])?;

    let mut writers: Option<Writers> = None;
    let mut open = Problems::default();
    while let Some(row) = rows.next()? {
        let path: Vec<u8> = row.get(0)?;
        // A name that cannot be reached now fails later, and is reported then.
        let Ok(final_path) = destination.resolve(&path) else { continue };
        let Ok(Some(metadata)) = if_exists(final_path.symlink_metadata()) else { continue };
        let writers = writers.get_or_insert_with(|| Writers::below(top));
        if !metadata.is_file() {
            continue;
        }

        // `/proc` names the programs, but only a lease also shows those of other users.
        let has_lease_conflict = || {
            let leased = open_for_reading(&final_path).and_then(|file| has_writer(&file));
            matches!(leased, Ok(Some(true)))
        };
        match writers.of(&top.join(OsStr::from_bytes(&path))) {
            Some(programs) => open.add(&path, programs),
            None if has_lease_conflict() => open.add(&path, Writers::UNKNOWN),
            None => {}
        }
    }

    if open.count > 0 { Err(files_in_use(&open).into()) } else { Ok(writers.is_some()) }
}

/// Returns the longest path at or below which the plan changes anything but directories' times.
fn common_path(db: &Connection) -> Result<Vec<u8>> {
    // A restore of a database also restores its sidecars.
    let sql = "SELECT path FROM steps WHERE (kind != ? OR existing != ?)
                   AND kind != ? AND path NOT IN (SELECT path FROM sidecars)
               UNION ALL SELECT path FROM removals UNION ALL SELECT database FROM sidecars";
    let mut select = db.prepare(sql)?;
    let mut rows =
        select.query([StepKind::Directory as u8, PathState::Same as u8, StepKind::Narrow as u8])?;

    let mut common: Option<Vec<Vec<u8>>> = None;
    while let Some(row) = rows.next()? {
        let path: Vec<u8> = row.get(0)?;
        let names = || path.split(|byte| *byte == b'/');
        let common = common.get_or_insert_with(|| names().map(<[u8]>::to_vec).collect());
        common.truncate(common.iter().zip(names()).take_while(|(a, b)| a == b).count());
    }
    Ok(common.unwrap_or_default().join(&b'/'))
}

/// Saves the state of a mount before the plan replaces or deletes files in it.
fn save_undo_point(job: Job<'_>, report: &mut Restored) -> Result<()> {
    let Some(grafter) = job.grafter else { return Ok(()) };
    report.undo_path = job.options.path_of(&common_path(job.db)?);
    let deletes = job.db.prepare("SELECT 1 FROM removals")?.exists([])?;
    match grafter.save_undo_point() {
        Ok(name) => report.undo = Some(name),
        Err(error) if deletes => {
            let error = Error::from(error);
            return Err(error.after("nothing was restored, since it could not be undone").into());
        }
        Err(error) => tracing::debug!(%error, "cannot save the state before a restore"),
    }
    Ok(())
}

/// Decides about the newer names, completes the plan accordingly, and fails if the restore must be
/// refused.
pub(super) fn check(
    job: Job<'_>,
    destination: &Destination,
    ask: Option<AskAboutNewer<'_>>,
    report: &mut Restored,
) -> Result<()> {
    let replaced = count_replaced(job.db)?;
    let choice = decide(job, replaced, ask)?;
    if choice == NewerNames::Delete
        && let Some(obstacle) = &job.options.deletion_obstacle
    {
        return Err(cannot_delete(obstacle).into());
    }
    if !destination.exists() {
        return Ok(());
    }

    let top = destination.directory(b"")?.canonical_path()?;
    let removals = Removals { job, destination, top };
    each_newer(job.db, &mut |name| {
        if choice == NewerNames::Delete && removals.add(&name)? {
            return Ok(());
        }

        report.kept += u64::from(replaced > 0 || choice != NewerNames::Undecided);
        let Some(step) = name.blocks_step else { return Ok(()) };
        report.failed.add(&name.path, "a directory has this name and is not replaced");
        job.db.execute("DELETE FROM removals WHERE blocks_step = ?", [step])?;
        Step::cancel(job.db, step)
    })?;

    if refuse_open_files(job, destination, &removals.top)? {
        save_undo_point(job, report)?;
    }
    Ok(())
}
