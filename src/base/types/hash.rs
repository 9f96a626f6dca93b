//! The hash functions that imported blocks may use (codes from the multicodec table).

use ring::digest::{SHA256, SHA512, digest};
use sha3::Digest;

const SHA2_512: u64 = 0x13;
const SHA3_512: u64 = 0x14;
const SHA3_256: u64 = 0x16;
const KECCAK_256: u64 = 0x1b;
const BLAKE3: u64 = 0x1e;
const DOUBLE_SHA2_256: u64 = 0x56;
/// The code of a `BLAKE2` variant is its base plus its digest length in bytes.
const BLAKE2B: u64 = 0xb200;
const BLAKE2S: u64 = 0xb240;
/// Shorter digests do not resist collisions, and IPFS implementations reject them.
const MIN_DIGEST_BYTES: usize = 20;

/// The functions besides sha2-256 whose digests have 32 bytes. Indexes store positions in this
/// list, so new codes go at the end.
pub const OTHER_256_BIT_CODES: [u64; 6] =
    [BLAKE2B + 32, BLAKE3, SHA3_256, KECCAK_256, BLAKE2S + 32, DOUBLE_SHA2_256];

/// Returns whether `data` hashes to `expected`, or `None` if the function is not supported.
pub(super) fn matches(code: u64, expected: &[u8], data: &[u8]) -> Option<bool> {
    let len = expected.len();
    Some(match (code, len) {
        (_, ..MIN_DIGEST_BYTES) => return None,
        (SHA2_512, 64) => digest(&SHA512, data).as_ref() == expected,
        (DOUBLE_SHA2_256, 32) => {
            digest(&SHA256, digest(&SHA256, data).as_ref()).as_ref() == expected
        }
        (SHA3_256, 32) => sha3::Sha3_256::digest(data)[..] == *expected,
        (SHA3_512, 64) => sha3::Sha3_512::digest(data)[..] == *expected,
        (KECCAK_256, 32) => sha3::Keccak256::digest(data)[..] == *expected,
        (BLAKE3, _) => {
            let mut found = vec![0; len];
            blake3::Hasher::new().update(data).finalize_xof().fill(&mut found);
            found == expected
        }
        (_, ..=64) if code == BLAKE2B + len as u64 => {
            blake2b_simd::Params::new().hash_length(len).hash(data).as_bytes() == expected
        }
        (_, ..=32) if code == BLAKE2S + len as u64 => {
            blake2s_simd::Params::new().hash_length(len).hash(data).as_bytes() == expected
        }
        _ => return None,
    })
}
