//! The journal of a directory backend, with one file per segment in `journal/`.
//!
//! A segment is opened by name for each write, so that no write is acknowledged after its file was
//! removed.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::runtime::failpoint;
use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use super::backend::DirBackend;
use super::errno::errno_of;
use super::root::{Root, entries, flush, make_dir, open_dir};
use crate::error::Result;
use crate::journal::{FOLDER, JournalMode, JournalStore};

/// The maximum size of one write call. After a larger write, the kernel caches the segment in large
/// folios, which every append and flush would then have to walk.
const WRITE_BYTES: usize = 32 << 10;
/// If the first write to a segment has this size, its padding is left as a hole. For appends that
/// are as large, writing the zeros would cost more than allocating the space.
const SPARSE_FROM_BYTES: usize = 256 << 10;
/// The unit in which a segment with bad sectors is read.
const SECTOR_BYTES: usize = 4096;

/// Maps a missing file to `None`.
fn none_if_missing<T>(result: Result<T, Errno>) -> Result<Option<T>, Errno> {
    match result {
        Err(Errno::NOENT) => Ok(None),
        result => result.map(Some),
    }
}

fn open_segment(root: &Root, name: &str, flags: OFlags) -> Result<File, Errno> {
    let flags = flags | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    let path = format!("{FOLDER}/{name}");
    rustix::fs::openat(&root.dir, path, flags, Mode::RUSR | Mode::WUSR).map(File::from)
}

fn open_folder(root: &Root) -> Result<Option<OwnedFd>, Errno> {
    none_if_missing(open_dir(&root.dir, FOLDER))
}

/// Creates the journal's folder durably, unless this process has done so.
fn create_folder(root: &Root) -> Result<(), Errno> {
    let mut is_durable = root.is_journal_folder_durable.lock();
    if make_dir(&root.dir, FOLDER)? || !*is_durable {
        *is_durable = false;
        root.sync.dir(&root.dir)?;
        *is_durable = true;
    }
    Ok(())
}

/// Creates a segment durably. Returns `false` if it already exists.
fn create(root: &Root, name: &str, data: &[u8]) -> Result<bool, Errno> {
    create_folder(root)?;
    let file = match open_segment(root, name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL) {
        Err(Errno::EXIST) => return Ok(false),
        file => file?,
    };
    failpoint::reach("backend.journal.created");

    let dir = open_dir(&root.dir, FOLDER)?;
    let result = write_and_close(file, data).and_then(|()| root.sync.dir(&dir));
    if let Err(errno) = result {
        // A retry must not mistake this file for a durable one.
        rustix::fs::unlinkat(&dir, name, AtFlags::empty())?;
        return Err(errno);
    }
    Ok(true)
}

/// Writes the content of a new segment, syncs it, and closes the file.
fn write_and_close(mut file: File, data: &[u8]) -> Result<(), Errno> {
    let last_used = data.chunks(SECTOR_BYTES).rposition(|part| part != [0; SECTOR_BYTES]);
    let used = last_used.map_or(0, |last| data.len().min((last + 1) * SECTOR_BYTES));
    let written = if used < SPARSE_FROM_BYTES { data } else { &data[..used] };
    for part in written.chunks(WRITE_BYTES) {
        file.write_all(part).map_err(|error| errno_of(&error))?;
    }
    if written.len() < data.len() {
        rustix::fs::ftruncate(&file, data.len() as u64)?;
    }
    file.sync_all().map_err(|error| errno_of(&error))?;
    flush(&file)
}

/// Writes `data` at `offset` and syncs it. Returns `false` if the segment `successor` exists,
/// before or after the write: the journal then continues there, and `name` is no longer its end.
fn append(
    root: &Root,
    name: &str,
    offset: u64,
    data: &[u8],
    successor: &str,
) -> Result<bool, Errno> {
    let is_last =
        || none_if_missing(open_segment(root, successor, OFlags::PATH)).map(|file| file.is_none());
    if !is_last()? {
        return Ok(false);
    }

    let file = open_segment(root, name, OFlags::WRONLY)?;
    file.write_all_at(data, offset).map_err(|error| errno_of(&error))?;
    failpoint::reach("backend.journal.appended");
    rustix::fs::fdatasync(&file)?;
    is_last()
}

/// Reads up to `len` bytes from the start of a segment. Returns `None` if it does not exist.
fn read(root: &Root, name: &str, len: u64) -> Result<Option<Bytes>, Errno> {
    let Some(file) = none_if_missing(open_segment(root, name, OFlags::RDONLY))? else {
        return Ok(None);
    };
    let mut data = Vec::new();
    match (&file).take(len).read_to_end(&mut data).map_err(|error| errno_of(&error)) {
        Ok(_) => Ok(Some(data.into())),
        Err(errno) if root.is_bad_sector(errno) => read_by_sector(root, &file, len).map(Some),
        Err(errno) => Err(errno),
    }
}

/// Reads a segment that has bad sectors. Each bad sector is returned as damaged data rather than as
/// zeros, because zeros would mark the end of the segment.
fn read_by_sector(root: &Root, file: &File, len: u64) -> Result<Bytes, Errno> {
    let file_len = file.metadata().map_err(|error| errno_of(&error))?.len();
    let mut data = vec![0; len.min(file_len) as usize];
    for (index, sector) in data.chunks_mut(SECTOR_BYTES).enumerate() {
        let offset = (index * SECTOR_BYTES) as u64;
        match file.read_exact_at(sector, offset).map_err(|error| errno_of(&error)) {
            Err(errno) if root.is_bad_sector(errno) => sector.fill(u8::MAX),
            result => result?,
        }
    }
    Ok(data.into())
}

/// Returns the name and size of each segment, sorted by name.
fn list(root: &Root) -> Result<Vec<(String, u64)>, Errno> {
    let Some(dir) = open_folder(root)? else { return Ok(Vec::new()) };
    let mut segments = Vec::new();
    for name in entries(&dir)? {
        let stat = none_if_missing(rustix::fs::statat(&dir, &name, AtFlags::SYMLINK_NOFOLLOW))?;
        if let Some(stat) = stat
            && FileType::from_raw_mode(stat.st_mode).is_file()
        {
            segments.push((name, stat.st_size.cast_unsigned()));
        }
    }
    Ok(segments)
}

/// Deletes segments without syncing the directory. A segment that reappears after a crash is
/// obsolete, and is deleted again.
fn delete(root: &Root, names: &[String]) -> Result<(), Errno> {
    let Some(dir) = open_folder(root)? else { return Ok(()) };
    for name in names {
        none_if_missing(rustix::fs::unlinkat(&dir, name, AtFlags::empty()))?;
    }
    Ok(())
}

impl DirBackend {
    /// Runs `work` on a blocking thread, after checking the root. `action` is for error messages.
    async fn run_in_journal<T: Send + 'static>(
        &self,
        action: &'static str,
        work: impl FnOnce(&Root) -> Result<T, Errno> + Send + 'static,
    ) -> Result<T> {
        self.run(move |blocks| {
            let root = &blocks.root_dir;
            root.check()?;
            work(root).map_err(|errno| root.fail(&format!("{action} the journal in"), errno))
        })
        .await
    }
}

#[async_trait]
impl JournalStore for DirBackend {
    /// Appending relies on seeing a successor segment as soon as it exists. A network filesystem
    /// may serve stale lookups, so only a local one is appended to.
    fn mode(&self) -> JournalMode {
        if self.blocks.root_dir.is_local { JournalMode::Append } else { JournalMode::Overwrite }
    }

    async fn create_segment(&self, name: &str, data: Bytes) -> Result<bool> {
        self.refuse_writes()?;
        let name = name.to_owned();
        self.run_in_journal("write", move |root| create(root, &name, &data)).await
    }

    async fn append_to_segment(
        &self,
        name: &str,
        offset: u64,
        data: Bytes,
        successor: &str,
    ) -> Result<bool> {
        self.refuse_writes()?;
        let name = name.to_owned();
        let successor = successor.to_owned();
        self.run_in_journal("write", move |root| append(root, &name, offset, &data, &successor))
            .await
    }

    async fn read_segment(&self, name: &str, len: u64) -> Result<Option<Bytes>> {
        let name = name.to_owned();
        self.run_in_journal("read", move |root| read(root, &name, len)).await
    }

    async fn list_segments(&self) -> Result<Vec<(String, u64)>> {
        self.run_in_journal("list", list).await
    }

    async fn delete_segments(&self, names: &[String]) -> Result<()> {
        self.refuse_writes()?;
        let names = names.to_vec();
        self.run_in_journal("trim", move |root| delete(root, &names)).await
    }
}
