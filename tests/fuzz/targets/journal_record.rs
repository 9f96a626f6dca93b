//! Fuzzes journal segments, their records and their rows.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| cairnfs_replication::fuzz_journal(input));
