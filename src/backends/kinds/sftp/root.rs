//! The remote root directory of a backend. Its marker tells a backend from an empty mount point.
//!
//! The layout is that of the directory backend, and so are the rules for durability: a file is
//! written in `tmp`, renamed into place, and counts as stored once its directory has been synced.
//! [`RemoteDir`] counts the renames into each directory, so that it can skip redundant syncs.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::SystemTime;

use cairnfs_base::types::{Timestamp, printable};
use parking_lot::Mutex;
use uuid::Uuid;

use super::connection::{Connection, DirEntry, MoveError, Temporary};
use super::error::{Failure, explain};
use super::pool::ConnectionPool;
use super::settings::SftpSettings;
use crate::error::{BackendError, ErrorKind, Result};
use crate::layout::plain_folder::SCRATCH_PREFIX;
use crate::marker::{
    MARKER, MARKER_MAX, Marker, MarkerCopy, SECOND_MARKER, either, is_lost, no_marker,
};

/// Entries allowed in a directory without a marker. They cover everything that an interrupted
/// initialization can leave behind.
const OWN_ENTRIES: [&str; 6] = ["blocks", "names", "tmp", "packs", "journal", "lost+found"];
/// Age in seconds at which a file in `tmp` is assumed to be left over from a crash.
const STALE_AGE_S: i64 = 24 * 3600;
/// A generic write `Failure` is attributed to a full disk if the free space is below the write's
/// size plus this many bytes.
const FREE_SPACE_MARGIN: u64 = 1 << 20;

/// The open remote directory of a backend.
pub(super) struct RemoteDir {
    pub pool: ConnectionPool,
    /// Path of the directory, as sent to the server.
    pub root: String,
    /// Whether the directory holds ordinary files that were copied there, instead of a backend's
    /// layout.
    pub is_plain_folder: bool,
    folder_states: Mutex<HashMap<String, FolderState>>,
}

/// Tracks whether a directory's entries are durable, as in the directory backend. A visible file
/// can still be lost in a power failure.
#[derive(Default)]
struct FolderState {
    /// The number of renames into the directory that have ended.
    renames: u64,
    /// The number of renames in progress. One that was cancelled stays counted, because the server
    /// may still carry it out after the next sync.
    renames_in_progress: u64,
    /// The value of `renames` that the last successful sync covers.
    synced_renames: Option<u64>,
    /// Set after a failed sync. Entries from that time may never reach the disk, and a second sync
    /// would not report the error.
    is_suspect: bool,
}

/// Checks that the server can store files safely. With `durable` (`durable=1` in the URL), a
/// server without fsync is accepted.
fn check_extensions(connection: &Connection, location: &str, durable: bool) -> Result<()> {
    let message = if !connection.extensions.posix_rename {
        format!(
            "{location}: the server lacks atomic rename (posix-rename@openssh.com). Use OpenSSH's \
             server or an rclone:// backend, or set read_only=1 to read the existing data"
        )
    } else if !connection.extensions.fsync && !durable {
        format!(
            "{location}: the server lacks fsync (fsync@openssh.com), so a power failure may lose the \
             last seconds of acknowledged writes. Set durable=1 in the URL to count its copies \
             anyway"
        )
    } else {
        return Ok(());
    };
    Err(BackendError::new(ErrorKind::Unsupported, message))
}

/// Returns the ID in the backend's marker. With `create` and `writable`, initializes the backend if
/// there is no marker.
pub(super) async fn open_or_create(
    settings: &SftpSettings,
    create: bool,
    writable: bool,
) -> Result<Uuid> {
    let location = &settings.location();
    let root = settings.folder();
    let fail = |action: &'static str| move |failure| explain(location, action, failure);
    // Connections are tied to the runtime that created them, so this one is not pooled.
    let connection = &Arc::new(Connection::connect(settings).await.map_err(fail("reach"))?);
    if writable {
        check_extensions(connection, location, settings.durable)?;
    }

    let id = match read_marker_id(connection, location, root).await? {
        Some(id) => id,
        None if create && writable => initialise(connection, location, root).await?,
        None => {
            return Err(no_marker(location, "mount its disk on the server if it is not mounted"));
        }
    };

    if writable {
        // A tool that copied the backend may have skipped empty directories.
        for folder in ["blocks", "names", "tmp"] {
            let path = format!("{root}/{folder}");
            connection.make_dir(&path).await.map_err(fail("create the folders of"))?;
        }
        connection.sync_dir(root).await.map_err(fail("sync"))?;
        remove_stale(connection, root).await.map_err(fail("clear `tmp` of"))?;
    }

    Ok(id)
}

/// Returns the ID in the marker, or `None` if there is no marker. The marker's second copy is read
/// if the first is missing or damaged.
async fn read_marker_id(
    connection: &Arc<Connection>,
    location: &str,
    root: &str,
) -> Result<Option<Uuid>> {
    let mut copy = read_marker_copy(connection, location, &format!("{root}/{MARKER}")).await;
    if is_lost(&copy) {
        let second_path = format!("{root}/{SECOND_MARKER}");
        copy = either(copy, read_marker_copy(connection, location, &second_path).await);
    }
    Ok(copy?.map(|marker| marker.id))
}

async fn read_marker_copy(connection: &Arc<Connection>, location: &str, path: &str) -> MarkerCopy {
    let whole_file = None;
    match connection.read(path, whole_file, MARKER_MAX as u64).await {
        Ok(Some(bytes)) => Marker::decode(&bytes, location).map(Some),
        Ok(None) => Ok(None),
        Err(failure) => Err(explain(location, "read the marker of", failure)),
    }
}

/// Durably creates the directory and any missing parents.
async fn create_path(connection: &Arc<Connection>, path: &str) -> Result<(), Failure> {
    let mut missing = Vec::new();
    let mut ancestor = path;
    while !ancestor.is_empty() && connection.lstat(ancestor).await?.is_none() {
        missing.push(ancestor);
        ancestor = ancestor.rsplit_once('/').map_or("", |(parent, _)| parent);
    }

    for path in missing.into_iter().rev() {
        connection.make_dir(path).await?;
        let parent = match path.rsplit_once('/') {
            Some(("", _)) => "/",
            Some((parent, _)) => parent,
            None => ".",
        };
        connection.sync_dir(parent).await?;
    }

    Ok(())
}

/// Initializes a backend in an empty directory, or completes an interrupted initialization. The
/// marker is written last.
async fn initialise(connection: &Arc<Connection>, location: &str, root: &str) -> Result<Uuid> {
    let fail = |failure| explain(location, "create a backend in", failure);
    create_path(connection, root).await.map_err(fail)?;
    let entries = connection.entries(root).await.map_err(fail)?.unwrap_or_default();
    let is_own = |name: &str| OWN_ENTRIES.contains(&name) || name.starts_with(SCRATCH_PREFIX);
    let foreign_entry = entries.iter().find(|entry| !is_own(&entry.name));
    if let Some(foreign) = foreign_entry {
        let message = format!(
            "{location} is not a backend and not empty (it contains `{}`): choose an empty or new \
             folder",
            printable(&foreign.name)
        );
        return Err(BackendError::new(ErrorKind::Invalid, message));
    }

    // A server that cannot sync a directory is refused before it gets a marker.
    connection.sync_dir(root).await.map_err(fail)?;
    let tmp = format!("{root}/tmp");
    connection.make_dir(&tmp).await.map_err(fail)?;
    let file = connection.write(&tmp, &Marker::new().encode()?).await.map_err(fail)?;
    let target = format!("{root}/{MARKER}");
    // Concurrent creators must agree on one ID: the second link fails, and its creator reads the
    // first marker. Without hard links, the last writer wins.
    if !connection.hard_link(file.path(), &target).await.map_err(fail)? {
        file.move_to(&target).await.map_err(|error| fail(error.failure))?;
    }

    connection.sync_dir(root).await.map_err(fail)?;
    read_marker_id(connection, location, root).await?.ok_or_else(|| {
        let message = format!("{location} does not return the {MARKER} that was just written");
        BackendError::new(ErrorKind::Unavailable, message)
    })
}

/// Removes files that a crash left in `tmp`. There is no way to check whether a file is in use, so
/// only files older than a day are removed.
async fn remove_stale(connection: &Arc<Connection>, root: &str) -> Result<(), Failure> {
    let tmp = format!("{root}/tmp");
    let now = Timestamp::from_system(SystemTime::now()).seconds;
    for DirEntry { name, attributes } in connection.entries(&tmp).await?.unwrap_or_default() {
        let is_old = attributes.mtime.is_some_and(|time| i64::from(time) + STALE_AGE_S < now);
        if is_old && attributes.file_type().is_file() {
            tracing::info!(name = printable(&name), "removing a temporary file left by a crash");
            connection.remove(&format!("{tmp}/{name}")).await?;
        }
    }
    Ok(())
}

impl RemoteDir {
    /// Creates the directory's client, which connects on first use.
    pub fn new(settings: SftpSettings, is_plain_folder: bool) -> Self {
        let root = settings.folder().to_owned();
        Self {
            pool: ConnectionPool::new(settings),
            root,
            is_plain_folder,
            folder_states: Mutex::default(),
        }
    }

    /// Returns the server's path for a path relative to the root.
    pub fn path(&self, relative: &str) -> String {
        format!("{}/{relative}", self.root)
    }

    /// Converts a failed write of `len` bytes to a backend error. If the server gave no cause,
    /// checks for a read-only or full filesystem.
    pub async fn explain_write(&self, failure: Failure, len: u64) -> BackendError {
        if failure.is_unexplained() {
            let probe =
                |connection: Arc<Connection>| async move { connection.disk(&self.root).await };
            match self.pool.run(probe).await {
                Ok(Some(disk)) if disk.is_read_only => {
                    let message = "its filesystem is mounted read-only there";
                    return BackendError::new(ErrorKind::ReadOnly, message);
                }
                Ok(Some(disk)) if disk.available < len.saturating_add(FREE_SPACE_MARGIN) => {
                    let message = "its disk is full: free space there, or add a backend";
                    return BackendError::new(ErrorKind::Full, message);
                }
                Ok(_) => {}
                Err(failure) => tracing::debug!(%failure, "cannot query the remote free space"),
            }
        }

        failure.into()
    }

    /// Renames `file` to `file_name` in `folder`, creating the directory if needed. The rename is
    /// not durable until the directory is synced.
    pub async fn publish(
        &self,
        connection: &Arc<Connection>,
        file: Temporary,
        folder: &str,
        file_name: &str,
    ) -> Result<(), Failure> {
        let path = self.path(&format!("{folder}/{file_name}"));
        self.folder_states.lock().entry(folder.to_owned()).or_default().renames_in_progress += 1;
        let moved = match file.move_to(&path).await {
            Err(MoveError { file, failure }) if failure.is_missing() => {
                match create_path(connection, &self.path(folder)).await {
                    Ok(()) => file.move_to(&path).await.map_err(|error| error.failure),
                    Err(failure) => Err(failure),
                }
            }
            other => other.map_err(|error| error.failure),
        };

        let mut folder_states = self.folder_states.lock();
        let state = folder_states.entry(folder.to_owned()).or_default();
        debug_assert!(state.renames_in_progress > 0, "a rename ended that had not begun");
        state.renames_in_progress -= 1;
        state.renames += 1;
        moved
    }

    /// Syncs a directory, unless it has had no renames since its last sync.
    pub async fn sync(&self, connection: &Arc<Connection>, folder: &str) -> Result<(), Failure> {
        let renames = {
            let mut folder_states = self.folder_states.lock();
            let state = folder_states.entry(folder.to_owned()).or_default();
            if state.synced_renames == Some(state.renames) && state.renames_in_progress == 0 {
                return Ok(());
            }
            state.renames
        };

        let result = connection.sync_dir(&self.path(folder)).await;
        let mut folder_states = self.folder_states.lock();
        let state = folder_states.entry(folder.to_owned()).or_default();
        debug_assert!(renames <= state.renames, "a directory's rename count went backwards");
        match &result {
            Ok(()) => state.synced_renames = state.synced_renames.max(Some(renames)),
            Err(Failure::Status(..)) => state.is_suspect = true,
            // The outcome is unknown, so the next call syncs again.
            Err(_) => {}
        }
        result
    }

    /// Returns whether a sync of `folder` has failed, so that its visible files may not be durable.
    pub fn is_suspect(&self, folder: &str) -> bool {
        self.folder_states.lock().get(folder).is_some_and(|state| state.is_suspect)
    }
}
