//! The file of the running program.

use std::path::PathBuf;

/// Returns the path of this program, even if an upgrade has replaced it during a long command.
pub fn program_path() -> std::io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    // Linux appends this suffix to the path once the file has been unlinked.
    let original =
        path.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map(PathBuf::from);
    Ok(original.unwrap_or(path))
}
