//! The credentials that open a volume's keyring: a passphrase, or age identities.
//!
//! A *recovery key* is an identity that Cairn generates for the user to keep.

use std::path::Path;

use cairnfs_base::runtime::SecretSource;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{Secret, printable_path};

use super::age_keys::KeyPair;
use super::passphrase::Passphrase;

const IDENTITY_PREFIX: &str = "AGE-SECRET-KEY-";

/// A secret with which a user opens the keyring.
#[derive(Debug, Clone)]
pub enum Credential {
    Passphrase(Passphrase),
    Identities(Vec<Secret>),
}

impl Credential {
    /// Interprets the answer to a passphrase prompt, which may be a recovery key.
    pub fn typed(text: Passphrase) -> Result<Self> {
        // A recovery key is an identity, which the user may type in groups and in lower case.
        let key = text.given().split_whitespace().collect::<String>().to_uppercase();
        if !key.starts_with(IDENTITY_PREFIX) {
            return Ok(Self::Passphrase(text));
        }
        if KeyPair::parse(&key).is_none() {
            return Err(usage("the key has a typing error: its checksum does not match"));
        }
        Ok(Self::Identities(vec![Secret::new(key)]))
    }

    /// Reads a file that `age-keygen` or `cairn key export` wrote, or that holds a recovery key.
    pub fn identity_file(path: &Path) -> Result<Self> {
        let text = SecretSource::File(path.to_owned()).read().map_err(usage)?;
        let lines = text.expose().lines().map(str::trim);
        let keys: Vec<&str> =
            lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
        if keys.is_empty() || keys.iter().any(|key| KeyPair::parse(key).is_none()) {
            let path = printable_path(path.as_os_str().as_encoded_bytes());
            return Err(usage(format!(
                "{path} must hold only age private keys ({IDENTITY_PREFIX}...)"
            )));
        }
        Ok(Self::Identities(keys.into_iter().map(|key| Secret::new(key.to_owned())).collect()))
    }
}
