//! Keeps fjall's own journal empty.
//!
//! Commits go to the engine's write-ahead log, and reach fjall only as whole tables. Fjall still
//! creates a journal, `<number>.jnl`, and needs that file to open correctly.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::if_exists;

use super::errors::io_error;
use crate::error::{MetadataError, Result};

/// Checks that the journal in `dir` exists and has no commits. Call this before opening fjall,
/// which would replay them over newer tables.
///
/// # Errors
/// Fails with `Unopenable` if the journal is missing or has data, or with `Storage`.
pub(super) fn check(dir: &Path) -> Result<()> {
    let Some(path) = newest_journal(dir).map_err(io_error)? else {
        // Only a new database, which has no `version` file yet, may lack a journal. Without one,
        // fjall would restart its sequence numbers at 0, and snapshots would see no tables.
        if dir.join("version").exists() {
            let text = format!("the journal in {} is missing", dir.display());
            return Err(MetadataError::Unopenable(text));
        }
        return Ok(());
    };

    if has_entries(&path).map_err(io_error)? {
        let text = format!("{} has data, but must be empty", path.display());
        return Err(MetadataError::Unopenable(text));
    }
    Ok(())
}

/// Truncates the zeros that fjall preallocates in a new journal.
pub(super) fn release_space(dir: &Path) -> io::Result<()> {
    match newest_journal(dir)? {
        // `File::create` truncates the existing file.
        Some(path) if path.metadata()?.len() > 0 => File::create(path)?.sync_all(),
        _ => Ok(()),
    }
}

/// Returns whether a journal begins with an entry, whose first byte is never zero.
fn has_entries(path: &Path) -> io::Result<bool> {
    let mut first_byte = [0];
    let length = File::open(path)?.read(&mut first_byte)?;
    Ok(length > 0 && first_byte != [0])
}

/// Returns the path of the `<number>.jnl` file in `dir` with the highest number.
fn newest_journal(dir: &Path) -> io::Result<Option<PathBuf>> {
    let Some(entries) = if_exists(std::fs::read_dir(dir))? else { return Ok(None) };
    let mut newest: Option<(u64, PathBuf)> = None;
    for entry in entries {
        let path = entry?.path();
        if path.extension().is_none_or(|extension| extension != "jnl") {
            continue;
        }

        let number = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
        if let Some(number) = number
            && newest.as_ref().is_none_or(|(highest, _)| number > *highest)
        {
            newest = Some((number, path));
        }
    }

    Ok(newest.map(|(_, path)| path))
}
