//! The body of the `pack_label` fuzz target, which needs private parsers.

use bytes::Bytes;
use uuid::Uuid;

use super::format::PackFormat;
use super::label::{self, Read};

/// Parses `input` as a bare label and as a pack of each format, then reads the blocks it lists.
///
/// # Panics
/// Panics if a parser does, which is the failure that fuzzing detects.
pub fn fuzz_pack(input: &[u8]) {
    // Parse the label directly too: inside a pack, its hash check rejects every mutation.
    for offsets in [label::Offsets::Implied, label::Offsets::Stored] {
        drop(label::parse(input, offsets));
    }

    let pack = Bytes::copy_from_slice(input);
    let len = input.len() as u64;
    for format in [PackFormat::Car, PackFormat::Parquet] {
        let mut rows = format.scan(Uuid::nil(), input).rows;
        for read_len in [len, len / 2] {
            let part = format.part(read_len, len);
            let part = &input[part.start as usize..part.end as usize];
            match format.read_label(part, len) {
                Ok(Read::Whole(label)) => rows.extend(label.rows),
                Ok(Read::More(needed_len)) => {
                    assert!(needed_len > read_len, "the reader would not advance");
                }
                Err(_) => {}
            }
        }

        for row in rows.iter().filter(|row| format.is_within(row, len)) {
            let whole = 0..u64::from(row.len);
            let range = format.range(row.offset, row.len, &whole);
            let stored = pack.slice(range.start as usize..range.end.min(len) as usize);
            drop(format.data(stored, &row.cid, row.len, &whole));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_seeds_pass() {
        fuzz_pack(include_bytes!("../../../../tests/fixtures/golden/shared-pack-1.car"));
        fuzz_pack(include_bytes!("../../../../tests/fixtures/golden/shared-pack-1.parquet"));
    }
}
