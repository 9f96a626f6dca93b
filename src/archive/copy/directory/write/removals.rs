//! Deletes the newer names of a plan, and makes the sidecars follow their databases.

use std::fs;
use std::path::Path;

use super::Writer;
use crate::backup::error::Result;
use crate::copy::directory::destination::remove_if_present;
use crate::copy::directory::job::Step;
use crate::copy::rules::{LOG_IS_LOST, STALE_SIDECAR};
use cairnfs_base::runtime::if_exists;

impl Writer<'_, '_> {
    /// Deletes the directory that has the name of the step `blocked`, or else the other newer names.
    /// Those stay if the source has proved damaged, because they may be all that is left of a file.
    pub(super) fn remove_newer_names(&mut self, blocked: Option<i64>) -> Result<()> {
        let may_delete = blocked.is_some() || self.report.damaged.count == 0;
        let db = self.db;
        let sql = "SELECT path, is_directory, is_top FROM removals WHERE blocks_step IS ?
                   ORDER BY id DESC";
        let mut select = db.prepare(sql)?;
        let mut rows = select.query([blocked])?;

        while let Some(row) = rows.next()? {
            let path: Vec<u8> = row.get(0)?;
            let is_directory: bool = row.get(1)?;
            let is_top: bool = row.get(2)?;
            if !may_delete {
                self.report.kept += u64::from(is_top);
                continue;
            }

            let removed = self.destination.resolve(&path).and_then(|final_path| {
                let at: &Path = &final_path;
                if_exists(if is_directory { fs::remove_dir(at) } else { fs::remove_file(at) })
                    .map(drop)
            });
            self.report.removed += u64::from(is_top && removed.is_ok());
            self.record_failure(&path, removed)?;
            (self.progress)("names deleted", self.report.removed, None)?;
        }
        Ok(())
    }

    /// Replaces the databases that have waited for their sidecars. An existing database stays as it
    /// is if one of those could not be read, since it may be worth more than a part of the saved one.
    fn finish_databases(&mut self) -> Result<()> {
        let db = self.db;
        db.execute_batch(
            "INSERT OR IGNORE INTO abandoned SELECT database FROM sidecars
             WHERE step IS NOT NULL AND path IN (SELECT path FROM abandoned)
             AND database NOT IN (SELECT path FROM databases WHERE waiting_step IS NULL)",
        )?;

        let waiting = "id IN (SELECT waiting_step FROM databases)";
        Step::each(db, waiting, &mut |step| {
            if self.is_abandoned(&step.path)? {
                self.report.damaged.add(&step.path, LOG_IS_LOST);
                return self.abandon(&step);
            }
            let published = self.publish(&step);
            self.settle(&step, published)
        })
    }

    /// Gives each restored database its saved sidecars, and removes those of another moment. The
    /// sidecars of a database that was not restored stay as they are.
    pub(super) fn finish_sidecars(&mut self) -> Result<()> {
        self.finish_databases()?;
        let db = self.db;
        let mut select = db.prepare("SELECT path, database, step FROM sidecars")?;
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            let path: Vec<u8> = row.get(0)?;
            let database: Vec<u8> = row.get(1)?;
            let step = row.get::<_, Option<i64>>(2)?.map(|id| Step::load(db, id)).transpose()?;

            if self.is_abandoned(&database)? {
                step.map(|step| self.abandon(&step)).transpose()?;
            } else if let Some(step) = step
                && !self.is_abandoned(&path)?
            {
                let published = self.publish(&step);
                self.settle(&step, published)?;
            } else {
                let removed = self.destination.resolve(&path).and_then(|at| remove_if_present(&at));
                if removed.is_ok() {
                    self.report.warnings.add(&path, STALE_SIDECAR);
                }
                self.record_failure(&path, removed)?;
            }
        }
        Ok(())
    }
}
