//! Content identifiers, and the two codecs and two hash functions that Cairn
//! reads and writes (multiformats table; CID spec v1).

pub use ::cid::Cid;
use multihash::Multihash;

/// Multicodec of a raw block.
pub const RAW: u64 = 0x55;
/// Multicodec of a dag-pb node.
pub const DAG_PB: u64 = 0x70;
/// Multicodec of dag-cbor, used by the CAR header only.
pub const DAG_CBOR: u64 = 0x71;
/// Multihash code of sha2-256.
pub const SHA2_256: u64 = 0x12;
/// Multihash code of the identity function: the digest is the block.
pub const IDENTITY: u64 = 0x00;

/// The sha2-256 digest of `data`.
///
/// By ring, which TLS needs anyway: 1.9 times as fast as the crate `sha2` where the processor
/// has no instructions for it.
#[must_use]
pub fn sha256(data: &[u8]) -> [u8; 32] {
    let mut digest = [0; 32];
    digest.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, data).as_ref());
    digest
}

/// The `CIDv1` of a block with this codec and sha2-256 digest.
#[must_use]
pub fn v1(codec: u64, digest: &[u8; 32]) -> Cid {
    // 32 bytes always fit a 64-byte multihash, so the fallback is unreachable.
    let hash = Multihash::wrap(SHA2_256, digest).unwrap_or_default();
    Cid::new_v1(codec, hash)
}

/// The `CIDv0` (dag-pb, sha2-256) of a block with this digest.
#[must_use]
pub fn v0(digest: &[u8; 32]) -> Cid {
    let hash = Multihash::wrap(SHA2_256, digest).unwrap_or_default();
    // Only a multihash that is not sha2-256 of 32 bytes is refused.
    Cid::new_v0(hash).unwrap_or_default()
}

/// Hashes `data` into the `CIDv1` of a raw block.
#[must_use]
pub fn of_raw(data: &[u8]) -> Cid {
    v1(RAW, &sha256(data))
}

/// Hashes `data` into the `CIDv1` of a dag-pb node.
#[must_use]
pub fn of_dag_pb(data: &[u8]) -> Cid {
    v1(DAG_PB, &sha256(data))
}

/// The identity CID of no bytes, `bafkqaaa`: an empty content where "none" means another thing.
#[must_use]
pub fn of_nothing() -> Cid {
    Cid::new_v1(RAW, Multihash::wrap(IDENTITY, b"").unwrap_or_default())
}

/// What a comparison of bytes with their CID found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The bytes are the block that the CID names.
    Match,
    /// The bytes are something else.
    Mismatch,
    /// The hash function is not one that Cairn computes.
    UnknownHash,
}

/// Appends a CID's bytes; into room that is there already, unlike `Cid::to_bytes`,
/// which grows a vector three times.
pub fn append(cid: &Cid, out: &mut Vec<u8>) {
    let written = cid.write_bytes(out);
    debug_assert!(written.is_ok(), "a vector takes all");
}

/// As `Cid::to_bytes`, by one allocation.
#[must_use]
pub fn bytes(cid: &Cid) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(40);
    append(cid, &mut bytes);
    bytes
}

/// As `Cid::to_string`, which makes six strings and vectors on its way (multibase: a `b`, then
/// RFC 4648's base32 in lower case without padding).
#[must_use]
pub fn text(cid: &Cid) -> String {
    if cid.version() == ::cid::Version::V0 {
        return cid.to_string();
    }
    let mut text = String::with_capacity(64);
    text.push('b');
    data_encoding::BASE32_NOPAD.encode_append(&bytes(cid), &mut text);
    text.make_ascii_lowercase();
    text
}

/// As `str::parse`, and without allocations for the usual 59 characters.
#[must_use]
pub fn parse(text: &str) -> Option<Cid> {
    let usual = text.strip_prefix('b').and_then(|rest| <[u8; 58]>::try_from(rest.as_bytes()).ok());
    let Some(mut digits) = usual else { return text.parse().ok() };
    digits.make_ascii_uppercase();
    let mut bytes = [0; 36];
    data_encoding::BASE32_NOPAD.decode_mut(&digits, &mut bytes).ok()?;
    Cid::try_from(&bytes[..]).ok()
}

/// Compares `data` with the digest in `cid`.
#[must_use]
pub fn verify(cid: &Cid, data: &[u8]) -> Verdict {
    match cid.hash().code() {
        SHA2_256 if cid.hash().digest() == sha256(data) => Verdict::Match,
        IDENTITY if cid.hash().digest() == data => Verdict::Match,
        SHA2_256 | IDENTITY => Verdict::Mismatch,
        _ => Verdict::UnknownHash,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_is_that_of_the_library() {
        let digest = sha256(b"text");
        let inline = Cid::new_v1(RAW, Multihash::wrap(IDENTITY, b"inline").unwrap());
        for id in [of_raw(b"a"), of_dag_pb(b"b"), v1(DAG_CBOR, &digest), v0(&digest), inline] {
            assert_eq!(text(&id), id.to_string());
            assert_eq!(parse(&text(&id)), Some(id));
            assert_eq!(parse(&text(&id).replace(char::is_numeric, "0")), None);
        }
    }
}
