//! The credentials that open a key slot: a passphrase, or age identities.

use std::path::Path;

use super::age_keys::KeyPair;
use crate::runtime::SecretSource;
use crate::types::{Secret, printable_path};

pub(crate) const PASSPHRASE_VARIABLE: &str = "CAIRN_PASSPHRASE";
const FILE_VARIABLE: &str = "CAIRN_PASSPHRASE_FILE";
const COMMAND_VARIABLE: &str = "CAIRN_PASSPHRASE_COMMAND";
const IDENTITY_PREFIX: &str = "AGE-SECRET-KEY-";

#[derive(Debug, Clone)]
pub(crate) enum Credential {
    Passphrase(Secret),
    Identities(Vec<Secret>),
}

impl Credential {
    /// Interprets the answer to a passphrase prompt, which may be a recovery key.
    pub fn typed(text: &Secret) -> Result<Self, String> {
        let key = text.expose().split_whitespace().collect::<String>().to_uppercase();
        if !key.starts_with(IDENTITY_PREFIX) {
            return Ok(Self::Passphrase(text.clone()));
        }
        KeyPair::parse(&key).ok_or("the key has a typing error: its checksum does not match")?;
        Ok(Self::Identities(vec![Secret::new(key)]))
    }

    /// Reads a file that `age-keygen` or `cairn key export` wrote, or that holds a recovery key.
    pub fn identity_file(path: &Path) -> Result<Self, String> {
        let text = SecretSource::File(path.to_owned()).read()?;
        let lines = text.expose().lines().map(str::trim);
        let keys: Vec<&str> = lines.filter(|l| !l.is_empty() && !l.starts_with('#')).collect();
        if keys.is_empty() || keys.iter().any(|key| KeyPair::parse(key).is_none()) {
            let path = printable_path(path.as_os_str().as_encoded_bytes());
            return Err(format!("{path} must hold only age private keys ({IDENTITY_PREFIX}...)"));
        }
        Ok(Self::Identities(keys.into_iter().map(|key| Secret::new(key.to_owned())).collect()))
    }
}

/// Returns a passphrase in the form that is used: its first line, without trailing whitespace.
pub(crate) fn normalize(text: &str) -> Result<Secret, String> {
    match text.lines().next().unwrap_or_default().trim_end() {
        "" => Err("the passphrase is empty".to_owned()),
        line => Ok(Secret::new(line.to_owned())),
    }
}

pub(crate) fn read_passphrase(source: &SecretSource) -> Result<Secret, String> {
    normalize(source.read()?.expose())
}

/// Returns the source of the passphrase that the environment names, if any.
pub(crate) fn source_in_environment() -> Option<SecretSource> {
    let value = |name| std::env::var(name).ok();
    let direct = std::env::var_os(PASSPHRASE_VARIABLE);
    direct
        .map(|_| SecretSource::Variable(PASSPHRASE_VARIABLE.to_owned()))
        .or_else(|| value(FILE_VARIABLE).map(|path| SecretSource::File(path.into())))
        .or_else(|| value(COMMAND_VARIABLE).map(SecretSource::Command))
}
