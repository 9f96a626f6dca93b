//! Writes the tree of an archive to a plain directory, without a volume.

use std::path::PathBuf;

use cairnfs_base::types::printable_path;
use serde::Serialize;

use crate::backup::Progress;
use crate::backup::error::Result;
use crate::backup::manifest::Problems;
use crate::copy::car::{CarSink, CarSource};
use crate::copy::directory::selection::{Resolved, Selection, Wildcards};
use crate::copy::directory::{self, Helpers, OnConflict};
use crate::copy::rules::NewerNames;
use crate::tree::Tree;

/// The settings of an extraction.
pub struct Options {
    pub destination: PathBuf,
    /// Extract only these paths and everything below them; everything if empty.
    pub paths: Vec<Vec<u8>>,
    /// Replace existing files, and set the attributes of existing directories.
    pub overwrite: bool,
}

/// The result of an extraction.
#[derive(Debug, Default, Serialize)]
pub struct Extracted {
    /// Number of names created, other than directories.
    pub files: u64,
    pub bytes: u64,
    /// Number of names that were already right.
    pub unchanged: u64,
    /// Paths that the archive cannot supply.
    pub damaged: Problems,
    /// Paths that could not be created in the destination.
    pub failed: Problems,
    /// Attributes that could not be set, and other differences from the archive's tree.
    pub warnings: Problems,
    /// Number of the `warnings` that are about an attribute that was refused.
    pub unset_attributes: u64,
    /// The requested paths that are not in the archive.
    pub not_found: Vec<String>,
}

/// Extracts the tree. Files that are damaged or cannot be created are reported in the result, and
/// do not stop the rest.
pub fn extract(tree: &Tree<'_>, options: &Options, progress: Progress<'_>) -> Result<Extracted> {
    let source = CarSource::new(tree, CarSink::Directory);
    let Resolved { selection, unmatched } =
        Selection::resolve(&source, &options.paths, Wildcards::Ignored)?;
    let copy_options = directory::Options {
        selection,
        on_conflict: if options.overwrite { OnConflict::Overwrite } else { OnConflict::Skip },
        newer: NewerNames::Keep,
        ..directory::Options::new(options.destination.clone())
    };
    let mut copied = directory::copy(&source, &copy_options, Helpers::default(), progress)?;

    copied.failed.add_all(copied.skipped, "it exists, and only --overwrite replaces it");
    for note in source.into_notes() {
        copied.warnings.add(b"", note);
    }
    Ok(Extracted {
        files: copied.files,
        bytes: copied.bytes,
        unchanged: copied.unchanged,
        damaged: copied.damaged,
        failed: copied.failed,
        warnings: copied.warnings,
        unset_attributes: copied.unset_attributes,
        not_found: unmatched.into_iter().map(printable_path).collect(),
    })
}
