//! The body of the `keyring` fuzz target, which needs private parsers.

use std::sync::LazyLock;

use super::Keyring;
use crate::backends::encryption::epoch::Keys;
use crate::backends::encryption::key_file::KeyFile;
use crate::backends::encryption::merge::{Evidence, merge};
use crate::backends::encryption::signed::Signed;
use crate::types::{cid, hex};

/// A keyring whose keys no input can contain.
static OWN: LazyLock<Option<Keys>> =
    LazyLock::new(|| Keys::new(Keyring::generate(false).ok()?).ok());

/// Parses `input` as a keyring, and as the line of a key file.
///
/// # Panics
/// Panics if a parser does, or if the input passes for authentic or changes a keyring.
pub fn fuzz_keyring(input: &[u8]) {
    let Some(own) = OWN.as_ref() else { return };
    let Ok(text) = std::str::from_utf8(input) else { return };
    // The checksum would reject every mutation.
    let file = format!("{text}\n{}\n", hex(&cid::sha256(input)));
    if let Some(file) = Signed::decode(file.as_bytes()).ok().flatten().and_then(KeyFile::parse) {
        assert!(!file.is_authentic(own, 0) && file.open(&own.newest.identities()).is_none());
    }

    let Ok(mut other) = Keyring::decode(text) else { return };
    assert!(other.encode().and_then(|text| Keyring::decode(&text)).is_ok_and(|same| same == other));
    drop((other.fingerprint(), other.export(true), Keys::new(other.clone())));
    other.id = own.keyring.id;
    let mut merged = own.keyring.clone();
    assert!(merge(&mut merged, &other, Evidence::default()).is_err() && merged == own.keyring);

    if merge(&mut merged, &other, Evidence { is_from_leader: true, ..Evidence::default() }).is_ok()
    {
        assert!(own.keyring.epochs.iter().all(|epoch| merged.epochs.contains(epoch)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_seeds_pass() {
        let seeds = include_str!("../../../../tests/fuzz/seeds/keyring.txt");
        assert!(seeds.lines().any(|seed| Keyring::decode(seed).is_ok()));
        seeds.lines().for_each(|seed| fuzz_keyring(seed.as_bytes()));
    }
}
