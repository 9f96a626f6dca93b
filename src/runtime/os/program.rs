//! The file of the running program.

use std::path::PathBuf;

/// Returns the path of this program, even if an upgrade has replaced it during a long command.
pub(crate) fn program_path() -> std::io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    let replaced =
        path.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map(PathBuf::from);
    Ok(replaced.unwrap_or(path))
}
