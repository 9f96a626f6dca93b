//! Files that are sent in pieces, over connections that break: what came stays in a folder of
//! the volume until the file is whole, also over a restart. The protocol is in
//! `routes.rs`.
//!
//! `uploads/ID/` has `about.json`, `data`, and `synced`: how much of `data` is on the disk for
//! sure. After a restart only that counts.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::api::auth::Access;
use crate::protocol::failure::{ErrorCode, Failure};
use crate::protocol::handler::{Expected, Handler, Written};
use crate::runtime::{Room, replace_file};

/// The newest format of `about.json`.
const FORMAT: u32 = 1;
/// Uploads that wait to be gone on with; more are refused.
const MAX_UPLOADS: usize = 64;
/// How long one waits for its next piece.
const EXPIRY: Duration = Duration::from_hours(24);
/// Of a piece, so much is at most sent again after a restart, in bytes.
const SYNC_EVERY: u64 = 64 << 20;
/// Bytes of a read when a whole file goes into the tree.
const READ_BYTES: usize = 1 << 20;

/// `about.json`: what is to become of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct UploadInfo {
    format: u32,
    /// From the volume's root.
    pub path: Vec<u8>,
    /// In bytes.
    pub length: u64,
    /// What may stand there.
    pub expected: Expected,
}

impl UploadInfo {
    pub fn new(path: Vec<u8>, length: u64, expected: Expected) -> Self {
        Self { format: FORMAT, path, length, expected }
    }
}

/// How far an upload is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct UploadProgress {
    /// Bytes that are here.
    pub received: u64,
    /// Bytes in all.
    pub length: u64,
    /// When it is given up.
    pub expires: SystemTime,
}

/// All of a volume.
pub(crate) struct UploadStore {
    dir: PathBuf,
    /// Those that a connection writes to.
    busy: Mutex<HashSet<String>>,
}

fn not_found(id: &str) -> Failure {
    let text = format!("there is no upload {id}: it is done, was given up, or never was");
    Failure::new(ErrorCode::NotFound, text)
}

fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::new(ErrorCode::Failed, error.to_string())
}

fn write_new(path: &Path, data: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(data)?;
    file.sync_all()
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

fn about(folder: &Path) -> io::Result<UploadInfo> {
    let about: UploadInfo = serde_json::from_slice(&fs::read(folder.join("about.json"))?)?;
    if about.format > FORMAT {
        let text = format!("{} was begun by a newer cairn: use that one", folder.display());
        return Err(io::Error::new(ErrorKind::InvalidData, text));
    }
    Ok(about)
}

/// Bytes that are on the disk, and since when.
fn synced(folder: &Path) -> io::Result<(u64, SystemTime)> {
    let path = folder.join("synced");
    let bytes = fs::read(&path)?;
    let since = fs::metadata(&path)?.modified()?;
    let bytes: [u8; 8] = bytes.try_into().map_err(|_| {
        io::Error::new(ErrorKind::InvalidData, format!("{} is damaged", path.display()))
    })?;
    Ok((u64::from_le_bytes(bytes), since))
}

impl UploadStore {
    /// In a folder that comes to be with the first one.
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, busy: Mutex::default() }
    }

    /// Its folder, and its id as we write it: one can be written in several ways, and nothing
    /// else becomes a path.
    fn folder(&self, id: &str) -> Result<(PathBuf, String), Failure> {
        let id = uuid::Uuid::parse_str(id).map_err(|_| not_found(id))?.to_string();
        let folder = self.dir.join(&id);
        if folder.is_dir() { Ok((folder, id)) } else { Err(not_found(&id)) }
    }

    /// Keeps other connections away from one.
    fn lock(&self, id: String) -> Result<UploadLock<'_>, Failure> {
        if self.busy.lock().insert(id.clone()) {
            return Ok(UploadLock { busy: &self.busy, id });
        }
        let text = "another connection still sends it: ask again in a moment";
        Err(Failure::new(ErrorCode::Busy, text))
    }

    /// Gives up what nobody went on with; how many are left.
    fn remove_expired(&self) -> io::Result<usize> {
        let entries = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(0),
            entries => entries?,
        };
        let mut left = 0;
        for entry in entries {
            let folder = entry?.path();
            let id = folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let late =
                |(_, since): (u64, SystemTime)| since.elapsed().is_ok_and(|age| age > EXPIRY);
            // What cannot be read was never begun, or is of no use.
            if !self.busy.lock().contains(&id) && synced(&folder).map_or(true, late) {
                fs::remove_dir_all(&folder)?;
            } else {
                left += 1;
            }
        }
        Ok(left)
    }

    /// Begins one; its id.
    ///
    /// # Errors
    /// `Busy` when there are too many or no room.
    pub fn begin(&self, about: &UploadInfo) -> Result<String, Failure> {
        let busy = |text: String| Err(Failure::new(ErrorCode::Busy, text));
        if self.remove_expired().map_err(failed)? >= MAX_UPLOADS {
            return busy(format!("{MAX_UPLOADS} files are being sent already: end one of them"));
        }
        fs::create_dir_all(&self.dir).map_err(failed)?;
        let room = Room::at(&self.dir).map_err(failed)?.available;
        if about.length > room {
            let length = about.length;
            return busy(format!("it has {length} bytes, and there is room for {room}"));
        }
        let id = uuid::Uuid::new_v4().to_string();
        let folder = self.dir.join(&id);
        // A sweep would take it for what was never begun.
        let _lock = self.lock(id.clone())?;
        let made = || {
            fs::create_dir(&folder)?;
            write_new(&folder.join("about.json"), &serde_json::to_vec(about)?)?;
            write_new(&folder.join("data"), &[])?;
            write_new(&folder.join("synced"), &0u64.to_le_bytes())?;
            sync_dir(&folder)?;
            sync_dir(&self.dir)
        };
        made().map_err(failed)?;
        Ok(id)
    }

    /// How far one is.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn offset(&self, id: &str) -> Result<UploadProgress, Failure> {
        let (folder, _) = self.folder(id)?;
        let (received, since) = synced(&folder).map_err(failed)?;
        let length = about(&folder).map_err(failed)?.length;
        Ok(UploadProgress { received, length, expires: since + EXPIRY })
    }

    /// Takes one, to go on with it from `offset`.
    ///
    /// # Errors
    /// `NotFound`; `Busy` while another connection has it, or when it is elsewhere.
    pub fn take(&self, id: &str, offset: u64) -> Result<ActiveUpload<'_>, Failure> {
        let lock = self.lock(self.folder(id)?.1)?;
        // Another connection may have ended it just now.
        let (folder, _) = self.folder(id)?;
        let (received, _) = synced(&folder).map_err(failed)?;
        let about = about(&folder).map_err(failed)?;
        if received != offset {
            let text = format!("{received} bytes of it are here, not {offset}: go on from there");
            return Err(Failure::new(ErrorCode::Busy, text));
        }
        let mut data = File::options().read(true).write(true).open(folder.join("data"));
        if let Ok(data) = &mut data {
            // What came after the last word of a life before this one.
            data.set_len(received).and_then(|()| data.seek(SeekFrom::End(0))).map_err(failed)?;
        }
        Ok(ActiveUpload {
            _lock: lock,
            folder,
            data: data.map_err(failed)?,
            about,
            received,
            synced: received,
        })
    }

    /// Gives one up.
    ///
    /// # Errors
    /// `NotFound`; `Busy` while a connection has it.
    pub fn forget(&self, id: &str) -> Result<(), Failure> {
        let (folder, id) = self.folder(id)?;
        let _lock = self.lock(id)?;
        fs::remove_dir_all(folder).map_err(failed)
    }
}

struct UploadLock<'u> {
    busy: &'u Mutex<HashSet<String>>,
    id: String,
}

impl Drop for UploadLock<'_> {
    fn drop(&mut self) {
        self.busy.lock().remove(&self.id);
    }
}

/// One that a connection writes to.
pub(crate) struct ActiveUpload<'u> {
    _lock: UploadLock<'u>,
    folder: PathBuf,
    data: File,
    about: UploadInfo,
    received: u64,
    synced: u64,
}

impl ActiveUpload<'_> {
    /// Its next bytes.
    ///
    /// # Errors
    /// `Usage` for more than it was to have; of the disk.
    pub fn write(&mut self, data: &[u8]) -> Result<(), Failure> {
        let received = self.received + data.len() as u64;
        if received > self.about.length {
            let text = format!("it was to have {} bytes, and more came", self.about.length);
            return Err(Failure::new(ErrorCode::Usage, text));
        }
        self.data.write_all(data).map_err(failed)?;
        self.received = received;
        if self.received - self.synced >= SYNC_EVERY { self.sync() } else { Ok(()) }
    }

    /// What came is here for sure; the last byte not before the file is in the tree: who is told
    /// that all is here takes it for done, and a crash may come between.
    ///
    /// # Errors
    /// Of the disk.
    pub fn sync(&mut self) -> Result<(), Failure> {
        let sure = self.received.min(self.about.length.saturating_sub(1));
        let said = || {
            self.data.sync_data()?;
            replace_file(&self.folder.join("synced"), &sure.to_le_bytes(), 0o600)
        };
        said().map_err(failed)?;
        self.synced = self.received;
        Ok(())
    }

    /// Bytes that are here.
    pub fn received(&self) -> u64 {
        self.received
    }

    /// Whether nothing is missing.
    pub fn is_complete(&self) -> bool {
        self.received == self.about.length
    }

    /// Puts it into the tree. When that fails it stays, and its last byte is asked for again.
    ///
    /// # Errors
    /// Those of [`Handler::upload`].
    pub fn finish(mut self, handler: &dyn Handler, access: &Access) -> Result<Written, Failure> {
        let ended = self.put(handler, access);
        // With fewer copies than its policy waits for, the file is there all the same.
        let is_there = match &ended {
            Ok(_) => true,
            Err(failure) => failure.code == ErrorCode::Degraded,
        };
        if (is_there || self.about.length == 0)
            && let Err(error) = fs::remove_dir_all(&self.folder)
        {
            tracing::warn!(%error, "what was sent is kept beside the tree for a day");
        }
        ended
    }

    fn put(&mut self, handler: &dyn Handler, access: &Access) -> Result<Written, Failure> {
        let mut upload = handler.upload(&self.about.path, self.about.expected.clone(), access)?;
        self.data.rewind().map_err(failed)?;
        let mut piece = vec![0; READ_BYTES];
        loop {
            match self.data.read(&mut piece).map_err(failed)? {
                0 => return upload.finish(),
                len => upload.write(&piece[..len])?,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_came_is_gone_on_with_after_a_restart_and_what_is_too_much_refused() {
        let dir = tempfile::tempdir().unwrap();
        let uploads = || UploadStore::new(dir.path().join("uploads"));
        let about = UploadInfo::new(b"d/\xff".to_vec(), 10, Expected::Nothing);
        let first = uploads();
        let id = first.begin(&about).unwrap();
        let mut upload = first.take(&id, 0).unwrap();
        upload.write(b"abcd").unwrap();
        assert!(first.take(&id, 0).is_err_and(|error| error.code == ErrorCode::Busy));
        upload.sync().unwrap();
        // Lost with the power.
        upload.write(b"ef").unwrap();
        drop(upload);
        let second = uploads();
        let offset = second.offset(&id).unwrap();
        assert_eq!((offset.received, offset.length), (4, 10));
        assert!(second.take(&id, 6).is_err_and(|error| error.message.contains("4 bytes")));
        let mut upload = second.take(&id, 4).unwrap();
        assert!(upload.write(b"1234567").is_err_and(|error| error.code == ErrorCode::Usage));
        upload.write(b"123456").unwrap();
        assert!(upload.is_complete());
        assert_eq!(fs::read(upload.folder.join("data")).unwrap(), b"abcd123456");
        upload.sync().unwrap();
        let otherwise = id.to_uppercase().replace('-', "");
        assert!(second.take(&otherwise, 9).is_err_and(|error| error.code == ErrorCode::Busy));
        // It dies before the file is in the tree: nobody is told that all is done.
        drop(upload);
        assert_eq!(second.offset(&id).unwrap().received, 9);
        second.forget(&id).unwrap();
        assert!(second.offset(&id).is_err_and(|error| error.code == ErrorCode::NotFound));
    }

    #[test]
    fn ids_are_no_paths_and_what_is_late_or_too_many_goes() {
        let dir = tempfile::tempdir().unwrap();
        let uploads = UploadStore::new(dir.path().join("uploads"));
        let about = UploadInfo::new(b"a".to_vec(), 1, Expected::Whatever);
        assert!(uploads.offset("../..").is_err_and(|error| error.code == ErrorCode::NotFound));
        let ids: Vec<String> = (0..MAX_UPLOADS).map(|_| uploads.begin(&about).unwrap()).collect();
        assert!(uploads.begin(&about).is_err_and(|error| error.code == ErrorCode::Busy));
        let old = File::open(uploads.dir.join(&ids[0]).join("synced")).unwrap();
        old.set_modified(SystemTime::now() - EXPIRY * 2).unwrap();
        uploads.begin(&about).unwrap();
        assert!(uploads.offset(&ids[0]).is_err());
        assert!(uploads.offset(&ids[1]).is_ok());
        let huge = UploadInfo::new(b"a".to_vec(), u64::MAX, Expected::Whatever);
        uploads.forget(&ids[1]).unwrap();
        assert!(uploads.begin(&huge).is_err_and(|error| error.message.contains("room")));
    }

    #[test]
    fn what_older_versions_began_is_read() {
        let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/golden/upload-1.json");
        let about: UploadInfo = serde_json::from_slice(&fs::read(golden).unwrap()).unwrap();
        let tags = vec!["\"2-17-5\"".to_owned()];
        assert_eq!(about, UploadInfo::new(b"d/file".to_vec(), 5, Expected::Tagged(tags)));
    }
}
