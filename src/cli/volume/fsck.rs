//! `cairn fsck`: checks a volume and optionally repairs it.
//!
//! A volume with damaged metadata may not open at all. With `--repair`, this process therefore
//! first rebuilds such metadata, unless the volume is in use. The check that follows a rebuild is
//! always a deep one, which hashes every local block. The command fails if the rebuild may have
//! lost changes.

use cairnfs_base::types::error::{ErrorCode, Result, damaged};
use cairnfs_base::types::{ByteSize, Suggestion, counted};
use cairnfs_volume::identity::Lock;
use cairnfs_volume::protocol::operations::maintenance::{Fsck, FsckReport};
use cairnfs_volume::rebuild::repair::{Rebuilt, Tables, check_tables, repair_metadata};
use cairnfs_volume::startup::Intent;

use crate::cli::args::target::MountOrVolume;
use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::daemon::cluster::join::needs_cluster;

/// Maximum number of repaired problems that are listed.
const MAX_LISTED_PROBLEMS: usize = 10;

pub(crate) fn fsck(target: MountOrVolume, repair: bool, deep: bool, output: &Output) -> Result<()> {
    let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
    let rebuilt = if repair { rebuild_if_damaged(&target, output)? } else { None };
    let request = Fsck { repair, deep: deep || rebuilt.is_some() };
    let may_lack_files = rebuilt.as_ref().is_some_and(|rebuilt| rebuilt.may_lack_files);
    let rebuilt = rebuilt.map(|rebuilt| rebuilt.description);

    // A cluster's node opens its volume only for inspection, so that it does not take ownership of
    // the storage that it shares with the other nodes.
    let report = if needs_cluster(target.volume())? {
        target.call_as(Intent::Inspect, &request, output)?
    } else {
        target.call(&request, output)?
    };
    let report = FsckReport { rebuilt, ..report };
    output.lines(&report, &describe(&report, &target, may_lack_files));

    if may_lack_files {
        let text = "the volume was repaired and can be mounted, but it may lack its latest changes";
        return Err(damaged(text).with_hint(
            "mount it with every backend attached, and check the files that changed last",
        ));
    }
    Ok(())
}

/// Describes a check that left no problem unrepaired. `may_lack_files` means that a rebuild of the
/// metadata may have lost files, so that unreferenced data could still be of value.
fn describe(report: &FsckReport, target: &Target, may_lack_files: bool) -> Vec<String> {
    let mut lines = vec![match (report.problems, report.deep) {
        (0, true) => "No problems found. Every local block matches its hash.".to_owned(),
        (0, false) => "No problems found. Use --deep to also hash every local block.".to_owned(),
        (count, _) => format!("Found and repaired {}:", counted(count, "problem", "problems")),
    }];
    lines.extend(report.details.iter().take(MAX_LISTED_PROBLEMS).map(|text| format!("  {text}")));
    if report.details.len() > MAX_LISTED_PROBLEMS {
        lines.push(format!("  (only the first {MAX_LISTED_PROBLEMS} are shown)"));
    }

    let Some(bytes @ 1..) = report.reclaimable_bytes else { return lines };
    let size = ByteSize(bytes);
    if may_lack_files {
        lines.push(format!(
            "{size} of local data belongs to no file, and may be that of lost changes. A mount \
             deletes it in time, so copy the volume's directory first if you need it."
        ));
    } else {
        let gc = Suggestion::cairn("gc --run").on(target.volume());
        lines.push(format!("{size} of local data is unreferenced; {gc} frees it."));
    }
    lines
}

/// Rebuilds the metadata if it is damaged. Returns `None` if it is intact, or the volume is in use.
fn rebuild_if_damaged(target: &Target, output: &Output) -> Result<Option<Rebuilt>> {
    if Lock::is_held(target.volume()) {
        return Ok(None);
    }

    let rebuilt = match check_tables(target.volume())? {
        Tables::Repaired(description) => Rebuilt { description, may_lack_files: false },
        Tables::Damaged => repair_metadata(target.volume())?,
        Tables::Intact => match target.open(Intent::Inspect) {
            Ok(volume) => {
                volume.close()?;
                return Ok(None);
            }
            Err(failure) if failure.code == ErrorCode::Damaged => repair_metadata(target.volume())?,
            Err(failure) => return Err(failure),
        },
    };
    output.note(&rebuilt.description);
    Ok(Some(rebuilt))
}
