//! Fuzzes replay of the metadata write-ahead log.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let dir = tempfile::tempdir().unwrap();
    cairnfs_metadata::fuzz_log(dir.path(), input).unwrap();
});
