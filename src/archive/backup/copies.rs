//! The second copies of the small objects that whole backups depend on: the configuration, the key
//! and the heads.
//!
//! A copy is `spare/NAME`, and consists of that name on a line, followed by the object. The line
//! keeps a content-addressed store from sharing its blocks with the original.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};

use super::error::{BackupError, Result, catch_damage};
use super::index::DAMAGED;
use super::repository::stem;
use super::store::Store;

pub(super) const SPARE: &str = "spare";
/// Above the size of any head.
const MAX_BYTES: u64 = 16 << 20;

/// An object that is stored twice.
pub(super) struct Duplicated<'s> {
    store: &'s dyn Store,
    name: String,
    spare: String,
    marker: String,
}

impl<'s> Duplicated<'s> {
    pub fn new(store: &'s dyn Store, folder: &str, name: &str) -> Self {
        Self {
            store,
            name: format!("{folder}/{name}"),
            spare: format!("{SPARE}/{name}"),
            marker: format!("{DAMAGED}/{}", stem(name)),
        }
    }

    /// Returns the names in the order in which they must be deleted.
    pub fn into_names(self) -> [String; 3] {
        [self.marker, self.spare, self.name]
    }

    fn put_spare(&self, data: &[u8]) -> Result<()> {
        self.store.put(&self.spare, &[self.spare.as_bytes(), b"\n", data].concat())
    }

    /// Stores both copies. Returns their size.
    pub fn put(&self, data: &[u8]) -> Result<u64> {
        self.store.put(&self.name, data)?;
        self.put_spare(data)?;
        Ok((2 * data.len() + self.spare.len() + 1) as u64)
    }

    fn read_all(file: File) -> Result<Vec<u8>> {
        let mut data = Vec::new();
        let read = file.take(MAX_BYTES).read_to_end(&mut data);
        read.map(|_| data).map_err(|error| BackupError::Damaged(error.to_string()))
    }

    pub fn original(&self) -> Result<Vec<u8>> {
        Self::read_all(self.store.get(&self.name)?)
    }

    pub fn spare(&self) -> Result<Vec<u8>> {
        let mut file = self.store.get(&self.spare)?;
        file.seek(SeekFrom::Start(self.spare.len() as u64 + 1))?;
        Self::read_all(file)
    }

    /// Decodes the original or, if that is damaged, the spare copy. The damage is then remembered.
    pub fn read<T>(&self, decode: impl Fn(Vec<u8>) -> Result<T>) -> Result<T> {
        let reason = match catch_damage(self.original().and_then(&decode))? {
            Ok(value) => return Ok(value),
            Err(reason) => reason,
        };
        let spare = catch_damage(self.spare().and_then(decode))?;
        let value = spare.map_err(|_| BackupError::Damaged(reason))?;
        self.store.remember_damage(&self.marker);
        Ok(value)
    }

    /// Returns the data of the sound copy, and whether the other one is the original, if exactly one
    /// is sound.
    pub fn check(&self, is_sound: impl Fn(&[u8]) -> bool) -> Result<Option<(Vec<u8>, bool)>> {
        let sound =
            |read| catch_damage(read).map(|data| data.ok().filter(|data: &Vec<u8>| is_sound(data)));
        Ok(match (sound(self.original())?, sound(self.spare())?) {
            (Some(data), None) => Some((data, false)),
            (None, Some(data)) => Some((data, true)),
            _ => None,
        })
    }

    /// Replaces a missing or damaged copy by the other. Returns whether there was one.
    pub fn repair(&self, is_sound: impl Fn(&[u8]) -> bool) -> Result<bool> {
        let Some((data, is_original)) = self.check(is_sound)? else { return Ok(false) };
        // A content-addressed store would keep a damaged block that it believes it has.
        let damaged = if is_original { &self.name } else { &self.spare };
        if !self.store.try_delete(std::slice::from_ref(damaged))? {
            tracing::warn!(object = damaged, "repairing this copy needs keys that can delete");
            return Ok(false);
        }

        if is_original {
            self.store.put(&self.name, &data)?;
        } else {
            self.put_spare(&data)?;
        }
        self.store.try_delete(std::slice::from_ref(&self.marker))?;
        Ok(true)
    }
}
