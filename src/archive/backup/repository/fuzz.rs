//! The body of the `backup_part` fuzz target, which needs private parsers.
//!
//! Parse errors are expected and ignored: only a panic is a finding.

use std::io::{Cursor, Write};

use cairnfs_base::types::Block;

use super::read_archive;
use crate::backup::codec::{self, Compression};
use crate::backup::index::PartIndex;
use crate::backup::salvage::salvage;

/// Reads and salvages `input` as a part in each compression, and parses it as a part's index.
///
/// # Panics
/// Panics if a parser does, or if it yields a block that does not match its CID.
pub fn fuzz_backup_part(input: &[u8]) {
    let mut visit = |block: Block| {
        assert!(block.is_intact());
        Ok(())
    };
    drop(PartIndex::parse(input, "part"));

    for compression in [Compression::None, Compression::Zstd, Compression::Gzip] {
        let name = format!("part.car{}", compression.suffix());
        let reader = codec::decoder(Cursor::new(input.to_vec()), &name, None);
        drop(reader.and_then(|reader| read_archive(reader, &mut visit)));

        if let Ok(mut file) = tempfile::tempfile()
            && file.write_all(input).is_ok()
        {
            drop(salvage(file, None, compression, &mut visit));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_seeds_pass() {
        let car = include_bytes!("../../../../tests/fixtures/golden/pack-1.car");
        fuzz_backup_part(car);
        fuzz_backup_part(&zstd::encode_all(&car[..car.len() - 1], 1).unwrap());
    }
}
