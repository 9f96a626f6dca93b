//! The body of the `journal_record` fuzz target, which needs private parsers.

use bytes::Bytes;
use cairnfs_metadata::checkpoint::decode_rows;

use super::record::{Decoded, encode_parts};

/// Parses `input` as a segment, and as the header, rows and data of a record, separated by NULs.
///
/// # Panics
/// Panics if a parser does, or if a record does not survive being encoded again.
pub fn fuzz_journal(input: &[u8]) {
    let mut parts = input.splitn(3, |byte| *byte == 0);
    // Compute a valid checksum, because otherwise the parser would reject every mutated input.
    let record = encode_parts(std::array::from_fn(|_| parts.next().unwrap_or_default()));
    let record = record.unwrap_or_default();
    for segment in [Bytes::copy_from_slice(input), [&record, input, &record].concat().into()] {
        let Ok(decoded) = Decoded::of(segment) else { continue };
        for record in decoded.records.iter().chain(&decoded.records_after_damage(None)) {
            drop(decode_rows(&record.rows));
            let bytes: u64 = record.header.patches.iter().map(|patch| patch.edit.bytes()).sum();
            assert_eq!(bytes, record.data.len() as u64);

            let encoded = record.header.encode(&record.rows, &record.data).ok();
            let reparsed =
                encoded.and_then(|encoded| Decoded::of(encoded).ok()).unwrap_or_default();
            assert!(reparsed.records.iter().map(|record| &record.header).eq([&record.header]));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_seed_is_a_record_and_passes() {
        let seed = include_str!("../../../tests/fuzz/seeds/journal_record.txt")
            .trim_end()
            .replace("\\x00", "\0")
            .replace("\\n", "\n");
        let parts: Vec<&[u8]> = seed.split('\0').map(str::as_bytes).collect();
        let decoded = Decoded::of(encode_parts(parts.try_into().unwrap()).unwrap()).unwrap();
        assert!(!decode_rows(&decoded.records[0].rows).unwrap().is_empty());
        fuzz_journal(seed.as_bytes());
    }
}
