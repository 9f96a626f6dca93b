//! The body of the `keyring` fuzz target, which needs private parsers.

use std::sync::LazyLock;

use cairnfs_base::types::{cid, hex};

use super::Keyring;
use crate::encryption::epoch::Keys;
use crate::encryption::key_file::KeyFile;
use crate::encryption::merge::{Evidence, merge};
use crate::encryption::signed::Signed;

/// The volume's own keyring. It is random, so no input can contain its keys.
static OWN: LazyLock<Option<Keys>> = LazyLock::new(|| {
    let post_quantum = false;
    Keys::new(Keyring::generate(post_quantum).ok()?).ok()
});

/// Parses `input` as a keyring, and as the line of a key file.
///
/// # Panics
/// Panics if a parser does, or if the input passes for authentic or changes a keyring.
pub fn fuzz_keyring(input: &[u8]) {
    let Some(own) = OWN.as_ref() else { return };
    let Ok(text) = std::str::from_utf8(input) else { return };
    check_key_file(own, text);
    check_keyring(own, text);
}

/// Checks that a key file with the line `text` neither passes for authentic nor opens.
fn check_key_file(own: &Keys, text: &str) {
    // Append a correct checksum, or the parser would reject every mutation at once.
    let file = format!("{text}\n{}\n", hex(&cid::sha256(text.as_bytes())));
    let Ok(Some(signed)) = Signed::decode(file.as_bytes()) else { return };
    let Some(key_file) = KeyFile::parse(signed) else { return };

    let oldest_epoch = 0;
    assert!(!key_file.is_authentic(own, oldest_epoch));
    assert!(key_file.open(&own.newest.identities()).is_none());
}

/// Checks that the keyring in `text` survives a round trip, and that merging it loses no own key.
fn check_keyring(own: &Keys, text: &str) {
    let Ok(mut other) = Keyring::decode(text) else { return };
    assert!(other.encode().and_then(|text| Keyring::decode(&text)).is_ok_and(|same| same == other));
    // These calls only have to return without a panic.
    let post_quantum = true;
    drop((other.fingerprint(), other.export(post_quantum), Keys::new(other.clone())));

    // Without evidence of its origin, a keyring is refused even if it has the right ID.
    other.id = own.keyring.id;
    let mut merged = own.keyring.clone();
    assert!(merge(&mut merged, &other, Evidence::default()).is_err() && merged == own.keyring);

    let from_leader = Evidence { is_from_leader: true, ..Evidence::default() };
    if merge(&mut merged, &other, from_leader).is_ok() {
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
