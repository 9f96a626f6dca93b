//! Fuzzes CAR framing: both header versions, sections and the index.

#![no_main]

use cairnfs_archive::Archive;
use cairnfs_base::content::car::{CarReader, read_index};

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let Ok(mut reader) = CarReader::new(input) else { return };
    // Skip hash checks, so that a mutated block does not hide the framing after it.
    while let Ok(Some(read)) = reader.next_unchecked() {
        assert!(read.section.offset + read.body.len() as u64 <= input.len() as u64);
    }
    if let Ok(index) = reader.index() {
        drop(read_index(index, &mut |_| Ok(())));
    }
    let spool = tempfile::tempdir().unwrap();
    if let Ok(archive) = Archive::read(&mut &*input, spool.path(), &mut |_| {}) {
        for cid in archive.cids() {
            archive.load(&cid).expect("a verified block loads");
        }
        drop(archive.plan());
    }
});
