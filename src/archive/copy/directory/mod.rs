//! The sink that writes a tree into a plain directory, which may have files already.
//!
//! `plan` compares the source with the destination and changes nothing, and `check` then finds every
//! reason to refuse. `write` executes the plan. A file is written under a temporary name and renamed
//! when it is complete, so a second run continues where one stopped.

mod attributes;
mod check;
mod compare;
mod destination;
pub mod graft;
mod job;
mod plan;
pub mod selection;
pub mod sparse;
mod write;

pub use self::destination::{create_empty, is_within};
pub use self::job::{OnConflict, Options, Restored, unprotected_note};

use cairnfs_base::runtime::Directory;

use self::destination::Destination;
use self::graft::Grafter;
use self::job::Job;
use super::rules::NewerNames;
use super::source::Source;
use crate::backup::Progress;
use crate::backup::error::{BackupError, Result};

/// Lets the user decide about newer names, given a description of them.
pub type AskAboutNewer<'a> = &'a dyn Fn(&str) -> Result<NewerNames>;

/// The parties that a copy can turn to, besides its source.
#[derive(Clone, Copy, Default)]
pub struct Helpers<'h> {
    /// The volume, if the destination is in a mount.
    pub grafter: Option<&'h dyn Grafter>,
    /// The user, if there is a terminal.
    pub ask: Option<AskAboutNewer<'h>>,
}

/// Copies `source` into the destination. Files that are damaged or cannot be created are reported in
/// the result, and do not stop the rest.
pub fn copy(
    source: &dyn Source,
    options: &Options,
    helpers: Helpers<'_>,
    progress: Progress<'_>,
) -> Result<Restored> {
    copy_to(Destination::open(&options.destination)?, source, options, helpers, progress)
}

/// Like [`copy`], into a directory that is open already. The path in `options` is for messages.
pub fn copy_into(
    top: Directory,
    source: &dyn Source,
    options: &Options,
    progress: Progress<'_>,
) -> Result<Restored> {
    let destination = Destination::of_open(top, &options.destination);
    copy_to(destination, source, options, Helpers::default(), progress)
}

fn copy_to(
    mut destination: Destination,
    source: &dyn Source,
    options: &Options,
    helpers: Helpers<'_>,
    progress: Progress<'_>,
) -> Result<Restored> {
    let is_fresh = write::is_fresh(&destination, options);
    let is_fresh = is_fresh.map_err(BackupError::at(&options.destination))?;
    let db = job::open_plan()?;
    let job = Job { source, options, grafter: helpers.grafter, is_fresh, db: &db };

    let mut report = Restored::default();
    let top_mode = plan::plan(job, &destination, &mut report, progress)?;
    check::check(job, &destination, helpers.ask, &mut report)?;

    destination.create(top_mode)?;
    write::write(job, &destination, &mut report, progress)?;
    Ok(report)
}
