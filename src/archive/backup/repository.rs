//! An open backup target: its configuration and keys, and the encoding of its objects.
//!
//! The configuration records how the target is encrypted. Opening a target checks the user's keys
//! against it, and a [`Repository`] then compresses, encrypts and decodes every object on its way
//! to and from the [`Store`].
//!
//! The objects are parts, their indexes, and one head per backup. The configuration and the key
//! file have a spare.

mod archive_reader;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;

use std::collections::HashSet;
use std::io::{Read, Write};
use std::path::Path;

use data_encoding::BASE64;
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

pub(super) use self::archive_reader::read_archive;
use cairnfs_backends::encryption::passphrase::Passphrase;
use cairnfs_base::types::error::{Error, ErrorCode};
use cairnfs_base::types::{Block, cid, hex};

use super::codec::{self, Compression, FrameWriter};
use super::copies::{Duplicated, SPARE};
use super::error::{BackupError, Message, Result, catch_damage};
use super::index::{DAMAGED, HEADS, PARTS, PartIndex};
use super::keys::{Credentials, Keys};
use super::lock::{self, Lock};
use super::manifest::FORMAT;
use super::salvage::salvage;
use super::store::{Location, ObjectStream, OpenMode, Store, StreamFailure};

const CONFIG_FOLDER: &str = "config";
const CONFIG: &str = "target.json";
/// The target's identity, encrypted with its passphrase.
const WRAPPED_KEY: &str = "key.age";
/// The name of an object with known, encrypted content. Decrypting it shows whether a key is wrong,
/// as opposed to another object being damaged.
const KEY_CHECK: &str = "config/check.age";

/// The encryption of a target's objects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind")]
pub enum Encryption {
    None,
    /// The target stores its own key, encrypted with a passphrase.
    Passphrase,
    /// Only a hash of the recipients is stored. They are never read from the target, where whoever
    /// can write to it could replace them.
    Recipients {
        fingerprint: String,
    },
}

/// The content of `config/target.json`.
#[derive(Serialize, Deserialize)]
struct Config {
    format: u32,
    encryption: Encryption,
    /// A hash of the other fields, which shows whether a copy is intact. Targets created by Cairn
    /// release 00105881 have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    checksum: Option<String>,
}

impl Config {
    fn encode(encryption: &Encryption) -> Result<Vec<u8>> {
        let mut config = Self { format: FORMAT, encryption: encryption.clone(), checksum: None };
        config.checksum = Some(hex(&cid::sha256(&serde_json::to_vec(&config)?)[..8]));
        Ok(serde_json::to_vec_pretty(&config)?)
    }

    fn decode(json: &[u8]) -> Result<Self> {
        let config: serde_json::Value = serde_json::from_slice(json)?;
        refuse_newer(&config)?;
        Ok(serde_json::from_value(config)?)
    }

    /// Decodes an undamaged copy, which is one that encodes to the same bytes again, including the
    /// checksum. Returns `None` for any other.
    fn decode_intact(json: &[u8]) -> Option<Self> {
        let config = Self::decode(json).ok()?;
        let encoded = Self::encode(&config.encryption).ok()?;
        (encoded == json).then_some(config)
    }
}

/// The purpose of opening a target, which determines the keys that are needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Add a backup, and create the target if necessary.
    Write,
    /// Read or delete backups.
    Read,
}

/// The handling by [`Repository::repair_config`] of a configuration that release 00105881 wrote,
/// which has neither a checksum nor a second copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OldConfig {
    /// Rewrite the configuration in the current form.
    Upgrade,
    /// Leave the configuration as it is.
    Keep,
}

/// An open backup target.
pub struct Repository {
    pub(super) store: Box<dyn Store>,
    pub(super) location: Location,
    encryption: Encryption,
    pub(super) keys: Keys,
    /// The key file that the passphrase has opened.
    wrapped_key: Option<Vec<u8>>,
}

fn usage(text: String) -> BackupError {
    BackupError::Usage(text.into())
}

/// Returns an object's name without its suffixes.
pub(super) fn stem(name: &str) -> &str {
    name.split('.').next().unwrap_or(name)
}

/// Returns whether `name` has `extension`, followed only by the suffixes of compression and
/// encryption. A stray copy such as `NAME.car.zst.bak` does not qualify.
pub(super) fn is_object(name: &str, extension: &str) -> bool {
    let name = name.strip_suffix(".age").unwrap_or(name);
    let name = name.strip_suffix(Compression::of_name(name).suffix()).unwrap_or(name);
    name.split_once('.').is_some_and(|(_, rest)| rest == extension)
}

/// Returns whether the store has a copy of a file of the configuration.
fn has_config(store: &dyn Store, name: &str) -> Result<bool> {
    let is_in = |folder| store.list(folder).map(|names| names.iter().any(|listed| listed == name));
    Ok(is_in(CONFIG_FOLDER)? || is_in(SPARE)?)
}

/// Returns whether `store` holds a backup target, even one that has lost a configuration file.
fn is_target(store: &dyn Store) -> Result<bool> {
    Ok(!store.list(CONFIG_FOLDER)?.is_empty() || has_config(store, CONFIG)?)
}

impl Repository {
    /// Returns whether a request has failed because its object is in an archive tier.
    pub fn has_encountered_archived(&self) -> bool {
        self.store.has_encountered_archived()
    }

    /// Objects in a provider's archive tier cannot be read, and so look damaged. If any were met,
    /// replaces an error about damage by one that lists the objects to restore from that tier.
    pub fn explain_damage(&self, error: Error) -> Error {
        if error.code != ErrorCode::Damaged {
            return error;
        }
        self.store.archived_error().unwrap_or(error)
    }

    /// Opens a target, and checks that `credentials` are the ones that `access` needs.
    pub fn open(location: &Location, credentials: &Credentials, access: Access) -> Result<Self> {
        let keys = Keys::parse(&credentials.recipients, &credentials.identities)?;
        let passphrase = credentials.parse_passphrase()?;
        let passphrase = passphrase.as_ref();
        // A passphrase that looks like a comment line, or has a NUL, must not protect a new target.
        // It is refused here, before the storage is created.
        let is_suspect = credentials.is_comment || passphrase.is_some_and(Passphrase::has_nul);
        if access == Access::Write && is_suspect && !Self::exists(location)? {
            credentials.check_for_new_target()?;
        }

        let mut target = Self::without_keys(location, access)?;
        target.keys = keys;
        let Some(encryption) = target.stored_encryption(access)? else {
            if access == Access::Read {
                return Err(BackupError::NotFound(Message::with_hint(
                    format!("{location} is not a backup target"),
                    "name the directory or URL that `cairn backup create --to` was given",
                )));
            }
            target.initialize(passphrase)?;
            return Ok(target);
        };

        target.encryption = encryption;
        target.unlock_keys(passphrase, access)?;
        Ok(target)
    }

    /// Returns whether a target has been set up at `location`.
    pub fn exists(location: &Location) -> Result<bool> {
        let store = match location.open(OpenMode::Existing) {
            Err(BackupError::NotFound(_)) => return Ok(false),
            result => result?,
        };
        is_target(store.as_ref())
    }

    /// Returns whether `directory` may hold a target, in either layout. Unlike [`Self::exists`], it
    /// opens nothing, so it can be polled without keeping a disk awake or busy.
    pub fn may_exist_in(directory: &Path) -> bool {
        let is_absent = |name: &&str| directory.join(name).try_exists().is_ok_and(|exists| !exists);
        ![CONFIG_FOLDER, SPARE, "names"].iter().all(is_absent)
    }

    pub fn location(&self) -> &Location {
        &self.location
    }

    /// Returns whether the target is still where it was opened.
    pub fn is_present(&self) -> Result<bool> {
        Ok(is_target(self.store.as_ref())? || !self.head_objects()?.is_empty())
    }

    /// Returns the names of the markers that commands have left for damaged objects.
    pub fn damage_markers(&self) -> Result<Vec<String>> {
        self.store.list(DAMAGED)
    }

    /// Returns how the target at `location` is encrypted, or `None` if there is none.
    pub fn encryption_at(location: &Location) -> Result<Option<Encryption>> {
        Ok(Self::open_locked(location)?.map(|target| target.encryption))
    }

    /// Opens the target at `location` without keys, or returns `None` if there is none.
    pub fn open_locked(location: &Location) -> Result<Option<Self>> {
        let target = match Self::without_keys(location, Access::Read) {
            Err(BackupError::NotFound(_)) => return Ok(None),
            target => target?,
        };
        let encryption = target.stored_encryption(Access::Read)?;
        Ok(encryption.map(|encryption| Self { encryption, ..target }))
    }

    pub fn encryption(&self) -> &Encryption {
        &self.encryption
    }

    /// Opens only the storage. The caller fills in the encryption and the keys.
    fn without_keys(location: &Location, access: Access) -> Result<Self> {
        let mode = match access {
            Access::Write => OpenMode::CreateIfMissing,
            Access::Read => OpenMode::Existing,
        };
        Ok(Self {
            store: location.open(mode)?,
            location: location.clone(),
            encryption: Encryption::None,
            keys: Keys::default(),
            wrapped_key: None,
        })
    }

    /// Returns the target's encryption, which is inferred if the configuration is damaged. Returns
    /// `None` if the target has not been set up.
    fn stored_encryption(&self, access: Access) -> Result<Option<Encryption>> {
        if !has_config(self.store.as_ref(), CONFIG)? && self.head_objects()?.is_empty() {
            return Ok(None);
        }
        match catch_damage(self.read_config())? {
            Ok(config) => Ok(Some(config.encryption)),
            Err(reason) => self.infer_encryption(&reason, access).map(Some),
        }
    }

    /// Sets up a new target. The configuration is stored last, after the key or the key check.
    fn initialize(&mut self, passphrase: Option<&Passphrase>) -> Result<()> {
        if passphrase.is_some() && self.keys.can_encrypt() {
            return Err(usage("give either a passphrase or age keys, not both".into()));
        }
        self.store.claim()?;

        // Two first backups must not generate different keys.
        let _lock = Lock::exclusive(self.store.as_ref())?;
        if has_config(self.store.as_ref(), CONFIG)? {
            return Err(BackupError::Busy("the target was just created; run this again".into()));
        }

        if let Some(passphrase) = passphrase {
            let wrapped = Keys::generate_wrapped(passphrase)?;
            self.keys = Keys::unwrap_with(wrapped.as_slice(), passphrase)?;
            self.config_object(WRAPPED_KEY).put(&wrapped)?;
            self.wrapped_key = Some(wrapped);
            self.encryption = Encryption::Passphrase;
        } else if self.keys.can_encrypt() {
            self.encryption = Encryption::Recipients { fingerprint: self.keys.fingerprint() };
            self.put(KEY_CHECK, Compression::None, KEY_CHECK.as_bytes())?;
        }

        self.config_object(CONFIG).put(&Config::encode(&self.encryption)?).map(drop)
    }

    /// Returns the two copies of the configuration or the key file.
    fn config_object(&self, name: &str) -> Duplicated<'_> {
        Duplicated::new(self.store.as_ref(), CONFIG_FOLDER, name)
    }

    /// Reads the first copy of the configuration whose checksum matches. If neither does, decodes
    /// the original without a checksum.
    fn read_config(&self) -> Result<Config> {
        let object = self.config_object(CONFIG);
        let original = catch_damage(object.original())?;
        if let Ok(json) = &original
            && let Some(config) = Config::decode_intact(json)
        {
            return Ok(config);
        }
        if let Ok(json) = catch_damage(object.spare())?
            && let Some(config) = Config::decode_intact(&json)
        {
            return Ok(config);
        }
        Config::decode(&original.map_err(BackupError::Damaged)?)
    }

    /// Opens the key file with the passphrase. Damage can look like a wrong passphrase, so a spare
    /// copy that differs is tried too.
    fn unwrap_key(&mut self, passphrase: &Passphrase) -> Result<()> {
        let object = self.config_object(WRAPPED_KEY);
        let open = |wrapped: Vec<u8>| {
            Keys::unwrap_with(wrapped.as_slice(), passphrase).map(|keys| (keys, wrapped))
        };
        let original = catch_damage(object.original())?;
        let (keys, wrapped) = match original.clone().map_err(BackupError::Damaged).and_then(open) {
            Ok(opened) => opened,
            Err(error) => match catch_damage(object.spare())? {
                Ok(spare) if original.as_ref() != Ok(&spare) => open(spare).map_err(|_| error)?,
                _ => return Err(error),
            },
        };
        self.keys = keys;
        self.wrapped_key = Some(wrapped);
        Ok(())
    }

    /// Replaces missing and damaged copies of the configuration and the key, and returns the number
    /// of copies that it wrote. The caller must hold a lock.
    pub(super) fn repair_config(&self, old_config: OldConfig) -> Result<u64> {
        let object = self.config_object(CONFIG);
        let json = Config::encode(&self.encryption)?;
        let mut repaired = u64::from(object.repair(|data| data == json)?);

        // If nothing was repaired and the original still differs, neither copy has the current
        // form.
        let is_outdated = repaired == 0 && catch_damage(object.original())?.as_ref() != Ok(&json);
        if is_outdated {
            if old_config == OldConfig::Keep {
                return Ok(0);
            }
            object.put(&json)?;
        }

        if let Some(wrapped) = &self.wrapped_key {
            repaired += u64::from(self.config_object(WRAPPED_KEY).repair(|data| data == wrapped)?);
        }
        Ok(repaired + u64::from(self.repair_key_check()?))
    }

    /// Replaces a damaged [`KEY_CHECK`] object. This needs the private key to detect the damage,
    /// and all recipients to write it again. Returns whether it was replaced.
    fn repair_key_check(&self) -> Result<bool> {
        let has_check = matches!(self.encryption, Encryption::Recipients { .. });
        if !has_check || !self.can_read() || !self.can_write() {
            return Ok(false);
        }
        let is_intact = match catch_damage(self.reader(KEY_CHECK))? {
            Ok(mut content) => std::io::copy(&mut content, &mut std::io::sink()).is_ok(),
            Err(_) => false,
        };
        if is_intact {
            return Ok(false);
        }

        if !self.store.try_delete(&[KEY_CHECK.to_owned()])? {
            tracing::warn!(object = KEY_CHECK, "repairing this object needs keys that can delete");
            return Ok(false);
        }
        self.put(KEY_CHECK, Compression::None, KEY_CHECK.as_bytes())?;
        Ok(true)
    }

    /// Derives the encryption from the names of the objects, so that backups outlive the
    /// configuration. Nothing is added to such a target, because its recipients are unknown.
    fn infer_encryption(&self, reason: &str, access: Access) -> Result<Encryption> {
        if access == Access::Write {
            return Err(BackupError::BlockedByDamage(Message::with_hint(
                format!("cannot read config/{CONFIG} of {}: {reason}", self.location),
                "its backups can still be restored; write new ones to a new target",
            )));
        }

        tracing::warn!(reason, "cannot read config/{CONFIG} of the backup target");
        let is_encrypted = |name: &String| name.rsplit('.').next() == Some("age");
        Ok(if !self.head_objects()?.iter().any(is_encrypted) {
            Encryption::None
        } else if has_config(self.store.as_ref(), WRAPPED_KEY)? {
            Encryption::Passphrase
        } else {
            Encryption::Recipients { fingerprint: String::new() }
        })
    }

    /// Checks the user's keys against the target's encryption, and opens its key file if it has
    /// one.
    fn unlock_keys(&mut self, passphrase: Option<&Passphrase>, access: Access) -> Result<()> {
        let location = &self.location;
        match (&self.encryption, passphrase) {
            (Encryption::None, _) if passphrase.is_some() || self.keys.can_encrypt() => {
                Err(BackupError::Usage(Message::with_hint(
                    format!("{location} is not encrypted, but a key or passphrase was given"),
                    "leave it out, or start a new target for encrypted backups",
                )))
            }
            (Encryption::Passphrase, Some(passphrase)) => self.unwrap_key(passphrase),
            (Encryption::Passphrase, None) => Err(BackupError::Usage(Message::with_hint(
                format!("{location} is encrypted with a passphrase"),
                "pass --passphrase-file FILE, or set CAIRN_BACKUP_PASSPHRASE",
            ))),
            (Encryption::Recipients { .. }, _) if access == Access::Write && !self.can_write() => {
                let which = if self.keys.can_encrypt() { "other" } else { "a set of" };
                Err(BackupError::Usage(Message::with_hint(
                    format!("{location} is encrypted to {which} age keys"),
                    "pass the same --encrypt-to keys as for its first backup, or start a new \
                     target",
                )))
            }
            (Encryption::Recipients { .. }, _) if !self.can_read() && access == Access::Read => {
                Err(BackupError::Usage(Message::with_hint(
                    format!("{location} is encrypted to an age key"),
                    "pass its private key with --identity FILE",
                )))
            }
            (Encryption::Recipients { .. }, _)
                if self.can_read() && !self.identity_matches()? =>
            {
                Err(usage(format!("the identity is not a key of {location}; nothing was changed")))
            }
            (Encryption::None | Encryption::Recipients { .. }, _) => Ok(()),
        }
    }

    /// Returns whether the identity decrypts the key check or, in case that is damaged, any head.
    fn identity_matches(&self) -> Result<bool> {
        let heads = self.store.list(HEADS)?.into_iter().map(|name| format!("{HEADS}/{name}"));
        for name in std::iter::once(KEY_CHECK.to_owned()).chain(heads) {
            if catch_damage(self.reader(&name))?.is_ok() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub fn is_encrypted(&self) -> bool {
        self.encryption != Encryption::None
    }

    /// Returns whether the keys can decrypt the target's objects.
    pub fn can_read(&self) -> bool {
        !self.is_encrypted() || self.keys.can_decrypt()
    }

    /// Returns whether new objects would be encrypted to exactly the target's recipients.
    pub(super) fn can_write(&self) -> bool {
        match &self.encryption {
            Encryption::Recipients { fingerprint } => *fingerprint == self.keys.fingerprint(),
            _ => true,
        }
    }

    /// Returns the full name of a new object.
    pub(super) fn object_name(&self, base: &str, compression: Compression) -> String {
        format!("{base}{}{}", compression.suffix(), if self.is_encrypted() { ".age" } else { "" })
    }

    /// Starts an object in a temporary file, which [`Self::commit`] completes.
    pub(super) fn writer(&self, compression: Compression) -> Result<FrameWriter> {
        if !self.can_write() {
            return Err(usage("writing to this target needs all of its --encrypt-to keys".into()));
        }
        FrameWriter::new(
            self.store.stage()?,
            compression,
            self.is_encrypted().then_some(&self.keys),
        )
    }

    /// Stores an object that fits in memory. Returns its stored size.
    pub(super) fn put(&self, name: &str, compression: Compression, data: &[u8]) -> Result<u64> {
        let mut out = self.writer(compression)?;
        out.write_all(data)?;
        self.commit(name, out.close()?)
    }

    /// Completes an object. Returns its stored size.
    pub(super) fn commit(&self, name: &str, file: NamedTempFile) -> Result<u64> {
        let size = file.as_file().metadata()?.len();
        self.store.commit(name, file)?;
        Ok(size)
    }

    /// Opens the object `name`, and returns a reader of its decrypted and decompressed content.
    pub(super) fn reader(&self, name: &str) -> Result<Box<dyn Read + Send>> {
        self.decoder(self.store.get(name)?, name)
    }

    /// Returns a reader of the content of the object `name`, given its stored bytes.
    pub(super) fn decoder(
        &self,
        stored: impl Read + Send + 'static,
        name: &str,
    ) -> Result<Box<dyn Read + Send>> {
        codec::decoder(stored, name, self.is_encrypted().then_some(&self.keys))
    }

    /// Passes each intact block of a part to `visit`, once. If the part is damaged, the blocks
    /// after the damage are visited too, and the error is returned at the end.
    pub(super) fn read_part(
        &self,
        part: &str,
        visit: &mut dyn FnMut(Block) -> Result<()>,
    ) -> Result<()> {
        let name = format!("{PARTS}/{part}");
        let mut visited = HashSet::new();
        let mut visitor_failed = false;
        let failure = StreamFailure::default();
        let read_result = self.store.open(&name).and_then(|object| {
            let input = self.decoder(ObjectStream::new(object, failure.clone()), &name)?;
            read_archive(input, &mut |block| {
                visited.insert(block.cid);
                let result = visit(block);
                visitor_failed |= result.is_err();
                result
            })
        });

        let read_result = failure.lock().take().map_or(read_result, Err);
        let Err(reason) = catch_damage(read_result)? else { return Ok(()) };
        // Search the rest of the part, unless the error came from `visit` instead of from the part.
        if !visitor_failed && let Ok(file) = catch_damage(self.store.get_damaged(&name))? {
            let payload = self.damaged_payload(part, &file)?;
            // An encrypted part whose header is lost cannot be searched.
            let is_searchable = payload.is_some() == self.is_encrypted();
            if is_searchable {
                salvage(file, payload, Compression::of_name(part), &mut |block| {
                    if visited.insert(block.cid) { visit(block) } else { Ok(()) }
                })?;
            }
        }

        Err(BackupError::Damaged(reason))
    }

    /// Returns the means to decrypt a damaged part, or `None` if the part is not encrypted or has
    /// no usable age header. The copy of the header in the part's index is preferred, because
    /// damage to the nonce in the part itself cannot be detected.
    fn damaged_payload(
        &self,
        part: &str,
        file: &std::fs::File,
    ) -> Result<Option<cairnfs_backends::AgePayload>> {
        if !self.is_encrypted() {
            return Ok(None);
        }
        let header = self.indexed_age_header(part)?.or_else(|| codec::age_header(file).ok()?);
        let len = file.metadata()?.len();
        Ok(header.and_then(|header| self.keys.payload(&header, len)))
    }

    /// Returns the copy of a part's age header that its index holds, if that is readable.
    fn indexed_age_header(&self, part: &str) -> Result<Option<Vec<u8>>> {
        let Ok(index) = catch_damage(PartIndex::stored(self, part))? else { return Ok(None) };
        Ok(index.age_header.and_then(|text| BASE64.decode(text.as_bytes()).ok()))
    }

    /// Fails unless objects can be added to the target now.
    pub fn test_writing(&self) -> Result<()> {
        match Lock::shared(self.store.as_ref()) {
            // The lock was stored before the conflict was found.
            Ok(_) | Err(BackupError::Busy(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the public keys of a target that is encrypted to age keys, if all are known.
    pub fn recipients(&self) -> Vec<String> {
        let has_recipients = matches!(self.encryption, Encryption::Recipients { .. });
        if has_recipients && self.can_write() { self.keys.recipient_texts() } else { Vec::new() }
    }

    /// Removes every lock of a target, which needs no key. Returns their number.
    pub fn unlock(location: &Location) -> Result<u64> {
        let store = location.open(OpenMode::Existing)?;
        if !is_target(store.as_ref())? {
            return Err(BackupError::NotFound(format!("{location} is not a backup target").into()));
        }
        let names = store.list(lock::FOLDER)?;
        let names: Vec<_> = names.iter().map(|name| format!("{}/{name}", lock::FOLDER)).collect();
        store.delete(&names)?;
        Ok(names.len() as u64)
    }
}

/// Fails if a configuration or manifest has a newer format than this release reads.
pub(super) fn refuse_newer(record: &serde_json::Value) -> Result<()> {
    match record["format"].as_u64() {
        Some(format) if format > u64::from(FORMAT) => {
            Err(BackupError::Blocked(Message::with_hint(
                format!(
                    "the backup target has format {format}, and this version reads up to {FORMAT}"
                ),
                "upgrade cairn",
            )))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn unlock_needs_only_the_spare_configuration() {
        let target = tempfile::tempdir().unwrap();
        let location = Location::Directory(target.path().to_owned());
        let lock = target.path().join(lock::FOLDER).join("shared-0123456789abcdef-1-0");
        fs::create_dir(lock.parent().unwrap()).unwrap();
        fs::write(&lock, b"").unwrap();
        assert!(matches!(Repository::unlock(&location), Err(BackupError::NotFound(_))));

        fs::create_dir(target.path().join(SPARE)).unwrap();
        fs::write(target.path().join(SPARE).join(CONFIG), b"{}").unwrap();
        assert_eq!(Repository::unlock(&location).unwrap(), 1);
        assert!(!lock.exists());
    }
}
