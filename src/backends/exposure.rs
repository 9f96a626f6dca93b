//! Warns about backends that expose more data than their user may expect: those that anyone can
//! read, and those that get plaintext in a volume whose other backends are encrypted.

use super::open::parse;
use super::registry::setting::Setting;
use super::spec::BackendSpec;

/// The word by which [`is_plaintext_warning`] recognises that warning.
const PLAINTEXT: &str = "plaintext";

/// Returns whether anyone may be able to fetch what the backend stores, encrypted or not.
pub(crate) fn is_public(url: &str) -> bool {
    parse(url).is_ok_and(|parsed| parsed.config.exposure().is_some())
}

/// The warning for a backend that may be public without the user's consent. Does no I/O.
pub(crate) fn public_warning(spec: &BackendSpec) -> Option<String> {
    if spec.options().public || spec.is_encrypted() {
        return None;
    }

    let cause = parse(&spec.url).ok()?.config.exposure()?;
    let id = &spec.id;
    Some(format!(
        "backend \"{id}\" is public: {cause}, so anyone can read the files stored there, whatever \
         their permissions, and the checkpoints with all file names. To accept this, run \
         `cairn backend set {id} public=1`; a backend that is added with encrypt=1 holds only \
         ciphertext"
    ))
}

/// The warning for a new backend that gets plaintext, although one of `others` is encrypted.
pub(crate) fn plaintext_warning(spec: &BackendSpec, others: &[BackendSpec]) -> Option<String> {
    let has_encrypted_backend = others.iter().any(BackendSpec::is_encrypted);
    if !has_encrypted_backend || spec.mentions_encryption() || spec.is_read_only() {
        return None;
    }

    let remedy = match parse(&spec.url).ok()?.kind.setting(Setting::ENCRYPT.key) {
        Some(_) => "encrypt=1 in its URL encrypts it, and encrypt=0 accepts plaintext",
        None => "this kind of backend cannot be encrypted",
    };
    Some(format!(
        "the volume has encrypted backends, but \"{}\" gets files and names in {PLAINTEXT}; {remedy}",
        spec.id
    ))
}

/// Returns whether `note` is a [`plaintext_warning`].
///
/// The text is all there is to go by: the response of `cairn backend add` lists its notes as plain
/// strings, and that format is stable.
pub(crate) fn is_plaintext_warning(note: &str) -> bool {
    note.contains(PLAINTEXT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipfs_backends_warn_until_accepted() {
        let warning = |url: &str| public_warning(&BackendSpec::parse(url, &[]).unwrap());
        for url in [
            "ipfs://127.0.0.1:1/exposure?id=x",
            "ipfs-cluster://127.0.0.1:1?id=x&replication_min=2",
            "pinning+http://127.0.0.1:1?id=x&gateway=http://127.0.0.1:1",
            "pinata://photos?id=x&auth=env:JWT&gateway=http://127.0.0.1:1",
        ] {
            assert!(warning(url).unwrap().contains("cairn backend set x public=1"), "{url}");
            assert!(warning(&format!("{url}&public=0")).is_some(), "{url}");
            assert_eq!(warning(&format!("{url}&public=1")), None);
            assert!(BackendSpec::parse(&format!("{url}&public=perhaps"), &[]).is_err());
        }
        assert_eq!(warning("file:///disk"), None);
        assert!(BackendSpec::parse("file:///disk?public=1", &[]).is_err());
    }
}
