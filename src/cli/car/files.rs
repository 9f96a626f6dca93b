//! Finds the archives that the arguments name, and reports errors about them.

use std::path::{Path, PathBuf};

use cairnfs_archive::ArchiveError;
use cairnfs_archive::backup::manifest::Problems;
use cairnfs_base::types::error::{Error, ErrorCode, Result, damaged, not_found};
use cairnfs_base::types::{counted, grouped, printable};

use crate::cli::output::file::failure;
use crate::cli::output::{Output, print_stderr, shown};

const ARCHIVE_SUFFIXES: [&str; 4] = [".car", ".car.zst", ".car.zstd", ".car.gz"];

/// Converts an error in the archive at `path`. Damage gets its own exit code.
pub(super) fn archive_failure(path: &Path, error: &ArchiveError) -> Error {
    let code = if error.is_damage() { ErrorCode::Damaged } else { ErrorCode::Failed };
    Error::new(code, format!("{}: {error}", path.display()))
}

/// Replaces each directory by the archives directly in it.
pub(super) fn archives_in(arguments: &[PathBuf]) -> Result<Vec<PathBuf>> {
    let mut archives = Vec::new();
    for path in arguments {
        if !path.is_dir() {
            archives.push(path.clone());
            continue;
        }

        let mut in_directory = Vec::new();
        for entry in path.read_dir().map_err(|e| failure(path, e))? {
            let entry = entry.map_err(|e| failure(path, e))?;
            let name = entry.file_name().to_string_lossy().to_lowercase();
            // macOS leaves `._NAME` beside each file on a foreign disk.
            if ARCHIVE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
                && !name.starts_with("._")
            {
                in_directory.push(entry.path());
            }
        }

        if in_directory.is_empty() {
            return Err(not_found(format!(
                "{} has no files named *.car, *.car.zst or *.car.gz",
                shown(path)
            )));
        }
        in_directory.sort();
        archives.extend(in_directory);
    }

    Ok(archives)
}

/// Formats the root CID of an import or export. Scripts select the line by its first word.
pub(super) fn cid_line(cid: &str) -> String {
    format!("cid {cid}")
}

/// Prints each path with its problem to standard error. JSON output has them already.
pub(super) fn print_problems(title: &str, problems: &Problems, output: &Output) {
    if output.is_json() {
        return;
    }

    for problem in &problems.first {
        print_stderr(format_args!(
            "cairn: {title} {}: {}",
            problem.path,
            printable(&problem.reason)
        ));
    }

    let unlisted = problems.count - problems.first.len() as u64;
    if unlisted > 0 {
        print_stderr(format_args!("cairn: and {} more", grouped(unlisted)));
    }
}

/// Prints the paths that were `lost` to damage in an archive, and fails if there are any.
/// `state_of_other_files` completes the sentence "everything else was ...".
pub(super) fn salvage_outcome(
    lost: &Problems,
    state_of_other_files: &str,
    output: &Output,
) -> Result<()> {
    print_problems("damaged:", lost, output);
    if lost.count == 0 {
        return Ok(());
    }
    let paths = counted(lost.count, "path", "paths");
    Err(damaged(format!("damage affects {paths}; everything else was {state_of_other_files}")))
}
