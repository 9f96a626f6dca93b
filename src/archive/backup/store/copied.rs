//! Storage for a backup target that was created in a local directory, and then copied or moved to a
//! server. Its objects are plain files there, which are accessed through a backend's client.
//!
//! That client is asynchronous, while a [`Store`] is not, so each request blocks on a [`Bridge`].

use std::fs::File;
use std::io::{Read, Seek, Write};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairnfs_backends::{BackendError, PlainFolder};
use cairnfs_base::runtime::Bridge;
use tempfile::NamedTempFile;

use super::object::{Object, Store, is_stray, temporary_file};
use crate::backup::error::{BackupError, Message, Result};

/// Bytes per download request.
const READ_BYTES: u64 = 4 << 20;
/// A file is uploaded in one request, from memory.
const MAX_FILE_BYTES: u64 = 256 << 20;
/// A request may be silent for this long, plus the time for its bytes at [`MIN_BYTES_PER_SECOND`].
const CALL_DEADLINE: Duration = Duration::from_mins(5);
const MIN_BYTES_PER_SECOND: u64 = 8 << 10;

/// The number of threads that run the asynchronous requests.
const BRIDGE_THREADS: usize = 2;

/// A [`Store`] over the plain files at a backend's address.
#[derive(Clone)]
pub(super) struct CopiedStore {
    folder: Arc<dyn PlainFolder>,
    bridge: Bridge,
}

impl CopiedStore {
    /// Returns `None` unless the folder holds a target.
    pub fn open(folder: Arc<dyn PlainFolder>) -> Result<Option<Self>> {
        let store = Self { folder, bridge: Bridge::start(BRIDGE_THREADS)? };

        // The configuration has two copies, either of which identifies a target.
        let has_config =
            |folder| store.list(folder).map(|names| names.iter().any(|name| name == "target.json"));
        let is_target = has_config("config")? || has_config("spare")?;
        Ok(is_target.then_some(store))
    }

    /// Blocks on `request`, which transfers about `transfer_bytes`, and fails if it stalls.
    fn call<T>(
        &self,
        transfer_bytes: u64,
        request: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T> {
        let deadline = CALL_DEADLINE + Duration::from_secs(transfer_bytes / MIN_BYTES_PER_SECOND);
        let response = self.bridge.wait_unless_stalled(deadline, request);
        match response {
            Ok(result) => Ok(result?),
            Err(_) => Err(BackupError::Failed("the backup target does not respond".into())),
        }
    }
}

/// A file on the server.
struct CopiedObject {
    store: CopiedStore,
    name: String,
    len: u64,
}

impl Object for CopiedObject {
    fn len(&self) -> u64 {
        self.len
    }

    fn read_size(&self) -> u64 {
        READ_BYTES
    }

    fn read(&self, range: Range<u64>) -> Result<Bytes> {
        let range = range.start..range.end.min(self.len);
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        self.store.call(range.end - range.start, self.store.folder.read(&self.name, range))
    }
}

impl Store for CopiedStore {
    fn stage(&self) -> Result<NamedTempFile> {
        temporary_file()
    }

    fn commit(&self, name: &str, mut file: NamedTempFile) -> Result<()> {
        let len = file.as_file().metadata()?.len();
        if len > MAX_FILE_BYTES {
            let problem = "a target that was copied to a server takes parts of up to 256 MiB";
            return Err(BackupError::Usage(Message::with_hint(problem, "lower --split")));
        }

        let mut data = Vec::new();
        file.rewind()?;
        file.read_to_end(&mut data)?;
        self.call(len, self.folder.write(name, data.into()))
    }

    fn open(&self, name: &str) -> Result<Box<dyn Object>> {
        let missing = || BackupError::Damaged("the file is missing".into());
        let len = self.call(0, self.folder.length(name))?.ok_or_else(missing)?;
        Ok(Box::new(CopiedObject { store: self.clone(), name: name.to_owned(), len }))
    }

    fn get(&self, name: &str) -> Result<File> {
        let object = Store::open(self, name)?;
        let mut file = temporary_file()?.into_file();
        for start in (0..object.len()).step_by(READ_BYTES as usize) {
            file.write_all(&object.read(start..start + READ_BYTES)?)?;
        }
        file.rewind()?;
        Ok(file)
    }

    fn list(&self, folder: &str) -> Result<Vec<String>> {
        let mut names = self.call(0, self.folder.list(folder))?;
        names.retain(|name| !is_stray(name));
        names.sort_unstable();
        Ok(names)
    }

    fn delete(&self, names: &[String]) -> Result<()> {
        names.iter().try_for_each(|name| self.call(0, self.folder.delete(name)))
    }

    fn claim(&self) -> Result<()> {
        // `open` accepts only a folder that already is a backup target.
        Ok(())
    }

    fn reclaim(&self) -> Result<()> {
        let leftovers: Vec<String> =
            self.list("tmp")?.iter().map(|name| format!("tmp/{name}")).collect();
        self.delete(&leftovers)
    }
}
