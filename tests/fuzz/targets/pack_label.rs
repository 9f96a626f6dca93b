//! Fuzzes pack labels and the CAR and Parquet packs that contain them.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| cairnfs_backends::fuzz_pack(input));
