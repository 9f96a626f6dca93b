//! Files that are replaced as a whole.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Writes a file beside the old one, and puts it in its place: whoever reads sees one of them,
/// also after a loss of power. When it returns, that is the new one.
///
/// # Errors
/// Of the disk; the old one is as it was.
pub fn replace_file(path: &Path, data: &[u8], mode: u32) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    // What an earlier try left may have another mode.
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
