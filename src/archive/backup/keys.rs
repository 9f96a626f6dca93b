//! The `age` keys of a target.
//!
//! [`Credentials`] are the keys as the user supplies them, and [`Keys`] are their parsed form. A
//! recipient (public key) is enough to add a backup. Reading one needs an identity (private key),
//! or the passphrase that unlocks the identity stored in the target.
#![allow(deprecated, reason = "X25519 keys are the ones that Debian's `age` reads")]

use std::io::{BufRead, Read, Write};
use std::path::Path;
use std::sync::Arc;

use age::secrecy::ExposeSecret;
use cairnfs_backends::encryption::passphrase::Passphrase;
use cairnfs_backends::{AgeIdentity, AgePayload, AgeRecipient, NewAgeFile, age_stream};
use cairnfs_base::types::error::Result;
use cairnfs_base::types::input::encoding::{NUL_MESSAGE, decode_text};
use cairnfs_base::types::{cid, hex, printable};
use serde::{Deserialize, Serialize};

use super::error::{BackupError, Message};

/// log2 of the scrypt cost of a passphrase, as the `age` program uses it.
const SCRYPT_WORK_FACTOR: u8 = 18;
/// The highest cost that is accepted, which bounds memory at 1 GiB.
const MAX_SCRYPT_WORK_FACTOR: u8 = 20;

/// The limit for reading an identity or passphrase file.
const MAX_KEY_FILE_BYTES: u64 = 1 << 20;
/// The limit for reading the decrypted identity that a target stores.
const MAX_IDENTITY_BYTES: u64 = 4096;

/// The keys that a user supplied, as text.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Credentials {
    /// Public keys: `age1…`.
    pub recipients: Vec<String>,
    /// Private keys: `AGE-SECRET-KEY-…`.
    pub identities: Vec<String>,
    pub passphrase: Option<String>,
    /// Whether the passphrase is the first line of a file, and looks like a comment on the lines
    /// below it. Such a passphrase must not protect a new key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_comment: bool,
}

impl std::fmt::Debug for Credentials {
    /// Shows no key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

/// Reads and decodes a file. It may be a pipe, and its permissions are not checked.
fn read_key_file<T>(path: &Path, decode: fn(&[u8]) -> Result<T>) -> Result<T, BackupError> {
    let unreadable = |reason: String| {
        let path = printable(&path.to_string_lossy());
        BackupError::Usage(format!("cannot read {path}: {reason}").into())
    };

    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(MAX_KEY_FILE_BYTES).read_to_end(&mut bytes))
        .map_err(|error| unreadable(error.to_string()))?;
    decode(&bytes).map_err(|error| unreadable(error.into()))
}

/// Returns the private keys of an identity file, which must have at least one.
fn read_identities(path: &Path) -> Result<Vec<String>, BackupError> {
    let text = read_key_file(path, decode_text)?;
    let identities: Vec<String> = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(Into::into)
        .collect();

    if identities.is_empty() {
        let path = printable(&path.to_string_lossy());
        return Err(BackupError::Usage(format!("{path} has no private key").into()));
    }
    Ok(identities)
}

impl Credentials {
    /// Reads the private keys of an identity file, and the first line of a passphrase file.
    pub fn read(
        recipients: &[String],
        identity: Option<&Path>,
        passphrase_file: Option<&Path>,
    ) -> Result<Self, BackupError> {
        let recipients = recipients.iter().map(|key| key.trim().into()).collect();
        let identities = match identity {
            Some(path) => read_identities(path)?,
            None => Vec::new(),
        };
        let passphrase = match passphrase_file {
            Some(path) => Some(read_key_file(path, Passphrase::of_file)?),
            None => None,
        };
        let credentials = Self {
            recipients,
            identities,
            is_comment: passphrase.as_ref().is_some_and(Passphrase::is_comment),
            passphrase: passphrase.map(|passphrase| passphrase.given().to_owned()),
        };
        credentials.check()?;
        Ok(credentials)
    }

    /// Checks the form of the keys.
    pub fn check(&self) -> Result<(), BackupError> {
        self.parse_passphrase()?;
        Keys::parse(&self.recipients, &self.identities).map(drop)
    }

    /// Returns the passphrase, if one was given. An empty one is an error: it usually comes from a
    /// failed `$(...)`, which must not turn encryption off.
    pub(super) fn parse_passphrase(&self) -> Result<Option<Passphrase>, BackupError> {
        let Some(text) = &self.passphrase else { return Ok(None) };
        let passphrase = Passphrase::new(text, self.is_comment)
            .map_err(|error| BackupError::Usage(error.into()))?;
        Ok(Some(passphrase))
    }

    /// Fails unless a new target could be created with the passphrase, if there is one.
    pub fn check_for_new_target(&self) -> Result<(), BackupError> {
        if let Some(passphrase) = self.parse_passphrase()? {
            passphrase.for_new_key().map_err(|error| BackupError::Usage(error.into()))?;
        }
        Ok(())
    }

    /// Adds the `recipients` of a target, if only one of their private keys was given. Writing to
    /// the target needs all of them.
    pub fn complete_recipients(&mut self, recipients: &[String]) {
        let own = Keys::parse(&[], &self.identities).map(|keys| keys.recipient_texts());
        if self.recipients.is_empty() && own.iter().flatten().any(|key| recipients.contains(key)) {
            self.recipients = recipients.to_vec();
        }
    }

    pub fn is_empty(&self) -> bool {
        self.recipients.is_empty() && self.identities.is_empty() && self.passphrase.is_none()
    }
}

/// A public key that new objects are encrypted to.
struct Recipient {
    /// The canonical text of the key.
    text: String,
    key: AgeRecipient,
}

impl Recipient {
    fn parse(text: &str) -> Result<Self, BackupError> {
        if let Ok(key) = text.parse::<age::x25519::Recipient>() {
            return Ok(Self { text: key.to_string(), key: Arc::new(key) });
        }
        if let Ok(key) = text.parse::<age::pq::Recipient>() {
            return Ok(Self { text: key.to_string(), key: Arc::new(key) });
        }

        // The text is not repeated, because it may be a private key.
        Err(BackupError::Usage(Message::with_hint(
            "--encrypt-to is not an age public key (age1…)",
            "`age-keygen -y KEYFILE` prints it",
        )))
    }
}

/// Parsed keys. Empty for an unencrypted target.
#[derive(Default)]
pub(super) struct Keys {
    /// Sorted by their canonical text.
    recipients: Vec<Recipient>,
    identities: Vec<AgeIdentity>,
}

impl Keys {
    /// Parses keys. Without explicit recipients, the identities' public keys are the recipients.
    pub fn parse(recipients: &[String], identities: &[String]) -> Result<Self, BackupError> {
        let mut keys = Self::default();
        let mut public_keys = Vec::new();
        for text in identities {
            if let Ok(identity) = text.parse::<age::x25519::Identity>() {
                public_keys.push(identity.to_public().to_string());
                keys.identities.push(Arc::new(identity));
            } else if let Ok(identity) = text.parse::<age::pq::Identity>() {
                public_keys.push(identity.to_public().to_string());
                keys.identities.push(Arc::new(identity));
            } else {
                return Err(BackupError::Usage(Message::with_hint(
                    "the identity file has a line that is not an age private key \
                     (AGE-SECRET-KEY-…)",
                    "pass the file that `age-keygen` wrote",
                )));
            }
        }

        let recipients = if recipients.is_empty() { &public_keys[..] } else { recipients };
        for text in recipients {
            keys.recipients.push(Recipient::parse(text)?);
        }

        keys.recipients.sort_by(|a, b| a.text.cmp(&b.text));
        keys.recipients.dedup_by(|a, b| a.text == b.text);
        if keys.can_encrypt() {
            // Start a file only to see that it works: it fails if post-quantum and classic
            // recipients are mixed.
            keys.new_file()?;
        }
        Ok(keys)
    }

    /// Generates a key. Returns it as an identity file that is encrypted with `passphrase`.
    pub fn generate_wrapped(passphrase: &Passphrase) -> Result<Vec<u8>, BackupError> {
        let passphrase =
            passphrase.for_new_key().map_err(|error| BackupError::Usage(error.into()))?;
        let mut recipient = age::scrypt::Recipient::new(passphrase.expose().to_owned().into());
        recipient.set_work_factor(SCRYPT_WORK_FACTOR);
        let encryptor = age::Encryptor::with_recipients(std::iter::once(&recipient as _));
        let encryptor = encryptor.map_err(|error| BackupError::Failed(error.to_string()))?;

        let mut out = encryptor.wrap_output(Vec::new())?;
        writeln!(out, "{}", age::x25519::Identity::generate().to_string().expose_secret())?;
        Ok(out.finish()?)
    }

    /// Decrypts the result of [`Keys::generate_wrapped`].
    pub fn unwrap_with(wrapped: &[u8], passphrase: &Passphrase) -> Result<Self, BackupError> {
        let mut decrypted = Err(age::DecryptError::DecryptionFailed);
        // A passphrase has several forms, such as with and without trailing whitespace. The key may
        // have been encrypted with any of them.
        for form in passphrase.forms() {
            let mut identity = age::scrypt::Identity::new(form.expose().to_owned().into());
            identity.set_max_work_factor(MAX_SCRYPT_WORK_FACTOR);
            decrypted = age::Decryptor::new(wrapped)
                .and_then(|decryptor| decryptor.decrypt(std::iter::once(&identity as _)));
            if decrypted.is_ok() {
                break;
            }
        }

        let reader = decrypted.map_err(|error| match error {
            age::DecryptError::DecryptionFailed | age::DecryptError::KeyDecryptionFailed
                if passphrase.has_nul() =>
            {
                BackupError::Usage(format!("the passphrase is wrong: {NUL_MESSAGE}").into())
            }
            age::DecryptError::DecryptionFailed | age::DecryptError::KeyDecryptionFailed => {
                BackupError::Usage("the passphrase is wrong; nothing was changed".into())
            }
            other => BackupError::Damaged(format!("the target's key file is damaged: {other}")),
        })?;

        let mut text = String::new();
        let damaged =
            |error| BackupError::Damaged(format!("the target's key file is damaged: {error}"));
        reader.take(MAX_IDENTITY_BYTES).read_to_string(&mut text).map_err(damaged)?;
        Self::parse(&[], &[text.trim().to_owned()])
    }

    pub fn can_encrypt(&self) -> bool {
        !self.recipients.is_empty()
    }

    pub fn can_decrypt(&self) -> bool {
        !self.identities.is_empty()
    }

    pub fn recipient_texts(&self) -> Vec<String> {
        self.recipients.iter().map(|recipient| recipient.text.clone()).collect()
    }

    /// Returns a hash of the set of recipients.
    pub fn fingerprint(&self) -> String {
        hex(&cid::sha256(self.recipient_texts().join("\n").as_bytes()))
    }

    /// Starts an age file that every recipient can decrypt.
    pub fn new_file(&self) -> Result<NewAgeFile, BackupError> {
        let keys = self.recipients.iter().map(|recipient| &recipient.key);
        NewAgeFile::for_all(keys).map_err(|error| {
            BackupError::Usage(format!("cannot encrypt to these keys: {error}").into())
        })
    }

    /// Opens the payload of an age file of `len` bytes that starts with `header`.
    pub fn payload(&self, header: &[u8], len: u64) -> Option<AgePayload> {
        AgePayload::open(header, len, &self.identities).ok()
    }

    /// Returns a reader of the plaintext of the age file `input`.
    pub fn decrypt<R: BufRead>(&self, input: R) -> Result<impl Read + use<R>, age::DecryptError> {
        age_stream::Reader::new(input, &self.identities)
    }
}
