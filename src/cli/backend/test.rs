//! `cairn backend test`: tests a backend of a volume, or a location that is not yet one.

use std::path::{Path, PathBuf};

use cairnfs_admin::backend::self_test::self_test;
use cairnfs_base::types::BackendId;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_volume::lookup::unknown_backend;
use cairnfs_volume::protocol::operations::backend::membership::{BackendTestReport, TestBackend};
use cairnfs_volume::protocol::operations::status::report::ListBackends;
use cairnfs_volume::protocol::outcome::Report;

use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::cli::table::Table;

/// Runs the self-test on `backend`, which is an ID, a path or a URL, and prints the time of each
/// step. `make` also accepts a location that is not a backend yet.
pub(super) fn test(
    backend: &str,
    make: bool,
    volume: Option<PathBuf>,
    output: &Output,
) -> Result<()> {
    let report = match test_by_id(backend, make, volume, output)? {
        Some(report) => report,
        None => self_test(backend, make)?,
    };

    let mut table = Table::new(&["STEP", "RESULT", "TIME"]).right_align(&[2]);
    for step in &report.steps {
        table.row(vec![step.step.clone(), "ok".into(), format!("{:.1} ms", step.ms)]);
    }

    let mut outcome = report.outcome();
    outcome.lines.splice(..0, table.lines());
    output.outcome(&report, outcome)
}

/// Tests the volume's backend named `word` in the volume's process, which has its credentials.
/// Returns `None` if `word` is a URL or a path.
fn test_by_id(
    word: &str,
    make: bool,
    volume: Option<PathBuf>,
    output: &Output,
) -> Result<Option<BackendTestReport>> {
    if word.parse::<BackendId>().is_err() {
        return Ok(None);
    }

    // A bare name can also be a directory, and testing that needs no volume.
    let is_directory = make || Path::new(word).is_dir();
    let has_volume_option = volume.is_some();
    let target = match Target::of_volume(volume) {
        Err(_) if is_directory && !has_volume_option => return Ok(None),
        target => target?,
    };

    let locations = target.call(&ListBackends {}, output)?;
    let backends = || locations.iter().filter(|location| location.id != "local");
    match backends().find(|backend| backend.id == word) {
        Some(backend) => {
            target.call(&TestBackend { url: backend.url.clone(), make: false }, output).map(Some)
        }
        None if is_directory => Ok(None),
        None if word == "local" => {
            Err(usage("`local` is the volume's own store; check it with `cairn fsck`"))
        }
        None => Err(unknown_backend(word, backends().map(|backend| backend.id.as_str()))),
    }
}
