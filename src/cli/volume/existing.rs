//! The warning before a new volume is created where one could be recovered.

use std::path::Path;

use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{Suggestion, printable};
use cairnfs_volume::recovery::existing_volumes;

use crate::cli::output::{self, is_interactive, print_stderr};

/// The step that follows the warning of [`warn_of_existing`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AfterWarning {
    /// The command goes on.
    Continue,
    /// A user at a terminal must agree before the command goes on.
    AskForConsent,
}

/// Warns if `backends` already hold a volume, which the user may rather want to recover.
pub(crate) fn warn_of_existing(dir: &Path, backends: &[String], next: AfterWarning) -> Result<()> {
    let existing = existing_volumes(backends)?;
    for (url, volume) in &existing {
        print_stderr(format_args!(
            "cairn: WARNING: a backend already holds another volume, and a new one starts empty.\n  \
             backend: {}\n  \
             volume:  {volume}\n\
             Garbage collection stops on a backend that two volumes share. If the volume's disk is \
             not mounted, mount it. If it is lost, recover the volume into an empty directory:\n  \
             {}",
            printable(url),
            Suggestion::cairn("recover --from")
                .arg(url)
                .words("--volume-id")
                .arg(volume.id)
                .on(dir)
                .line(),
        ));
    }

    let needs_consent =
        next == AfterWarning::AskForConsent && !existing.is_empty() && is_interactive();
    if needs_consent && !output::ask("Create a new, empty volume anyway?")? {
        return Err(failed("no volume was created"));
    }
    Ok(())
}
