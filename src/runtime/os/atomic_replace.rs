//! Atomic file replacement.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Replaces `path` by writing a temporary file and renaming it. Readers see either the old or the
/// new content, even after a power loss. The new content is durable on return.
///
/// # Errors
/// Fails on an I/O error. The old file is unchanged unless only the final directory sync failed.
pub fn replace_file(path: &Path, data: &[u8], mode: u32) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    // A leftover from an earlier attempt may have a different mode.
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = File::options().write(true).create_new(true).mode(mode).open(&temporary)?;
    file.write_all(data)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()
}
