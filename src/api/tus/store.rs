//! On-disk staging for resumable uploads. Received data stays in the volume directory until the
//! file is complete, and survives restarts. The protocol is in `routes.rs`.
//!
//! `uploads/ID/` contains `about.json`, `data` and `synced`, which records the durable length of
//! `data`. A resumed upload discards any bytes beyond that length. A finished upload loses its
//! `data` but is remembered, for a client that missed the last response.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use cairnfs_base::runtime::{DiskSpace, if_exists, replace_file};
use cairnfs_base::types::error::{Error, ErrorCode, Result, usage};
use cairnfs_volume::protocol::handler::{Expected, Handler, Written};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::api::auth::Access;

/// Current format version of `about.json`.
const FORMAT: u32 = 1;
/// Maximum number of incomplete uploads. Further uploads are rejected.
const MAX_UPLOADS: usize = 64;
/// Maximum number of finished uploads that are remembered. The oldest are forgotten first.
const MAX_FINISHED: usize = 256;
/// Idle time after which an upload expires.
const EXPIRY: Duration = Duration::from_hours(24);
/// Bytes between syncs, which bounds the data that must be sent again after a crash.
const SYNC_EVERY_BYTES: u64 = 64 << 20;
/// Buffer size for copying a completed upload into the filesystem.
const COPY_BUFFER_BYTES: usize = 1 << 20;

/// The contents of `about.json`: the destination and size of an upload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct UploadInfo {
    format: u32,
    /// Destination path, relative to the volume root.
    pub path: Vec<u8>,
    /// Total length in bytes.
    pub length: u64,
    /// Precondition on any existing file at `path`.
    pub expected: Expected,
}

impl UploadInfo {
    pub fn new(path: Vec<u8>, length: u64, expected: Expected) -> Self {
        Self { format: FORMAT, path, length, expected }
    }
}

/// The progress of an upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct UploadProgress {
    /// Bytes stored durably.
    pub received: u64,
    /// Total length in bytes.
    pub length: u64,
    /// Time at which the upload expires.
    pub expires: SystemTime,
}

/// The incomplete uploads of a volume.
pub(crate) struct UploadStore {
    dir: PathBuf,
    /// IDs of the uploads that a connection has locked.
    locked_ids: Mutex<HashSet<String>>,
}

fn not_found(id: &str) -> Error {
    let text = format!("upload {id} not found: it may have finished, expired or been deleted");
    Error::new(ErrorCode::NotFound, text)
}

fn storage_error(error: impl std::fmt::Display) -> Error {
    Error::new(ErrorCode::Failed, error.to_string())
}

fn write_synced(path: &Path, data: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(data)?;
    file.sync_all()
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Removes an upload, which a concurrent request may be removing too.
fn remove_if_present(folder: &Path) -> io::Result<()> {
    if_exists(fs::remove_dir_all(folder)).map(drop)
}

fn read_info(folder: &Path) -> io::Result<UploadInfo> {
    let info: UploadInfo = serde_json::from_slice(&fs::read(folder.join("about.json"))?)?;
    if info.format > FORMAT {
        let text = format!("{} was created by a newer cairn; use that version", folder.display());
        return Err(io::Error::new(ErrorKind::InvalidData, text));
    }
    Ok(info)
}

/// The state that the `synced` file of an upload records.
#[derive(Clone, Copy)]
struct SyncRecord {
    /// The durable length of `data`.
    length: u64,
    /// The time of the last sync.
    time: SystemTime,
}

impl SyncRecord {
    fn is_expired(self) -> bool {
        self.time.elapsed().is_ok_and(|age| age > EXPIRY)
    }
}

/// The directory of an existing upload.
struct UploadDir {
    path: PathBuf,
    /// The upload's ID in its canonical spelling.
    id: String,
}

/// A finished upload that is still remembered. The derived order puts the oldest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FinishedUpload {
    last_sync: Option<SystemTime>,
    folder: PathBuf,
}

fn read_sync_record(folder: &Path) -> io::Result<SyncRecord> {
    let path = folder.join("synced");
    let bytes = fs::read(&path)?;
    let time = fs::metadata(&path)?.modified()?;
    let bytes: [u8; 8] = bytes.try_into().map_err(|_| {
        io::Error::new(ErrorKind::InvalidData, format!("{} is damaged", path.display()))
    })?;
    Ok(SyncRecord { length: u64::from_le_bytes(bytes), time })
}

/// Returns whether `error` shows that a record is lost, and not only that one read has failed.
fn is_missing_or_damaged(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::InvalidData)
}

/// Atomically records the durable `length` of an upload's data.
fn write_sync_record(folder: &Path, length: u64) -> io::Result<()> {
    const OWNER_READ_WRITE: u32 = 0o600;
    replace_file(&folder.join("synced"), &length.to_le_bytes(), OWNER_READ_WRITE)
}

impl UploadStore {
    /// Creates a store in `dir`. The directory is created with the first upload.
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, locked_ids: Mutex::default() }
    }

    /// Returns an upload's directory and canonical ID. Parsing the ID as a UUID unifies its
    /// different spellings and prevents path traversal.
    fn locate(&self, id: &str) -> Result<UploadDir> {
        let id = uuid::Uuid::parse_str(id).map_err(|_| not_found(id))?.to_string();
        let path = self.dir.join(&id);
        if path.is_dir() { Ok(UploadDir { path, id }) } else { Err(not_found(&id)) }
    }

    /// Locks an upload against other connections.
    fn lock(&self, id: String) -> Result<UploadLock<'_>> {
        if self.locked_ids.lock().insert(id.clone()) {
            return Ok(UploadLock { locked_ids: &self.locked_ids, id });
        }
        let text = "the upload is in use by another connection; retry shortly";
        Err(Error::new(ErrorCode::Busy, text))
    }

    /// Removes the expired uploads, and the oldest finished ones beyond [`MAX_FINISHED`]. Returns
    /// the number of unfinished uploads.
    fn remove_expired(&self) -> io::Result<usize> {
        let Some(entries) = if_exists(fs::read_dir(&self.dir))? else { return Ok(0) };
        let mut unfinished = 0;
        let mut finished = Vec::new();
        for entry in entries {
            let folder = entry?.path();
            let id = folder.file_name().unwrap_or_default().to_string_lossy().into_owned();

            // The record is read under the lock, so that no connection takes the upload between the
            // two observations.
            let locked_ids = self.locked_ids.lock();
            let is_locked = locked_ids.contains(&id);
            let record = read_sync_record(&folder);
            drop(locked_ids);

            let state = match record {
                Ok(record) => Some(record),
                Err(error) if is_missing_or_damaged(&error) => None,
                // The upload may be intact, so it is kept.
                Err(error) => {
                    tracing::warn!(%error, id, "cannot read the state of an upload");
                    unfinished += 1;
                    continue;
                }
            };

            // An upload without a valid record cannot be resumed, so it is removed too.
            if !is_locked && state.is_none_or(SyncRecord::is_expired) {
                remove_if_present(&folder)?;
            } else if is_locked || folder.join("data").exists() {
                unfinished += 1;
            } else {
                let last_sync = state.map(|record| record.time);
                finished.push(FinishedUpload { last_sync, folder });
            }
        }

        finished.sort_unstable();
        for upload in finished.iter().rev().skip(MAX_FINISHED) {
            remove_if_present(&upload.folder)?;
        }
        Ok(unfinished)
    }

    /// Creates an upload and returns its ID.
    ///
    /// # Errors
    /// Returns `Busy` if there are too many uploads or too little free space.
    pub fn create(&self, info: &UploadInfo) -> Result<String> {
        let busy = |text: String| Err(Error::new(ErrorCode::Busy, text));
        if self.remove_expired().map_err(storage_error)? >= MAX_UPLOADS {
            return busy(format!("{MAX_UPLOADS} uploads are in progress; finish or delete one"));
        }

        fs::create_dir_all(&self.dir).map_err(storage_error)?;
        let free = DiskSpace::at(&self.dir).map_err(storage_error)?.available;
        if info.length > free {
            let length = info.length;
            return busy(format!("the upload needs {length} bytes, but only {free} are available"));
        }

        let id = uuid::Uuid::new_v4().to_string();
        let folder = self.dir.join(&id);

        // The lock stops a concurrent sweep from removing the half-created directory.
        let _lock = self.lock(id.clone())?;
        let create_files = || {
            fs::create_dir(&folder)?;
            write_synced(&folder.join("about.json"), &serde_json::to_vec(info)?)?;
            write_synced(&folder.join("data"), &[])?;
            write_synced(&folder.join("synced"), &0u64.to_le_bytes())?;
            sync_dir(&folder)?;
            sync_dir(&self.dir)
        };
        create_files().map_err(storage_error)?;
        Ok(id)
    }

    /// Returns the progress of an upload.
    ///
    /// # Errors
    /// Returns `NotFound` for an unknown ID.
    pub fn progress(&self, id: &str) -> Result<UploadProgress> {
        let folder = self.locate(id)?.path;
        let synced = read_sync_record(&folder).map_err(storage_error)?;
        let length = read_info(&folder).map_err(storage_error)?.length;
        Ok(UploadProgress { received: synced.length, length, expires: synced.time + EXPIRY })
    }

    /// Locks an upload and opens it for appending at `offset`.
    ///
    /// # Errors
    /// Returns `NotFound` for an unknown ID, and `Busy` if another connection holds the upload or
    /// `offset` is not its durable length.
    pub fn resume(&self, id: &str, offset: u64) -> Result<ActiveUpload<'_>> {
        let lock = self.lock(self.locate(id)?.id)?;
        // Check again: another connection may have finished it before the lock was taken.
        let folder = self.locate(id)?.path;
        let received = read_sync_record(&folder).map_err(storage_error)?.length;
        let info = read_info(&folder).map_err(storage_error)?;
        if !folder.join("data").exists() {
            return Err(Error::new(ErrorCode::Busy, "the upload has already finished"));
        }
        if received != offset {
            let text =
                format!("wrong offset {offset}: {received} bytes were received; resume from there");
            return Err(Error::new(ErrorCode::Busy, text));
        }

        let mut data = File::options()
            .read(true)
            .write(true)
            .open(folder.join("data"))
            .map_err(storage_error)?;
        // Discard bytes written after the last recorded sync.
        data.set_len(received).map_err(storage_error)?;
        data.seek(SeekFrom::End(0)).map_err(storage_error)?;

        Ok(ActiveUpload { _lock: lock, folder, data, info, received, synced: received })
    }

    /// Deletes an upload.
    ///
    /// # Errors
    /// Returns `NotFound` for an unknown ID, and `Busy` if a connection holds the upload.
    pub fn delete(&self, id: &str) -> Result<()> {
        let UploadDir { path, id } = self.locate(id)?;
        let _lock = self.lock(id)?;
        fs::remove_dir_all(path).map_err(storage_error)
    }
}

/// Exclusive access to one upload, which ends when this is dropped.
struct UploadLock<'u> {
    locked_ids: &'u Mutex<HashSet<String>>,
    id: String,
}

impl Drop for UploadLock<'_> {
    fn drop(&mut self) {
        let was_locked = self.locked_ids.lock().remove(&self.id);
        debug_assert!(was_locked, "the upload was unlocked twice");
    }
}

/// A locked upload that one connection is writing to.
pub(crate) struct ActiveUpload<'u> {
    _lock: UploadLock<'u>,
    folder: PathBuf,
    data: File,
    info: UploadInfo,
    /// The length of `data`.
    received: u64,
    /// The length of `data` at its last sync.
    synced: u64,
}

impl ActiveUpload<'_> {
    /// Appends `data`, syncing every [`SYNC_EVERY_BYTES`] bytes.
    ///
    /// # Errors
    /// Returns `Usage` if the data exceeds the declared length. Also fails on I/O errors.
    pub fn write(&mut self, data: &[u8]) -> Result<()> {
        debug_assert!(self.synced <= self.received, "more bytes were synced than received");
        let received = self.received + data.len() as u64;
        if received > self.info.length {
            return Err(usage(format!(
                "the upload exceeds its declared {} bytes",
                self.info.length
            )));
        }

        self.data.write_all(data).map_err(storage_error)?;
        self.received = received;
        if self.received - self.synced >= SYNC_EVERY_BYTES { self.sync() } else { Ok(()) }
    }

    /// Makes the received bytes durable and records their length.
    ///
    /// The final byte is never recorded. A client treats a full offset as success, but a crash
    /// could still occur before the file is in the filesystem.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn sync(&mut self) -> Result<()> {
        let recorded = self.received.min(self.info.length.saturating_sub(1));
        self.data.sync_data().map_err(storage_error)?;
        write_sync_record(&self.folder, recorded).map_err(storage_error)?;
        self.synced = self.received;
        Ok(())
    }

    /// Returns the number of bytes received, including unsynced ones.
    pub fn received(&self) -> u64 {
        self.received
    }

    /// Returns whether all bytes have been received.
    pub fn is_complete(&self) -> bool {
        self.received == self.info.length
    }

    /// Copies the upload into the filesystem. On failure the upload is kept, and the client can
    /// retry by sending the last byte again.
    ///
    /// # Errors
    /// Returns the errors of [`Handler::upload`].
    pub fn finish(mut self, handler: &dyn Handler, access: &Access) -> Result<Written> {
        debug_assert!(self.is_complete(), "an incomplete upload was finished");
        let result = self.copy_into_volume(handler, access);
        // `Degraded` means that the file was created, with fewer copies than its policy requires.
        let is_created = match &result {
            Ok(_) => true,
            Err(failure) => failure.code == ErrorCode::Degraded,
        };
        let cleanup = if is_created {
            write_sync_record(&self.folder, self.info.length)
                .and_then(|()| fs::remove_file(self.folder.join("data")))
        } else if self.info.length == 0 {
            // An empty upload has no last byte to hold back, so if it were kept it would look
            // complete to the client.
            fs::remove_dir_all(&self.folder)
        } else {
            Ok(())
        };

        if let Err(error) = cleanup {
            tracing::warn!(%error, "cannot remove the staged upload; it expires in a day");
        }
        result
    }

    fn copy_into_volume(&mut self, handler: &dyn Handler, access: &Access) -> Result<Written> {
        let mut upload = handler.upload(&self.info.path, self.info.expected.clone(), access)?;
        self.data.rewind().map_err(storage_error)?;
        let mut buffer = vec![0; COPY_BUFFER_BYTES];
        loop {
            match self.data.read(&mut buffer).map_err(storage_error)? {
                0 => return upload.finish(),
                len => upload.write(&buffer[..len])?,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_resumes_after_restart_and_rejects_excess_data() {
        let dir = tempfile::tempdir().unwrap();
        let uploads = || UploadStore::new(dir.path().join("uploads"));
        let info = UploadInfo::new(b"d/\xff".to_vec(), 10, Expected::Nothing);
        let first = uploads();
        let id = first.create(&info).unwrap();
        let mut upload = first.resume(&id, 0).unwrap();
        upload.write(b"abcd").unwrap();
        assert!(first.resume(&id, 0).is_err_and(|error| error.code == ErrorCode::Busy));
        upload.sync().unwrap();

        // These bytes are never synced, as in a power failure.
        upload.write(b"ef").unwrap();
        drop(upload);

        let second = uploads();
        let progress = second.progress(&id).unwrap();
        assert_eq!((progress.received, progress.length), (4, 10));
        assert!(second.resume(&id, 6).is_err_and(|error| error.to_string().contains("4 bytes")));

        let mut upload = second.resume(&id, 4).unwrap();
        assert!(upload.write(b"1234567").is_err_and(|error| error.code == ErrorCode::Usage));
        upload.write(b"123456").unwrap();
        assert!(upload.is_complete());
        assert_eq!(fs::read(upload.folder.join("data")).unwrap(), b"abcd123456");
        upload.sync().unwrap();
        let respelled_id = id.to_uppercase().replace('-', "");
        assert!(second.resume(&respelled_id, 9).is_err_and(|error| error.code == ErrorCode::Busy));

        // After a crash before the file is created, the offset must not report completion.
        drop(upload);
        assert_eq!(second.progress(&id).unwrap().received, 9);
        second.delete(&id).unwrap();
        assert!(second.progress(&id).is_err_and(|error| error.code == ErrorCode::NotFound));
    }

    #[test]
    fn upload_store_enforces_ids_expiry_and_count() {
        let dir = tempfile::tempdir().unwrap();
        let uploads = UploadStore::new(dir.path().join("uploads"));
        let info = UploadInfo::new(b"a".to_vec(), 1, Expected::Whatever);
        assert!(uploads.progress("../..").is_err_and(|error| error.code == ErrorCode::NotFound));

        let ids: Vec<String> = (0..MAX_UPLOADS).map(|_| uploads.create(&info).unwrap()).collect();
        assert!(uploads.create(&info).is_err_and(|error| error.code == ErrorCode::Busy));

        let old = File::open(uploads.dir.join(&ids[0]).join("synced")).unwrap();
        old.set_modified(SystemTime::now() - EXPIRY * 2).unwrap();
        uploads.create(&info).unwrap();
        assert!(uploads.progress(&ids[0]).is_err());
        assert!(uploads.progress(&ids[1]).is_ok());

        let huge = UploadInfo::new(b"a".to_vec(), u64::MAX, Expected::Whatever);
        uploads.delete(&ids[1]).unwrap();
        assert!(
            uploads.create(&huge).is_err_and(|error| error.to_string().contains("are available"))
        );
    }

    #[test]
    fn read_error_does_not_remove_an_upload() {
        let dir = tempfile::tempdir().unwrap();
        let uploads = UploadStore::new(dir.path().join("uploads"));
        let info = UploadInfo::new(b"a".to_vec(), 1, Expected::Whatever);
        let id = uploads.create(&info).unwrap();

        // While a directory takes the record's place, reading it fails.
        let record = uploads.dir.join(&id).join("synced");
        let set_aside = dir.path().join("synced");
        fs::rename(&record, &set_aside).unwrap();
        fs::create_dir(&record).unwrap();
        assert_eq!(uploads.remove_expired().unwrap(), 1);

        fs::remove_dir(&record).unwrap();
        fs::rename(&set_aside, &record).unwrap();
        assert_eq!(uploads.progress(&id).unwrap().length, 1);
    }

    #[test]
    fn reads_uploads_of_older_versions() {
        let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/golden/upload-1.json");
        let info: UploadInfo = serde_json::from_slice(&fs::read(golden).unwrap()).unwrap();
        let tags = vec!["\"2-17-5\"".to_owned()];
        assert_eq!(info, UploadInfo::new(b"d/file".to_vec(), 5, Expected::Tagged(tags)));
    }
}
