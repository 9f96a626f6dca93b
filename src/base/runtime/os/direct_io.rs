//! Writes that bypass the page cache.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};

use crate::runtime::buffers::ALIGNMENT;

/// Smaller writes use the page cache, because they are not worth a wait for the device.
const MIN_BYTES: usize = 192 << 10;

/// Writes `data` to the start of a file. Uses direct I/O if the data's alignment and the filesystem
/// allow it, which saves a copy into fresh cache pages. The caller must still sync the file.
pub fn write_direct(file: &File, data: &[u8]) -> io::Result<()> {
    // Direct I/O writes only whole pages, so the tail goes through the page cache.
    let (pages, tail) = data.split_at(data.len() / ALIGNMENT * ALIGNMENT);
    if data.len() < MIN_BYTES || !data.as_ptr().addr().is_multiple_of(ALIGNMENT) {
        return file.write_all_at(data, 0);
    }

    let flags = fcntl_getfl(file)?;
    if fcntl_setfl(file, flags | OFlags::DIRECT).is_ok() {
        let written = file.write_all_at(pages, 0);
        fcntl_setfl(file, flags)?;
        // `InvalidInput` means that the device may need a larger alignment. Fall back to the page
        // cache then.
        let is_rejected =
            written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidInput);
        if !is_rejected {
            return written.and_then(|()| file.write_all_at(tail, pages.len() as u64));
        }
    }

    file.write_all_at(data, 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::buffers;

    #[test]
    fn any_alignment_is_written_whole() {
        let random = |buffer: &mut [u8]| {
            fastrand::Rng::with_seed(1).fill(buffer);
            Ok::<(), ()>(())
        };
        let data = buffers::filled(1 << 20, random).unwrap();
        for range in [0..1 << 20, 0..700_001, 1..700_001, 0..5000, 0..0] {
            let file = tempfile::NamedTempFile::new().unwrap();
            write_direct(file.as_file(), &data[range.clone()]).unwrap();
            assert!(std::fs::read(file.path()).unwrap() == data[range]);
        }
    }
}
