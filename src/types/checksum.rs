//! The fast checksum that protects a large block on the local disk (decision 0053).

use crc_fast::CrcAlgorithm;

/// The CRC-64/NVME of a block, taken from the bytes that were hashed for its CID. It detects damage,
/// but not forgery, so it is never used for bytes from a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checksum(pub u64);

impl Checksum {
    /// Up to this size, a block is hashed on first use and then cached in memory.
    const MAX_HASHED_BYTES: usize = 64 << 10;

    pub(crate) fn of(data: &[u8]) -> Self {
        Self(crc_fast::checksum(CrcAlgorithm::Crc64Nvme, data))
    }

    /// Returns whether the local store keeps a checksum for a block of `len` bytes.
    pub(crate) fn is_kept_for(len: usize) -> bool {
        len > Self::MAX_HASHED_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_checksums_keep_their_algorithm() {
        assert_eq!(Checksum::of(b"123456789"), Checksum(0xae8b_1486_0a79_9888));
    }
}
