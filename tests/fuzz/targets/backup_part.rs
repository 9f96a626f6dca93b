//! Fuzzes the parts of a backup, their salvage and their indexes.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| cairnfs_archive::fuzz_backup_part(input));
