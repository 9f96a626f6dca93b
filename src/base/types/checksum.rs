//! The fast checksums that protect a large block on the local disk.
//!
//! A block is identified by its cryptographic hash (its CID), which is costly to check on every
//! read. The local store therefore keeps a CRC of each large block, and checks that instead. See
//! `src/docs/design/writes.md`.

use std::ops::Range;
use std::sync::{Arc, LazyLock};

use crc_fast::CrcParams;

static CRC_64_NVME: LazyLock<CrcParams> = LazyLock::new(|| {
    let polynomial = 0xad93_d235_94c9_3659;
    let check = 0xae8b_1486_0a79_9888;
    let width = 64;
    let initial = u64::MAX;
    let is_reflected = true;
    let final_xor = u64::MAX;
    CrcParams::new("CRC-64/NVME", width, polynomial, initial, is_reflected, final_xor, check)
});

/// The CRC-64/NVME of a block, taken from the bytes that were hashed for its CID. It detects
/// damage, but not forgery, so it is never used for bytes from a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checksum(pub u64);

impl Checksum {
    /// A block of up to this size has no checksum. It is hashed whenever it is read from the disk.
    const MAX_HASHED_BYTES: usize = 64 << 10;

    /// The checksum of no bytes.
    const EMPTY: Self = Self(0);

    pub fn of(data: &[u8]) -> Self {
        Self::EMPTY.extended(data)
    }

    /// Returns the checksum of the bytes that this one covers, followed by `data`.
    fn extended(self, data: &[u8]) -> Self {
        // Resume from this checksum. The internal state of the CRC is its value with all bits
        // inverted.
        let params = CrcParams { init_algorithm: !self.0, ..*CRC_64_NVME };
        // `checksum_with_params` is used because it is compiled inside the library. Its other entry
        // points are compiled into this crate, where a release build with many codegen units fails
        // to inline their innermost loop.
        Self(crc_fast::checksum_with_params(params, data))
    }

    /// Returns whether the local store keeps a checksum for a block of `len` bytes.
    pub fn is_kept_for(len: usize) -> bool {
        len > Self::MAX_HASHED_BYTES
    }
}

/// Checksums with which a part of a block can be verified without the rest.
///
/// They are the [`Checksum`]s of the block's first 64 KiB, of its first 128 KiB, and so on up to
/// the whole block. A CRC can be resumed from its value, so a range is intact if resuming from the
/// checksum before it yields the checksum after it. All of them are computed in one pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeChecksums {
    /// Never empty.
    prefixes: Arc<[Checksum]>,
}

impl RangeChecksums {
    /// The length of every range but the last. It is part of the stored format.
    pub(crate) const RANGE_BYTES: usize = 64 << 10;

    pub fn of(data: &[u8]) -> Self {
        let mut prefix = Checksum::EMPTY;
        let mut prefixes = Vec::with_capacity(data.len().div_ceil(Self::RANGE_BYTES));
        for range in data.chunks(Self::RANGE_BYTES) {
            prefix = prefix.extended(range);
            prefixes.push(prefix);
        }

        // An empty block has no ranges, but still needs a checksum of the whole.
        if prefixes.is_empty() {
            prefixes.push(prefix);
        }
        Self { prefixes: prefixes.into() }
    }

    /// Returns the checksum of the whole block.
    pub fn whole(&self) -> Checksum {
        self.prefixes[self.prefixes.len() - 1]
    }

    /// Widens `wanted` to whole ranges of a block of `len` bytes.
    pub fn widen(wanted: &Range<usize>, len: usize) -> Range<usize> {
        let start = wanted.start - wanted.start % Self::RANGE_BYTES;
        let end = wanted.end.next_multiple_of(Self::RANGE_BYTES).min(len);
        start..end
    }

    /// Returns whether `data` is intact. It must be whole ranges, from `offset` in the block.
    pub fn verify(&self, offset: usize, data: &[u8]) -> bool {
        debug_assert!(
            offset.is_multiple_of(Self::RANGE_BYTES) && !data.is_empty(),
            "the data does not consist of whole ranges"
        );
        let first = offset / Self::RANGE_BYTES;
        let last = first + (data.len() - 1) / Self::RANGE_BYTES;
        let Some(expected) = self.prefixes.get(last) else { return false };

        let before = first.checked_sub(1).map_or(Checksum::EMPTY, |index| self.prefixes[index]);
        before.extended(data) == *expected
    }

    /// Appends the checksums to `out`, each as a big-endian `u64`. That of the whole block comes
    /// first, because older releases read only that one. The others follow in order.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let shorter = &self.prefixes[..self.prefixes.len() - 1];
        for Checksum(value) in [self.whole()].iter().chain(shorter) {
            out.extend(value.to_be_bytes());
        }
    }

    /// Returns `None` unless `bytes` has a checksum for each range of a block of `len` bytes.
    pub fn decode(bytes: &[u8], len: usize) -> Option<Self> {
        let (words, rest) = bytes.as_chunks();
        if !rest.is_empty() || words.len() != len.div_ceil(Self::RANGE_BYTES) {
            return None;
        }

        let (whole, shorter) = words.split_first()?;
        let in_order = shorter.iter().chain([whole]);
        Some(Self { prefixes: in_order.map(|word| Checksum(u64::from_be_bytes(*word))).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANGE: usize = RangeChecksums::RANGE_BYTES;

    fn random_bytes(len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        fastrand::Rng::with_seed(1).fill(&mut bytes);
        bytes
    }

    #[test]
    fn ranges_detect_damage_only_where_it_is() {
        for len in [RANGE + 1, 3 * RANGE - 1, 4 * RANGE] {
            let intact = random_bytes(len);
            let checksums = RangeChecksums::of(&intact);
            assert_eq!(checksums.whole(), Checksum::of(&intact));

            for damage in [0, RANGE - 1, RANGE, len - 1] {
                let mut damaged = intact.clone();
                damaged[damage] ^= 1;
                for start in (0..len).step_by(RANGE / 2) {
                    for end in (start + 1..=len).step_by(RANGE / 2) {
                        let part = RangeChecksums::widen(&(start..end), len);
                        let passes = checksums.verify(part.start, &damaged[part.clone()]);
                        assert_eq!(passes, !part.contains(&damage), "{part:?} of {len}, {damage}");
                    }
                }
            }
        }
    }

    #[test]
    fn stored_ranges_begin_with_the_whole_checksum() {
        let data = random_bytes(2 * RANGE + 5);
        let checksums = RangeChecksums::of(&data);
        let mut stored = Vec::new();
        checksums.encode(&mut stored);

        let expected = [&data[..], &data[..65_536], &data[..131_072]];
        assert_eq!(stored, expected.map(|part| Checksum::of(part).0.to_be_bytes()).concat());
        assert_eq!(RangeChecksums::decode(&stored, data.len()), Some(checksums));
        assert_eq!(RangeChecksums::decode(&stored[..8], data.len()), None);
        assert_eq!(RangeChecksums::decode(&[], 0), None);
    }

    #[test]
    fn stored_checksums_keep_their_algorithm() {
        assert_eq!(Checksum::of(b"123456789"), Checksum(0xae8b_1486_0a79_9888));

        let data = random_bytes(1 << 20);
        for len in (0..600).chain([RANGE, 1 << 20]) {
            let expected = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Nvme, &data[..len]);
            assert_eq!(Checksum::of(&data[..len]), Checksum(expected), "{len} bytes");
        }
    }
}
