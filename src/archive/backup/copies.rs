//! The second copies of the small objects that whole backups depend on: the configuration, the key
//! and the heads (the objects that hold the backups' manifests).
//!
//! The second copy, or *spare*, is `spare/NAME`. It consists of that name on a line, followed by
//! the object. The line keeps a content-addressed store from sharing its blocks with the original.
//! A read that has to fall back on the spare leaves a marker, which requests a repair.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};

use super::error::{BackupError, Result, catch_damage};
use super::index::DAMAGED;
use super::repository::stem;
use super::store::Store;

/// The folder of the second copies.
pub(super) const SPARE: &str = "spare";
/// The limit for reading a duplicated object. Every head is smaller.
const MAX_BYTES: u64 = 16 << 20;

/// One of the two copies of a [`Duplicated`] object.
#[derive(Clone, Copy)]
enum WhichCopy {
    Original,
    Spare,
}

/// The repair of a [`Duplicated`] object of which exactly one copy is intact.
struct Repair {
    intact_data: Vec<u8>,
    /// The copy that is missing or damaged.
    bad_copy: WhichCopy,
}

/// An object that is stored twice.
pub(super) struct Duplicated<'s> {
    store: &'s dyn Store,
    original_name: String,
    spare_name: String,
    /// The name of the object whose existence records that a copy was found damaged.
    marker_name: String,
}

impl<'s> Duplicated<'s> {
    pub fn new(store: &'s dyn Store, folder: &str, name: &str) -> Self {
        Self {
            store,
            original_name: format!("{folder}/{name}"),
            spare_name: format!("{SPARE}/{name}"),
            marker_name: format!("{DAMAGED}/{}", stem(name)),
        }
    }

    /// Returns the names of the damage marker and of both copies, in the order in which they must
    /// be deleted.
    pub fn into_names(self) -> [String; 3] {
        [self.marker_name, self.spare_name, self.original_name]
    }

    fn put_spare(&self, data: &[u8]) -> Result<()> {
        self.store.put(&self.spare_name, &[self.spare_name.as_bytes(), b"\n", data].concat())
    }

    /// Stores both copies. Returns their size.
    pub fn put(&self, data: &[u8]) -> Result<u64> {
        self.store.put(&self.original_name, data)?;
        self.put_spare(data)?;
        let first_line_len = self.spare_name.len() + 1;
        Ok((2 * data.len() + first_line_len) as u64)
    }

    fn read_all(file: File) -> Result<Vec<u8>> {
        let mut data = Vec::new();
        file.take(MAX_BYTES)
            .read_to_end(&mut data)
            .map_err(|error| BackupError::Damaged(error.to_string()))?;
        Ok(data)
    }

    /// Reads the first copy.
    pub fn original(&self) -> Result<Vec<u8>> {
        Self::read_all(self.store.get(&self.original_name)?)
    }

    /// Reads the second copy, without its first line.
    pub fn spare(&self) -> Result<Vec<u8>> {
        let mut file = self.store.get(&self.spare_name)?;
        file.seek(SeekFrom::Start(self.spare_name.len() as u64 + 1))?;
        Self::read_all(file)
    }

    /// Decodes the original. If that is damaged, records the damage in the target and decodes the
    /// spare copy.
    pub fn read<T>(&self, decode: impl Fn(Vec<u8>) -> Result<T>) -> Result<T> {
        let reason = match catch_damage(self.original().and_then(&decode))? {
            Ok(value) => return Ok(value),
            Err(reason) => reason,
        };
        let spare = catch_damage(self.spare().and_then(decode))?;
        let value = spare.map_err(|_| BackupError::Damaged(reason))?;
        self.store.remember_damage(&self.marker_name);
        Ok(value)
    }

    /// Reads both copies, and returns the repair that they need if exactly one is intact.
    fn plan_repair(&self, is_intact: impl Fn(&[u8]) -> bool) -> Result<Option<Repair>> {
        let original = catch_damage(self.original())?.ok().filter(|data| is_intact(data));
        let spare = catch_damage(self.spare())?.ok().filter(|data| is_intact(data));

        Ok(match (original, spare) {
            (Some(data), None) => Some(Repair { intact_data: data, bad_copy: WhichCopy::Spare }),
            (None, Some(data)) => Some(Repair { intact_data: data, bad_copy: WhichCopy::Original }),
            // Either both copies are intact, or there is none to repair from.
            _ => None,
        })
    }

    /// Replaces a missing or damaged copy with the other one. Returns whether it replaced one.
    pub fn repair(&self, is_intact: impl Fn(&[u8]) -> bool) -> Result<bool> {
        let Some(Repair { intact_data, bad_copy }) = self.plan_repair(is_intact)? else {
            return Ok(false);
        };
        // Delete the bad copy first. A content-addressed store would otherwise skip the upload,
        // because it believes that it already has the block.
        let bad_name = match bad_copy {
            WhichCopy::Original => &self.original_name,
            WhichCopy::Spare => &self.spare_name,
        };
        if !self.store.try_delete(std::slice::from_ref(bad_name))? {
            tracing::warn!(object = bad_name, "repairing this copy needs keys that can delete");
            return Ok(false);
        }

        match bad_copy {
            WhichCopy::Original => self.store.put(&self.original_name, &intact_data)?,
            WhichCopy::Spare => self.put_spare(&intact_data)?,
        }
        self.store.try_delete(std::slice::from_ref(&self.marker_name))?;
        Ok(true)
    }
}
