//! The identity of a volume (`volume.json`), and the lock that gives one process the folder.
//!
//! A folder is a volume exactly if it has an [`Identity`]. The file also records the folder's
//! format, so that an older release refuses a folder that it would misread.
//!
//! The [`Lock`] is an `flock` on the file `lock`, so it ends with its process. The file's content
//! only informs other processes: it names the holder, and says whether waiting is worthwhile.

use std::fs::{self, File};
use std::io::{Read, Seek};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{Shutdown, base_directory, is_replaceable, replace_file};
use cairnfs_base::types::error::{Error, ErrorCode, Failure, busy, not_found};
use cairnfs_base::types::{Suggestion, Timestamp, VolumeId, WriterId};
use rustix::fs::FlockOperation;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::folder_check::unsupported;

/// The name of the file that marks the folder of a recovery that has not finished.
pub(super) const RECOVERY_MARKER: &str = "recovering";

/// The name of the file that records the volume's adopted folder. It is `null` in a new volume.
pub(super) const ADOPTION_RECORD: &str = "folder.json";
pub(super) const ADOPTION_RECORD_MODE: u32 = 0o644;

/// The path of the default volume in the data directory.
const DEFAULT_VOLUME: &str = "cairn/default";

/// Number of retries when the lock is held, `LOCK_PAUSE` apart.
const LOCK_RETRIES: u32 = 10;
const LOCK_PAUSE: Duration = Duration::from_millis(20);
/// The time to wait for a lock holder that is shutting down.
const CLOSING_TIMEOUT: Duration = Duration::from_mins(1);
/// Written after the pid in the lock file when the holder is shutting down.
const CLOSING_MARKER: &str = "ending";
/// The newest volume folder format. Format 2 adds Cairn's own write-ahead log to `meta/`, beside
/// the files of the metadata engine. Format 3 leaves written-off contents out of the metadata's
/// counters and indexes, and has new checksums for staged data.
const FORMAT: u32 = 3;
/// The format that the first release wrote.
const OLDEST_FORMAT: u32 = 2;

/// The identity of a volume folder, stored in `volume.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    /// Folder format: 3, or 2 if only earlier releases have opened the folder.
    pub format: u32,
    /// Permanent id of the volume.
    pub id: VolumeId,
    /// Id of this folder as a writer of the volume.
    pub writer: WriterId,
    /// Name of the content profile for new files.
    pub profile: String,
    /// Creation time of the folder.
    pub created: Timestamp,
}

impl Identity {
    /// Creates an identity with the newest format and a random writer id.
    #[must_use]
    pub fn new(id: VolumeId, profile: String, created: Timestamp) -> Self {
        Self { format: FORMAT, id, writer: WriterId::random(), profile, created }
    }

    fn path(volume: &Path) -> PathBuf {
        volume.join("volume.json")
    }

    /// Returns whether the folder `volume` contains a volume.
    #[must_use]
    pub fn exists(volume: &Path) -> bool {
        Self::path(volume).exists()
    }

    /// Reads the identity from the folder `volume`.
    ///
    /// # Errors
    /// `NotFound` if the folder is not a volume; `Damaged` if the file cannot be parsed; `Failed`
    /// for an unsupported format or an I/O error.
    pub fn load(volume: &Path) -> Result<Self, Failure> {
        #[derive(Deserialize)]
        struct FormatHeader {
            format: u32,
        }

        let path = Self::path(volume);
        let bytes = fs::read(&path).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound | std::io::ErrorKind::NotADirectory => {
                not_a_volume(volume)
            }
            _ => io_failure(&path, &error),
        })?;

        let damaged = |error: serde_json::Error| {
            let text = format!(
                "{} is damaged: {error}; run `cairn recover` to restore the volume from a backend",
                path.display()
            );
            Error::new(ErrorCode::Damaged, text)
        };

        let header: FormatHeader = serde_json::from_slice(&bytes).map_err(damaged)?;
        if header.format > FORMAT {
            let text = format!(
                "{} has format {}, but this cairn supports only up to {FORMAT}; use a newer cairn",
                volume.display(),
                header.format
            );
            return Err(Error::new(ErrorCode::Failed, text).into());
        }

        let identity: Self = serde_json::from_slice(&bytes).map_err(damaged)?;
        if identity.format < OLDEST_FORMAT {
            let text = format!(
                "{} has format {}, which predates the first release; open it once with cairn \
                 0.3.0, which upgrades it",
                volume.display(),
                identity.format
            );
            return Err(Error::new(ErrorCode::Failed, text).into());
        }

        Ok(identity)
    }

    /// Upgrades the folder to the newest format. Call this with the volume lock held, before
    /// writing anything that older versions would silently ignore.
    ///
    /// # Errors
    /// `Failed` if the file cannot be written.
    pub fn upgrade(self, volume: &Path) -> Result<Self, Failure> {
        if self.format == FORMAT {
            return Ok(self);
        }
        let upgraded = Self { format: FORMAT, ..self };
        upgraded.store(volume)?;
        Ok(upgraded)
    }

    /// Writes the identity atomically and durably. The first one makes the folder a volume, which
    /// has adopted no folder yet.
    ///
    /// # Errors
    /// `Failed` if the file cannot be written.
    pub fn store(&self, volume: &Path) -> Result<(), Failure> {
        if !Self::exists(volume) {
            let record = volume.join(ADOPTION_RECORD);
            replace_file(&record, b"null", ADOPTION_RECORD_MODE)
                .map_err(|error| io_failure(&record, &error))?;
        }

        let path = Self::path(volume);
        let text = serde_json::to_vec_pretty(self)
            .map_err(|error| Error::new(ErrorCode::Failed, error.to_string()))?;
        replace_file(&path, &text, 0o666).map_err(|error| io_failure(&path, &error))?;
        Ok(())
    }
}

fn io_failure(path: &Path, error: &std::io::Error) -> Error {
    Error::new(ErrorCode::Failed, format!("{}: {error}", path.display()))
}

/// Returns the error for a folder that has no identity, with the next step.
pub(crate) fn not_a_volume(dir: &Path) -> Error {
    let next = if dir.join(RECOVERY_MARKER).exists() {
        "its recovery has not finished, so run the same `cairn recover` again"
    } else {
        "`cairn init --volume DIR` creates one"
    };
    not_found(format!("{} is not a cairn volume; {next}", dir.display()))
}

/// Returns the volume for commands that specify none: `$CAIRN_VOLUME` if set, otherwise
/// `$XDG_DATA_HOME/cairn/default`.
///
/// Root may have kept another user's environment. If that leads to a path which has no volume yet
/// and which another user could replace, the path in root's own home is returned instead.
#[must_use]
pub fn default_volume() -> PathBuf {
    if let Some(dir) = std::env::var_os("CAIRN_VOLUME").filter(|dir| !dir.is_empty()) {
        return dir.into();
    }
    let data = std::env::var_os("XDG_DATA_HOME").filter(|dir| !dir.is_empty()).map(PathBuf::from);
    let home = || {
        PathBuf::from(std::env::var_os("HOME").unwrap_or_else(|| "/".into())).join(".local/share")
    };
    let from_environment = data.unwrap_or_else(home).join(DEFAULT_VOLUME);

    if rustix::process::geteuid().is_root()
        && !Identity::exists(&from_environment)
        && let Ok(own) = base_directory("XDG_DATA_HOME", ".local/share")
        && is_replaceable(&from_environment)
    {
        return own.join(DEFAULT_VOLUME);
    }
    from_environment
}

/// An exclusive lock on a volume folder, released on drop or process exit. The lock file holds the
/// owner's pid and whether it is shutting down.
#[derive(Debug)]
pub struct Lock {
    file: File,
}

impl Lock {
    /// Acquires the lock, waiting up to a minute for a holder that is shutting down.
    ///
    /// # Errors
    /// `Busy`, with the holder's pid, if another process holds the lock.
    pub fn take(volume: &Path) -> Result<Self, Failure> {
        let path = volume.join("lock");
        let failed = |error| io_failure(&path, &error);
        let mut file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .custom_flags(libc::O_NOFOLLOW)
            .open(&path)
            .map_err(failed)?;

        Self::acquire(&mut file, volume, &path)?;

        let lock = Self { file };
        lock.write(&format!("{}\n", std::process::id())).map_err(failed)?;
        Ok(lock)
    }

    /// Locks the open lock file of `volume`, which is at `path`.
    ///
    /// It always retries briefly, because [`Self::is_held`] in another process takes the lock for a
    /// moment. It waits longer if the file says that its holder is shutting down.
    fn acquire(file: &mut File, volume: &Path, path: &Path) -> Result<(), Error> {
        // Nothing triggers this signal, so waiting for it is a plain sleep.
        let pause = Shutdown::default();
        let start = Instant::now();
        let mut retries = 0;
        let mut has_logged = false;
        loop {
            match rustix::fs::flock(&*file, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => return Ok(()),
                Err(Errno::WOULDBLOCK | Errno::INTR) => {}
                Err(errno) => return Err(unsupported(volume, "file locks", errno)),
            }

            let mut holder = String::new();
            let read = file.rewind().and_then(|()| file.read_to_string(&mut holder));
            read.map_err(|error| io_failure(path, &error))?;
            let mut fields = holder.split_whitespace();
            let pid = fields.next().unwrap_or("?");
            let is_closing = fields.next() == Some(CLOSING_MARKER);
            if is_closing && !has_logged {
                let volume = volume.display();
                tracing::info!(%volume, pid, "waiting for the previous mount to shut down");
                has_logged = true;
            }

            let keep_waiting =
                retries < LOCK_RETRIES || (is_closing && start.elapsed() < CLOSING_TIMEOUT);
            if !keep_waiting || pause.wait(LOCK_PAUSE) {
                return Err(Self::busy_error(volume, pid, is_closing));
            }
            retries += 1;
        }
    }

    fn busy_error(volume: &Path, pid: &str, is_closing: bool) -> Error {
        let shown = volume.display();
        let text = if is_closing {
            format!("{shown} is still being closed by process {pid}; try again after it exits")
        } else {
            format!(
                "{shown} is in use by process {pid}; unmount it first ({})",
                Suggestion::cairn("umount").on(volume)
            )
        };
        busy(text)
    }

    /// Replaces the content of the lock file. It overwrites before truncating, so that a concurrent
    /// reader always sees the old or the new pid.
    fn write(&self, text: &str) -> std::io::Result<()> {
        self.file.write_all_at(text.as_bytes(), 0)?;
        self.file.set_len(text.len() as u64)
    }

    /// Records that the holder is shutting down, so that other processes wait for the lock.
    ///
    /// # Errors
    /// Fails if the lock file cannot be written.
    pub fn announce_shutdown(&self) -> std::io::Result<()> {
        self.write(&format!("{} {CLOSING_MARKER}\n", std::process::id()))
    }

    /// Returns whether any process holds the lock.
    #[must_use]
    pub fn is_held(volume: &Path) -> bool {
        File::open(volume.join("lock")).is_ok_and(|file| {
            rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared)
                == Err(Errno::WOULDBLOCK)
        })
    }
}
