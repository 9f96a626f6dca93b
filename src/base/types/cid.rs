//! Content identifiers (CIDs): creation, encoding and verification.
//!
//! A CID names a block by a *codec*, which says how to interpret its bytes, and by their hash. The
//! codes come from the multiformats table. Cairn writes sha2-256, and can also verify the hash
//! functions in the `hash` module.

pub use ::cid::Cid;
use multihash::Multihash;

/// Multicodec of a raw block.
pub const RAW: u64 = 0x55;
/// Multicodec of a dag-pb node.
pub const DAG_PB: u64 = 0x70;
/// Multicodec of dag-cbor.
pub const DAG_CBOR: u64 = 0x71;
/// Multihash code of sha2-256.
pub const SHA2_256: u64 = 0x12;
/// Multihash code of the identity function: the digest is the block.
pub const IDENTITY: u64 = 0x00;

/// The length of a binary `CIDv1` with a 32-byte digest, and the number of its base32 digits.
const COMMON_CID_BYTES: usize = 36;
const COMMON_CID_DIGITS: usize = 58;

/// Returns the sha2-256 digest of `data`.
#[must_use]
pub fn sha256(data: &[u8]) -> [u8; 32] {
    super::sha256::digest(data)
}

/// Returns the `CIDv1` for a codec and a sha2-256 digest.
#[must_use]
pub fn v1(codec: u64, digest: &[u8; 32]) -> Cid {
    // 32 bytes always fit a 64-byte multihash, so the fallback is unreachable.
    let hash = Multihash::wrap(SHA2_256, digest).unwrap_or_default();
    Cid::new_v1(codec, hash)
}

/// Returns the `CIDv0` (dag-pb, sha2-256) for a digest.
#[must_use]
pub fn v0(digest: &[u8; 32]) -> Cid {
    let hash = Multihash::wrap(SHA2_256, digest).unwrap_or_default();
    // This fails only for a multihash other than 32-byte sha2-256.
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

/// Returns the identity CID of zero bytes, `bafkqaaa`. It represents empty content where `None` has
/// a different meaning.
#[must_use]
pub fn of_nothing() -> Cid {
    Cid::new_v1(RAW, Multihash::wrap(IDENTITY, b"").unwrap_or_default())
}

/// The result of verifying data against a CID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The data matches the CID.
    Match,
    /// The data does not match the CID.
    Mismatch,
    /// The CID uses an unsupported hash function.
    UnknownHash,
}

/// Appends the binary form of `cid` to `out`. Avoids `Cid::to_bytes`, which grows its vector three
/// times.
pub fn append(cid: &Cid, out: &mut Vec<u8>) {
    let written = cid.write_bytes(out);
    debug_assert!(written.is_ok(), "writing to a Vec cannot fail");
}

/// Like `Cid::to_bytes`, but with a single allocation.
#[must_use]
pub fn bytes(cid: &Cid) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(40);
    append(cid, &mut bytes);
    bytes
}

/// Like `Cid::to_string`, but avoids its six allocations. The multibase form is `b` followed by
/// lower-case, unpadded RFC 4648 base32.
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

/// Like `str::parse`, but does not allocate for the common 59-character form.
#[must_use]
pub fn parse(text: &str) -> Option<Cid> {
    let common_form = text
        .strip_prefix('b')
        .and_then(|rest| <[u8; COMMON_CID_DIGITS]>::try_from(rest.as_bytes()).ok());
    let Some(mut digits) = common_form else { return text.parse().ok() };
    digits.make_ascii_uppercase();
    let mut bytes = [0; COMMON_CID_BYTES];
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
        code => match super::hash::matches(code, cid.hash().digest(), data) {
            Some(true) => Verdict::Match,
            Some(false) => Verdict::Mismatch,
            None => Verdict::UnknownHash,
        },
    }
}

/// Returns whether each of the blocks matches its CID. Hashes several at once where it can.
pub fn verify_all(blocks: &[(&Cid, &[u8])]) -> Vec<bool> {
    let is_sha256 = |cid: &Cid| cid.hash().code() == SHA2_256;
    let messages: Vec<&[u8]> =
        blocks.iter().filter(|(cid, _)| is_sha256(cid)).map(|(_, data)| *data).collect();
    let mut digests = super::sha256::digests(&messages).into_iter();
    // `digests` has one entry for each sha2-256 block, in the order of `blocks`.
    let matches = |(cid, data): &(&Cid, &[u8])| {
        if is_sha256(cid) {
            digests.next().is_some_and(|digest| cid.hash().digest() == digest)
        } else {
            verify(cid, data) == Verdict::Match
        }
    };
    blocks.iter().map(matches).collect()
}

/// Returns the CID that names the same bytes as a raw block, which has no links.
pub fn raw_alias(id: &Cid) -> Cid {
    Cid::new_v1(RAW, *id.hash())
}

/// Returns the `CIDv1` of a `CIDv0` or the reverse, if there is one.
pub fn other_version(id: &Cid) -> Option<Cid> {
    match id.version() {
        ::cid::Version::V0 => Some(Cid::new_v1(DAG_PB, *id.hash())),
        ::cid::Version::V1 if id.codec() == DAG_PB => Cid::new_v0(*id.hash()).ok(),
        ::cid::Version::V1 => None,
    }
}

/// Returns whether two CIDs name the same node, in any version.
pub fn is_equivalent(a: &Cid, b: &Cid) -> bool {
    a.codec() == b.codec() && a.hash() == b.hash()
}

/// Returns the CIDs under which the bytes of a block may be stored, the likeliest first. They all
/// have the hash of `id`, and differ only in codec and version.
pub fn stored_forms(id: &Cid) -> Vec<Cid> {
    let node = Cid::new_v1(DAG_PB, *id.hash());
    let forms = match id.codec() {
        DAG_PB => [Some(*id), Some(raw_alias(id)), other_version(id)],
        RAW => [Some(*id), Some(node), other_version(&node)],
        _ => [Some(raw_alias(id)), None, None],
    };
    forms.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_verification_judges_each_block() {
        let inline = Cid::new_v1(RAW, Multihash::wrap(IDENTITY, b"inline").unwrap());
        let ids = [of_raw(b"a"), inline, of_raw(b"b"), inline, of_dag_pb(b"c")];
        let data: [&[u8]; 5] = [b"a", b"inline", b"x", b"other", b"c"];
        let blocks: Vec<_> = ids.iter().zip(data).collect();
        assert_eq!(verify_all(&blocks), [true, true, false, false, true]);
    }

    #[test]
    fn text_form_matches_cid_crate() {
        let digest = sha256(b"text");
        let inline = Cid::new_v1(RAW, Multihash::wrap(IDENTITY, b"inline").unwrap());
        for id in [of_raw(b"a"), of_dag_pb(b"b"), v1(DAG_CBOR, &digest), v0(&digest), inline] {
            assert_eq!(text(&id), id.to_string());
            assert_eq!(parse(&text(&id)), Some(id));
            assert_eq!(parse(&text(&id).replace(char::is_numeric, "0")), None);
        }
    }
}
