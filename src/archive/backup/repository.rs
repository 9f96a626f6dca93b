//! An open backup target: its configuration, keys, heads and markers.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::sync::mpsc::sync_channel;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::codec::{self, Compression, Encoder};
use super::error::{BackupError, catch_damage};
use super::keys::{Credentials, Keys};
use super::lock::{self, Lock};
use super::manifest::{FORMAT, Manifest};
use super::store::{Location, Store};
use crate::content::car::{CarError, CarReader, encode_header, put_section};
use crate::content::{DirectoryEntry, Link, Node, Profile, build_directory, parse_node};
use crate::runtime::{Clock, SystemClock, side_by_side};
use crate::types::cid::Verdict;
use crate::types::input::time::parse_time;
use crate::types::{Block, Cid, Timestamp, printable};

const CONFIG: &str = "config/target.json";
/// The target's identity, encrypted with its passphrase.
const WRAPPED_KEY: &str = "config/key.age";
/// An encrypted constant, which tells a wrong key from a damaged object.
const KEY_CHECK: &str = "config/check.age";
const HEADS: &str = "backups";
const HOLDS: &str = "holds";
const MANIFEST: &str = "backup.json";
/// Bytes of blocks that pass from the decoding thread at a time.
const BATCH_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind")]
enum Encryption {
    None,
    Passphrase,
    /// Only a hash of the recipients is stored. They are never read from the target, where whoever
    /// can write to it could replace them.
    Recipients {
        fingerprint: String,
    },
}

#[derive(Serialize, Deserialize)]
struct Config {
    format: u32,
    encryption: Encryption,
}

/// The purpose of opening a target, which determines the keys that are needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Add a backup, and create the target if necessary.
    Write,
    /// Read or delete backups.
    Read,
}

/// A backup as the target lists it.
#[derive(Debug, Clone)]
pub(crate) struct Head {
    pub id: String,
    pub held: bool,
    /// The manifest, or the reason why it is unreadable.
    pub manifest: Result<Manifest, String>,
    object: String,
}

/// An open backup target.
pub(crate) struct Repository {
    pub(super) store: Box<dyn Store>,
    location: Location,
    encryption: Encryption,
    keys: Keys,
}

fn usage(text: String) -> BackupError {
    BackupError::Usage(text)
}

/// Returns an object's name without its suffixes.
pub(super) fn stem(name: &str) -> &str {
    name.split('.').next().unwrap_or(name)
}

impl Repository {
    /// Opens a target, and checks that `credentials` are the ones that `access` needs.
    pub fn open(
        location: &Location,
        credentials: &Credentials,
        access: Access,
    ) -> Result<Self, BackupError> {
        let keys = Keys::parse(&credentials.recipients, &credentials.identities)?;
        let passphrase = credentials.passphrase.as_deref();
        let store = location.open(access == Access::Write)?;
        let mut target =
            Self { store, location: location.clone(), encryption: Encryption::None, keys };
        let is_new = !target.store.list("config")?.iter().any(|name| name == "target.json");
        if is_new && target.store.list(HEADS)?.is_empty() {
            if access == Access::Read {
                return Err(BackupError::NotFound(format!(
                    "{location} is not a backup target\nhint: name the directory or URL that \
                     `cairn backup create --to` was given"
                )));
            }
            target.initialize(passphrase)?;
            return Ok(target);
        }
        target.encryption = match catch_damage(target.read_config())? {
            Ok(config) => config.encryption,
            Err(reason) => target.infer_encryption(&reason, access)?,
        };
        target.unlock_keys(passphrase, access)?;
        Ok(target)
    }

    /// Returns whether a target has been set up at `location`.
    pub fn exists(location: &Location) -> Result<bool, BackupError> {
        match location.open(false) {
            Err(BackupError::NotFound(_)) => Ok(false),
            store => Ok(!store?.list("config")?.is_empty()),
        }
    }

    fn initialize(&mut self, passphrase: Option<&str>) -> Result<(), BackupError> {
        if passphrase.is_some() && self.keys.can_encrypt() {
            return Err(usage("give either a passphrase or age keys, not both".into()));
        }
        self.store.claim()?;
        // Two first backups must not generate different keys.
        let _lock = Lock::exclusive(self.store.as_ref())?;
        if self.store.list("config")?.iter().any(|name| name == "target.json") {
            return Err(BackupError::Busy("the target was just created; run this again".into()));
        }
        if let Some(passphrase) = passphrase {
            let wrapped = Keys::generate_wrapped(passphrase)?;
            self.keys = Keys::unwrap_with(wrapped.as_slice(), passphrase)?;
            self.store.put(WRAPPED_KEY, &wrapped)?;
            self.encryption = Encryption::Passphrase;
        } else if self.keys.can_encrypt() {
            self.encryption = Encryption::Recipients { fingerprint: self.keys.fingerprint() };
            self.put(KEY_CHECK, Compression::None, KEY_CHECK.as_bytes())?;
        }
        let config = Config { format: FORMAT, encryption: self.encryption.clone() };
        self.store.put(CONFIG, &serde_json::to_vec_pretty(&config)?)
    }

    fn read_config(&self) -> Result<Config, BackupError> {
        let config: serde_json::Value =
            serde_json::from_reader(std::io::BufReader::new(self.store.get(CONFIG)?.take(4096)))?;
        refuse_newer(&config)?;
        Ok(serde_json::from_value(config)?)
    }

    /// Derives the encryption from the names of the objects, so that backups outlive the
    /// configuration. Nothing is added to such a target, because its recipients are unknown.
    fn infer_encryption(&self, reason: &str, access: Access) -> Result<Encryption, BackupError> {
        if access == Access::Write {
            return Err(BackupError::Damaged(format!(
                "cannot read {CONFIG} of {}: {reason}\nhint: its backups can still be restored; \
                 write new ones to a new target",
                self.location
            )));
        }
        tracing::warn!(reason, "cannot read {CONFIG} of the backup target");
        let is_encrypted = |name: &String| name.rsplit('.').next() == Some("age");
        Ok(if !self.store.list(HEADS)?.iter().any(is_encrypted) {
            Encryption::None
        } else if self.store.list("config")?.iter().any(|name| name == "key.age") {
            Encryption::Passphrase
        } else {
            Encryption::Recipients { fingerprint: String::new() }
        })
    }

    fn unlock_keys(&mut self, passphrase: Option<&str>, access: Access) -> Result<(), BackupError> {
        let location = &self.location;
        match (&self.encryption, passphrase) {
            (Encryption::None, _) if passphrase.is_some() || self.keys.can_encrypt() => {
                Err(usage(format!(
                    "{location} is not encrypted, but a key or passphrase was given\nhint: leave \
                     it out, or start a new target for encrypted backups"
                )))
            }
            (Encryption::Passphrase, Some(passphrase)) => {
                self.keys = Keys::unwrap_with(self.store.get(WRAPPED_KEY)?, passphrase)?;
                Ok(())
            }
            (Encryption::Passphrase, None) => Err(usage(format!(
                "{location} is encrypted with a passphrase\nhint: pass --passphrase-file FILE, or \
                 set CAIRN_BACKUP_PASSPHRASE"
            ))),
            (Encryption::Recipients { .. }, _) if access == Access::Write && !self.can_write() => {
                Err(usage(format!(
                    "{location} is encrypted to {} age keys\nhint: pass the same --encrypt-to keys \
                     as for its first backup, or start a new target",
                    if self.keys.can_encrypt() { "other" } else { "a set of" }
                )))
            }
            (Encryption::Recipients { .. }, _) if !self.can_read() && access == Access::Read => {
                Err(usage(format!(
                    "{location} is encrypted to an age key\nhint: pass its private key with \
                     --identity FILE"
                )))
            }
            (Encryption::Recipients { .. }, _) if self.can_read() && !self.key_fits()? => {
                Err(usage(format!("the identity is not a key of {location}; nothing was changed")))
            }
            (Encryption::None | Encryption::Recipients { .. }, _) => Ok(()),
        }
    }

    /// Returns whether the identity decrypts the key check or, in case that is damaged, any head.
    fn key_fits(&self) -> Result<bool, BackupError> {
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

    pub(super) fn can_read(&self) -> bool {
        !self.is_encrypted() || self.keys.can_decrypt()
    }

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

    pub(super) fn writer(&self, compression: Compression) -> Result<Box<dyn Encoder>, BackupError> {
        if !self.can_write() {
            return Err(usage("writing to this target needs all of its --encrypt-to keys".into()));
        }
        codec::encoder(self.store.stage()?, compression, self.is_encrypted().then_some(&self.keys))
    }

    /// Stores an object that fits in memory. Returns its stored size.
    pub(super) fn put(
        &self,
        name: &str,
        compression: Compression,
        data: &[u8],
    ) -> Result<u64, BackupError> {
        let mut out = self.writer(compression)?;
        out.write_all(data)?;
        self.commit(name, out)
    }

    /// Completes an object. Returns its stored size.
    pub(super) fn commit(&self, name: &str, out: Box<dyn Encoder>) -> Result<u64, BackupError> {
        let file = out.close()?;
        let size = file.as_file().metadata()?.len();
        self.store.commit(name, file)?;
        Ok(size)
    }

    pub(super) fn reader(&self, name: &str) -> Result<Box<dyn Read + Send>, BackupError> {
        codec::decoder(self.store.get(name)?, name, self.is_encrypted().then_some(&self.keys))
    }

    /// Passes each block of an archive to `visit`, after checking its hash, and returns the roots.
    /// Reading continues after a mismatch, which is then returned as `Damaged`.
    pub(super) fn read_archive(
        &self,
        name: &str,
        visit: &mut dyn FnMut(Block) -> Result<(), BackupError>,
    ) -> Result<Vec<Cid>, BackupError> {
        let input = self.reader(name)?;
        let (sender, batches) = sync_channel::<Vec<Block>>(1);
        // Decrypting, decompressing and hashing take longer than writing the files.
        let decode = move || decode_archive(input, &mut |batch| sender.send(batch).is_ok());
        let consume = || batches.into_iter().flatten().try_for_each(visit);
        let (visited, decoded) = side_by_side(consume, decode)?;
        visited.and(decoded.map_err(|error| BackupError::Damaged(error.to_string())))
    }

    /// Stores the head of a backup, which makes it visible. Returns its stored size.
    pub(super) fn put_head(
        &self,
        manifest: &Manifest,
        [files, listing]: [Link; 2],
        compression: Compression,
    ) -> Result<u64, BackupError> {
        let json = Block::raw(serde_json::to_vec_pretty(manifest)?.into());
        if json.data.len() > Block::MAX_LEN {
            let text = "the top directory has too many extended attributes for a manifest";
            return Err(BackupError::Failed(text.into()));
        }
        let size = json.data.len() as u64;
        let links = [
            (MANIFEST, Link { cid: json.cid, size, tsize: size }),
            ("files", files),
            ("listing.jsonl", listing),
        ];
        let entries = links.map(|(name, link)| DirectoryEntry { name: name.into(), link });
        let mut blocks = vec![json];
        let root = build_directory(&Profile::UNIXFS_V1_2025, entries.into(), &mut |cid, data| {
            blocks.push(Block { cid, data });
            Ok(())
        })?;
        let mut car = encode_header(&[root.cid]).map_err(std::io::Error::other)?;
        for block in blocks.iter().rev() {
            put_section(&mut car, &block.cid, &block.data)?;
        }
        let name = self.object_name(&format!("{HEADS}/{}.car", manifest.id), compression);
        self.put(&name, compression, &car)
    }

    fn read_head(&self, object: &str) -> Result<Manifest, BackupError> {
        let invalid = || BackupError::Damaged("the archive is not the head of this backup".into());
        let mut blocks: HashMap<Cid, Bytes> = HashMap::new();
        let roots = self.read_archive(&format!("{HEADS}/{object}"), &mut |block| {
            blocks.insert(block.cid, block.data);
            if blocks.len() > 2 { Err(invalid()) } else { Ok(()) }
        })?;
        let root = roots.first().ok_or_else(invalid)?;
        let node = parse_node(root, blocks.get(root).ok_or_else(invalid)?)?;
        let Node::Directory { entries, .. } = node else { return Err(invalid()) };
        let entry = entries.iter().find(|entry| entry.name == MANIFEST).ok_or_else(invalid)?;
        let json = serde_json::from_slice(blocks.get(&entry.link.cid).ok_or_else(invalid)?)?;
        refuse_newer(&json)?;
        let manifest: Manifest = serde_json::from_value(json)?;
        if manifest.id == stem(object) { Ok(manifest) } else { Err(invalid()) }
    }

    /// Returns all backups, oldest first. Those with an unreadable head come before the rest.
    pub fn heads(&self) -> Result<Vec<Head>, BackupError> {
        let holds = self.store.list(HOLDS)?;
        let mut heads = Vec::new();
        for object in self.store.list(HEADS)? {
            let (id, manifest) = (stem(&object).to_owned(), catch_damage(self.read_head(&object))?);
            heads.push(Head { held: holds.contains(&id), id, manifest, object });
        }
        heads.sort_by_key(|head| head.manifest.as_ref().ok().map(|found| found.created.as_nanos()));
        Ok(heads)
    }

    /// Returns whether a backup exists and, if the keys can tell, has an intact head.
    pub(super) fn has_head(&self, id: &str) -> Result<bool, BackupError> {
        let Some(object) = self.store.list(HEADS)?.into_iter().find(|name| stem(name) == id) else {
            return Ok(false);
        };
        Ok(!self.can_read() || catch_damage(self.read_head(&object))?.is_ok())
    }

    /// Returns the backup with this ID, or the newest at or before this time, or else the newest.
    pub fn select(&self, at: Option<&str>) -> Result<Manifest, BackupError> {
        let Some(at) = at.map(str::trim).filter(|at| *at != "latest") else {
            return self.newest(None);
        };
        match (self.head(at), parse_time(at, SystemClock.now())) {
            (Ok(head), _) => head.manifest.map_err(|reason| {
                BackupError::Damaged(format!("{} is damaged: {reason}", printable(at)))
            }),
            (Err(BackupError::NotFound(_)), Ok(time)) => self.newest(Some(time)),
            (Err(BackupError::NotFound(_)), Err(reason)) => Err(BackupError::NotFound(format!(
                "--at is neither a backup's ID nor a time: {reason}\nhint: `cairn backup ls` lists \
                 the IDs"
            ))),
            (Err(error), _) => Err(error),
        }
    }

    /// Returns the backup with this id.
    pub fn head(&self, id: &str) -> Result<Head, BackupError> {
        self.heads()?.into_iter().find(|head| head.id == id).ok_or_else(|| {
            BackupError::NotFound(format!(
                "{} has no backup `{}`\nhint: `cairn backup ls` lists them",
                self.location,
                printable(id)
            ))
        })
    }

    /// Returns the newest backup, or the newest that is not later than `time`. Fails if the choice
    /// could be a backup of the wrong directory, or hide a newer one that is damaged.
    pub fn newest(&self, time: Option<Timestamp>) -> Result<Manifest, BackupError> {
        let hint = "hint: choose one with --at ID; `cairn backup ls` lists them";
        let mut manifests = Vec::new();
        for head in self.heads()? {
            manifests.push(head.manifest.map_err(|reason| {
                let id = printable(&head.id);
                BackupError::Damaged(format!(
                    "cannot tell which backup is the newest, because {id} is damaged: \
                     {reason}\n{hint}"
                ))
            })?);
        }
        if manifests.windows(2).any(|pair| pair[0].source() != pair[1].source()) {
            let location = &self.location;
            return Err(usage(format!("{location} has backups of several directories\n{hint}")));
        }
        let limit = time.map_or(i64::MAX, Timestamp::as_nanos);
        manifests.into_iter().rfind(|manifest| manifest.created.as_nanos() <= limit).ok_or_else(
            || {
                let when = if time.is_some() { " from that time or earlier" } else { "" };
                BackupError::NotFound(format!("{} has no backup{when}", self.location))
            },
        )
    }

    /// Protects a backup from `prune` and `rm`, or ends that protection.
    pub fn set_hold(&self, id: &str, held: bool) -> Result<(), BackupError> {
        let _lock = Lock::shared(self.store.as_ref())?;
        let name = format!("{HOLDS}/{}", self.head(id)?.id);
        if held { self.store.put_marker(&name) } else { self.store.delete(&[name]) }
    }

    /// Removes one backup. Its blocks stay until the next prune.
    pub fn remove(&self, id: &str) -> Result<(), BackupError> {
        let _lock = Lock::exclusive(self.store.as_ref())?;
        let head = self.head(id)?;
        if head.held {
            let id = printable(id);
            return Err(usage(format!("{id} is held\nhint: run `cairn backup release` first")));
        }
        self.delete_heads(&[&head])
    }

    pub(super) fn delete_heads(&self, heads: &[&Head]) -> Result<(), BackupError> {
        let names: Vec<_> = heads.iter().map(|head| format!("{HEADS}/{}", head.object)).collect();
        self.store.delete(&names)
    }

    /// Removes every lock of a target, which needs no key. Returns their number.
    pub fn unlock(location: &Location) -> Result<u64, BackupError> {
        let store = location.open(false)?;
        if store.list("config")?.is_empty() {
            return Err(BackupError::NotFound(format!("{location} is not a backup target")));
        }
        let names = store.list(lock::FOLDER)?;
        let names: Vec<_> = names.iter().map(|name| format!("{}/{name}", lock::FOLDER)).collect();
        store.delete(&names)?;
        Ok(names.len() as u64)
    }
}

/// Passes the intact blocks of a CAR to `sink` in batches, until it returns false. Returns the
/// roots, or the damage once every block that can be read has been passed on.
fn decode_archive(
    input: impl Read,
    sink: &mut dyn FnMut(Vec<Block>) -> bool,
) -> Result<Vec<Cid>, CarError> {
    let mut car = CarReader::new(input)?;
    let (mut batch, mut bytes, mut mismatch) = (Vec::new(), 0, None);
    let end = loop {
        let read = match car.next_unchecked() {
            Ok(Some(read)) => read,
            end => break end.map(drop),
        };
        let (cid, offset) = (read.section.cid, read.section.offset);
        if read.verdict != Verdict::Match {
            mismatch.get_or_insert(CarError::Mismatch { cid, offset });
            continue;
        }
        bytes += size_of::<Block>() + read.section.data.len();
        batch.push(Block { cid, data: read.section.data });
        if bytes >= BATCH_BYTES {
            bytes = 0;
            if !sink(std::mem::take(&mut batch)) {
                break Ok(());
            }
        }
    };
    sink(batch);
    end?;
    mismatch.map_or_else(|| Ok(car.header_of().roots.clone()), Err)
}

fn refuse_newer(record: &serde_json::Value) -> Result<(), BackupError> {
    match record["format"].as_u64() {
        Some(format) if format > u64::from(FORMAT) => Err(BackupError::Failed(format!(
            "the backup target has format {format}, and this version reads up to {FORMAT}\nhint: \
             upgrade cairn"
        ))),
        _ => Ok(()),
    }
}
