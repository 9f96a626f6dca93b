//! Writes the data of a plain file, and leaves its zeros as holes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use cairnfs_base::runtime::Writeback;

const PAGE_BYTES: usize = 4096;
static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// Writes files that have only zeros so far. It starts writing large files to disk early, which
/// shortens the final sync.
#[derive(Default)]
pub struct SparseWriter {
    writeback: Writeback,
}

impl SparseWriter {
    /// Writes `data` at `offset`, but skips each page of zeros. The caller sets the file's length.
    pub fn write(&mut self, file: &File, offset: u64, data: &[u8]) -> io::Result<()> {
        // The index in `data` after the last page of zeros. Nothing from there on is written yet.
        let mut run_start = 0;
        for (index, page) in data.chunks(PAGE_BYTES).enumerate() {
            if *page == ZEROS[..page.len()] {
                let page_start = index * PAGE_BYTES;
                file.write_all_at(&data[run_start..page_start], offset + run_start as u64)?;
                run_start = page_start + page.len();
            }
        }

        file.write_all_at(&data[run_start..], offset + run_start as u64)?;
        self.writeback.wrote(file, offset, data.len());
        Ok(())
    }
}
