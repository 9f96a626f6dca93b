//! Fuzzes the frames between a mount with `writes=forward` and the leader.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| cairnfs_vfs::fuzz_forwarding(input));
