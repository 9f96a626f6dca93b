//! Fuzzes keyrings and the key files that hold them.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| cairnfs_backends::fuzz_keyring(input));
