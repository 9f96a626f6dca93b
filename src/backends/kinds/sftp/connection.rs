//! An SFTP connection, which runs `ssh` as a child process and speaks SFTP over its stdin and stdout.
//!
//! Using the system's client means that the user's keys, agents, aliases, jump hosts and
//! certificates work as configured, and no secret passes through Cairn.

use std::io::{ErrorKind as IoKind, Read};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStderr, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use cairnfs_base::runtime::progress;
use futures_util::stream::{StreamExt, TryStreamExt, iter};
use parking_lot::Mutex;
use russh_sftp::client::RawSftpSession;
use russh_sftp::client::error::Error;
use russh_sftp::client::rawsession::SftpResult;
use russh_sftp::protocol::{FileAttributes, OpenFlags, Packet, StatusCode};
use uuid::Uuid;

use super::error::Failure;
use super::settings::SftpSettings;
use crate::http::rejections::PAUSE_NOTE;

/// The time limit for a login, and for the silence of a busy connection. Callers apply shorter
/// timeouts of their own.
const SILENCE_TIMEOUT: Duration = Duration::from_mins(1);
/// The timeout of one request, in seconds. It is long because on a slow link a request queues
/// behind megabytes of others. It mainly bounds background cleanup, which has no other timeout.
const REQUEST_TIMEOUT_S: u64 = 3600;
/// Bytes per read or write request if the server reports no limit. Section 3 of the SFTP draft
/// allows packets of 34,000 bytes, including headers.
const DEFAULT_CHUNK_BYTES: u64 = 32 << 10;
/// Maximum bytes per request. Including headers, this fits the packet limit of `russh_sftp`.
const MAX_CHUNK_BYTES: u64 = 255 << 10;
/// Maximum number of concurrent requests per file.
const CONCURRENCY: usize = 8;
/// Maximum number of entries in a directory: 100 times the shard size at 10,000,000 blocks.
const ENTRIES_MAX: usize = 1_000_000;
/// Maximum number of bytes read from the stderr of `ssh`.
const STDERR_MAX: usize = 4096;
/// Files and directories are accessible to their owner only.
const FILE_MODE: u32 = 0o600;
const FOLDER_MODE: u32 = 0o700;
/// The flag of a read-only filesystem in a `statvfs` response (`SSH_FXE_STATVFS_ST_RDONLY`).
const STATVFS_READ_ONLY: u64 = 1;

/// The extensions to SFTP version 3 that a server supports (`OpenSSH`'s PROTOCOL, section 4).
#[expect(clippy::struct_excessive_bools, reason = "each is a separate ability")]
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Extensions {
    pub fsync: bool,
    pub posix_rename: bool,
    pub hard_link: bool,
    pub statvfs: bool,
}

/// An SFTP session over one `ssh` process. Once broken, it is replaced by the pool.
pub(super) struct Connection {
    session: RawSftpSession,
    child: Mutex<Child>,
    stderr: Mutex<Option<ChildStderr>>,
    /// Maximum bytes per read or write request.
    chunk_bytes: u64,
    pub extensions: Extensions,
    /// The URL has `durable=1`, so the server may refuse to sync a directory.
    is_declared_durable: bool,
    /// Set once it has done so.
    skips_directory_syncs: AtomicBool,
    is_broken: AtomicBool,
    /// The number of successful responses, which shows whether the server is still answering.
    responses: AtomicUsize,
}

/// An entry of a remote directory.
pub(super) struct DirEntry {
    pub name: String,
    pub attributes: FileAttributes,
}

impl Drop for Connection {
    fn drop(&mut self) {
        let child = self.child.get_mut();
        if let Err(error) = child.kill().and_then(|()| child.wait()) {
            tracing::debug!(%error, "cannot stop the ssh process");
        }
    }
}

fn attributes_with_mode(mode: u32) -> FileAttributes {
    FileAttributes { permissions: Some(mode), ..FileAttributes::empty() }
}

/// Maps the expected status `code` to `Ok(None)`.
fn none_on_status<T>(result: SftpResult<T>, code: StatusCode) -> SftpResult<Option<T>> {
    match result {
        Err(Error::Status(status)) if status.status_code == code => Ok(None),
        other => other.map(Some),
    }
}

/// Returns a connected pair of sockets: this process's end, and the end for `ssh`.
fn socket_pair() -> std::io::Result<(tokio::net::UnixStream, OwnedFd)> {
    let (our_socket, ssh_socket) = UnixStream::pair()?;
    our_socket.set_nonblocking(true)?;
    Ok((tokio::net::UnixStream::from_std(our_socket)?, OwnedFd::from(ssh_socket)))
}

impl Connection {
    /// Connects, unless the server has rejected the same keys a short while ago.
    pub async fn connect(settings: &SftpSettings) -> Result<Self, Failure> {
        let login = settings.login();
        if login.is_paused() {
            return Err(Failure::Broken(format!("Permission denied {PAUSE_NOTE}")));
        }

        let connected = Self::start(settings).await;
        match &connected {
            Ok(_) => login.note_acceptance(),
            Err(failure) if failure.is_rejected_login() => login.note_rejection(),
            Err(_) => {}
        }
        connected
    }

    /// Starts `ssh`, opens the session and queries the server's extensions and limits.
    pub async fn start(settings: &SftpSettings) -> Result<Self, Failure> {
        let mut connection = Self::spawn(settings)?;
        connection.negotiate().await?;
        Ok(connection)
    }

    /// Starts `ssh`, and attaches a session that is not initialized yet.
    fn spawn(settings: &SftpSettings) -> Result<Self, Failure> {
        let cannot_run =
            |error: std::io::Error| Failure::Broken(format!("cannot run ssh: {error}"));
        let (our_socket, ssh_socket) = socket_pair().map_err(cannot_run)?;
        let mut command = settings.command();
        // Use a separate process group so that Ctrl-C on a foreground mount does not kill `ssh`
        // while the mount is still writing.
        command.process_group(0);
        command.stdin(Stdio::from(ssh_socket.try_clone().map_err(cannot_run)?));
        command.stdout(Stdio::from(ssh_socket)).stderr(Stdio::piped());

        let mut child = command.spawn().map_err(|error| match error.kind() {
            IoKind::NotFound => Failure::NoSsh,
            _ => cannot_run(error),
        })?;
        // `command` holds the child's end of the socket. Close it, or we would never see EOF.
        drop(command);

        let stderr = child.stderr.take();
        let nonblocking = true;
        if let Some(stderr) = &stderr
            && let Err(error) = rustix::io::ioctl_fionbio(stderr, nonblocking)
        {
            return Err(cannot_run(error.into()));
        }

        Ok(Self {
            session: RawSftpSession::new(our_socket),
            child: Mutex::new(child),
            stderr: Mutex::new(stderr),
            chunk_bytes: DEFAULT_CHUNK_BYTES,
            extensions: Extensions::default(),
            is_declared_durable: settings.durable,
            skips_directory_syncs: AtomicBool::new(false),
            is_broken: AtomicBool::new(false),
            responses: AtomicUsize::new(0),
        })
    }

    /// Initializes the session, and records the server's extensions and its limit per request.
    async fn negotiate(&mut self) -> Result<(), Failure> {
        self.session.set_timeout(SILENCE_TIMEOUT.as_secs());

        // The first response comes after the login, which may be slower than the caller's timeout.
        let version = progress::paused(self.session.init()).await;
        let version = version.map_err(|error| self.handle_error(error))?;
        let supports = |name: &str, revision: &str| {
            version.extensions.get(name).is_some_and(|offered| offered == revision)
        };
        self.extensions = Extensions {
            fsync: supports("fsync@openssh.com", "1"),
            posix_rename: supports("posix-rename@openssh.com", "1"),
            hard_link: supports("hardlink@openssh.com", "1"),
            statvfs: supports("statvfs@openssh.com", "2"),
        };

        if supports("limits@openssh.com", "1") {
            let limits = self.session.limits().await.map_err(|error| self.handle_error(error))?;
            let max_len = limits.max_read_len.min(limits.max_write_len);
            self.chunk_bytes =
                if max_len == 0 { DEFAULT_CHUNK_BYTES } else { max_len.min(MAX_CHUNK_BYTES) };
        }
        self.session.set_timeout(REQUEST_TIMEOUT_S);
        Ok(())
    }

    /// Runs `work`, and breaks the connection if the server stops answering meanwhile.
    pub async fn run_with_watchdog<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let mut work = std::pin::pin!(work);
        loop {
            let responses_before = self.responses.load(Ordering::Relaxed);
            if let Ok(result) = tokio::time::timeout(SILENCE_TIMEOUT, &mut work).await {
                return result;
            }
            if self.responses.load(Ordering::Relaxed) == responses_before {
                return Err(self.handle_error(Error::Timeout));
            }
        }
    }

    pub fn is_usable(&self) -> bool {
        !self.is_broken.load(Ordering::Relaxed)
    }

    /// Returns what `ssh` wrote to stderr before it exited.
    fn exit_message(&self) -> String {
        let mut message = vec![0; STDERR_MAX];
        let mut stderr = self.stderr.lock();
        let Some(pipe) = stderr.as_mut() else { return String::new() };
        // The pipe is non-blocking, so the read fails if `ssh` is running and has written nothing.
        let len = pipe.read(&mut message).unwrap_or(0);
        String::from_utf8_lossy(&message[..len]).trim().to_owned()
    }

    /// Converts an error of the session. Any error but a status response breaks the connection.
    fn handle_error(&self, error: Error) -> Failure {
        let mark_broken = |fallback: String| {
            self.is_broken.store(true, Ordering::Relaxed);
            let message = self.exit_message();
            Failure::Broken(if message.is_empty() { fallback } else { message })
        };
        match error {
            Error::Status(status) => Failure::Status(status.status_code, status.error_message),
            Error::Timeout => {
                // A late response may still arrive, so do not reuse the connection.
                self.is_broken.store(true, Ordering::Relaxed);
                Failure::TimedOut
            }
            Error::UnexpectedBehavior(_) | Error::IO(_) => {
                mark_broken("the connection ended".into())
            }
            other => mark_broken(other.to_string()),
        }
    }

    /// Records a response as progress, or converts its error.
    fn observe<T>(&self, result: SftpResult<T>) -> Result<T, Failure> {
        if result.is_ok() {
            self.responses.fetch_add(1, Ordering::Relaxed);
            progress::report();
        }
        result.map_err(|error| self.handle_error(error))
    }

    /// Returns the attributes of `path` without following symbolic links, or `None` if it does not
    /// exist.
    pub async fn lstat(&self, path: &str) -> Result<Option<FileAttributes>, Failure> {
        let stat = none_on_status(self.session.lstat(path).await, StatusCode::NoSuchFile);
        Ok(self.observe(stat)?.map(|stat| stat.attrs))
    }

    /// Creates a directory. Succeeds if it already exists.
    pub async fn make_dir(&self, path: &str) -> Result<(), Failure> {
        match self.session.mkdir(path, attributes_with_mode(FOLDER_MODE)).await {
            // SFTP version 3 has no status code for "already exists".
            Err(Error::Status(status)) if status.status_code == StatusCode::Failure => {
                let stat = self.lstat(path).await?;
                if stat.is_some_and(|stat| stat.file_type().is_dir()) {
                    return Ok(());
                }
                Err(Failure::Status(status.status_code, status.error_message))
            }
            other => self.observe(other).map(drop),
        }
    }

    /// Removes an empty directory, if it exists.
    pub async fn remove_dir(&self, path: &str) -> Result<(), Failure> {
        let removed = none_on_status(self.session.rmdir(path).await, StatusCode::NoSuchFile);
        self.observe(removed).map(drop)
    }

    /// Removes a file. Returns `false` if it did not exist.
    pub async fn remove(&self, path: &str) -> Result<bool, Failure> {
        let removed = none_on_status(self.session.remove(path).await, StatusCode::NoSuchFile);
        Ok(self.observe(removed)?.is_some())
    }

    /// Renames a file, replacing any existing target.
    pub async fn rename(&self, from: &str, to: &str) -> Result<(), Failure> {
        // The payload is two SSH strings, each a 32-bit length followed by the bytes.
        let mut payload = Vec::with_capacity(8 + from.len() + to.len());
        for path in [from, to] {
            payload.extend_from_slice(&(path.len() as u32).to_be_bytes());
            payload.extend_from_slice(path.as_bytes());
        }

        // The standard version 3 rename fails if the target exists.
        match self.observe(self.session.extended("posix-rename@openssh.com", payload).await)? {
            Packet::Status(status) if status.status_code == StatusCode::Ok => Ok(()),
            Packet::Status(status) => {
                Err(Failure::Status(status.status_code, status.error_message))
            }
            _ => Err(self.handle_error(Error::UnexpectedPacket)),
        }
    }

    /// Creates a hard link unless `to` exists. Returns `false` if the server has no hard links.
    pub async fn hard_link(&self, from: &str, to: &str) -> Result<bool, Failure> {
        if !self.extensions.hard_link {
            return Ok(false);
        }

        match none_on_status(self.session.hardlink(from, to).await, StatusCode::OpUnsupported) {
            Err(Error::Status(status)) if status.status_code == StatusCode::Failure => {
                if self.lstat(to).await?.is_some() {
                    return Ok(true);
                }
                Err(Failure::Status(status.status_code, status.error_message))
            }
            // Older versions of rclone report success without creating the link.
            other => Ok(self.observe(other)?.is_some() && self.lstat(to).await?.is_some()),
        }
    }

    /// Syncs a directory. With `durable=1`, does nothing on a server that cannot.
    pub async fn sync_dir(self: &Arc<Self>, path: &str) -> Result<(), Failure> {
        if !self.extensions.fsync || self.skips_directory_syncs.load(Ordering::Relaxed) {
            return Ok(());
        }
        match self.sync_dir_as_file(path).await {
            Err(Failure::NoDirectorySync) if self.is_declared_durable => {
                self.skips_directory_syncs.store(true, Ordering::Relaxed);
                Ok(())
            }
            synced => synced,
        }
    }

    /// `OpenSSH`'s server lets a directory be opened like a file, and supports fsync on that handle.
    /// The protocol does not require that, and `ProFTPD` refuses it.
    async fn sync_dir_as_file(self: &Arc<Self>, path: &str) -> Result<(), Failure> {
        let folder = match self.open(path, OpenFlags::READ).await {
            // If the directory can be listed, neither its mode nor its absence is the cause.
            Err(refusal @ Failure::Status(..)) if !refusal.is_missing() => {
                let opened = self.observe(self.session.opendir(path).await)?;
                self.observe(self.session.close(opened.handle).await)?;
                return Err(Failure::NoDirectorySync);
            }
            opened => opened?,
        };

        let synced =
            none_on_status(self.session.fsync(folder.id()).await, StatusCode::OpUnsupported);
        self.observe(synced)?.ok_or(Failure::NoDirectorySync)?;
        folder.close().await
    }

    /// Returns the entries of a directory sorted by name, without `.` and `..`, or `None` if it
    /// does not exist.
    pub async fn entries(self: &Arc<Self>, path: &str) -> Result<Option<Vec<DirEntry>>, Failure> {
        let opened = none_on_status(self.session.opendir(path).await, StatusCode::NoSuchFile);
        let Some(opened) = self.observe(opened)? else { return Ok(None) };
        let folder =
            Handle { connection: Arc::clone(self), id: Some(opened.handle), temporary: None };
        let mut entries = Vec::new();
        loop {
            let page = none_on_status(self.session.readdir(folder.id()).await, StatusCode::Eof);
            let Some(page) = self.observe(page)? else { break };
            for file in page.files {
                if !matches!(&*file.filename, "." | "..") {
                    entries.push(DirEntry { name: file.filename, attributes: file.attrs });
                }
            }
            if entries.len() > ENTRIES_MAX {
                return Err(Failure::TooManyEntries);
            }
        }

        folder.close().await?;
        entries.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(Some(entries))
    }

    async fn open(self: &Arc<Self>, path: &str, flags: OpenFlags) -> Result<Handle, Failure> {
        let opened = self.session.open(path, flags, attributes_with_mode(FILE_MODE)).await;
        let id = Some(self.observe(opened)?.handle);
        Ok(Handle { connection: Arc::clone(self), id, temporary: None })
    }

    /// Reads a file, or the part of `range` that is within it.
    ///
    /// Returns `None` if the file does not exist, and fails with `TooLong` if it is larger than
    /// `max_len` bytes or is not a regular file.
    pub async fn read(
        self: &Arc<Self>,
        path: &str,
        range: Option<Range<u64>>,
        max_len: u64,
    ) -> Result<Option<Bytes>, Failure> {
        let opened = self.open(path, OpenFlags::READ).await;
        let file = match opened {
            Err(Failure::Status(StatusCode::NoSuchFile, _)) => return Ok(None),
            other => other?,
        };
        let stat = self.observe(self.session.fstat(file.id()).await)?.attrs;
        let len = stat.size.unwrap_or(0);
        if !stat.file_type().is_file() || len > max_len {
            file.close().await?;
            return Err(Failure::TooLong);
        }

        let range = range.unwrap_or(0..len);
        let start = range.start.min(len);
        let end = range.end.min(len);
        let offsets = (start..end).step_by(self.chunk_bytes as usize);
        let reads = offsets
            .map(|offset| self.read_chunk(file.id(), offset..end.min(offset + self.chunk_bytes)));
        let reads: Vec<_> = reads.collect();
        let mut parts: Vec<Bytes> = iter(reads).buffered(CONCURRENCY).try_collect().await?;
        file.close().await?;

        let bytes = if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() };
        Ok(Some(bytes))
    }

    /// Reads a range that fits in one request, and asks for the rest if the server returns less.
    async fn read_chunk(&self, handle: &str, range: Range<u64>) -> Result<Bytes, Failure> {
        debug_assert!(
            range.end - range.start <= self.chunk_bytes,
            "a read exceeds the server's limit"
        );

        let len = (range.end - range.start) as usize;
        let mut bytes = BytesMut::new();
        while bytes.len() < len {
            let offset = range.start + bytes.len() as u64;
            let remaining = len - bytes.len();
            let response = none_on_status(
                self.session.read(handle, offset, remaining as u32).await,
                StatusCode::Eof,
            );
            let Some(part) = self.observe(response)? else { return Err(Failure::ShortRead) };
            if part.data.is_empty() || part.data.len() > remaining {
                return Err(Failure::ShortRead);
            }
            if part.data.len() == len {
                return Ok(part.data.into());
            }
            bytes.extend_from_slice(&part.data);
        }

        Ok(bytes.freeze())
    }

    /// Writes `data` to a new temporary file in `folder` and syncs it. The file is deleted on drop
    /// unless it is moved.
    pub async fn write(self: &Arc<Self>, folder: &str, data: &[u8]) -> Result<Temporary, Failure> {
        let path = format!("{folder}/{}", Uuid::new_v4().simple());
        let flags = OpenFlags::WRITE | OpenFlags::CREATE | OpenFlags::EXCLUDE;
        let mut file = self.open(&path, flags).await?;
        file.temporary = Some(path.clone());

        let offsets = (0..data.len()).step_by(self.chunk_bytes as usize);
        let writes = offsets.map(|offset| {
            let part = &data[offset..data.len().min(offset + self.chunk_bytes as usize)];
            let request = self.session.write(file.id(), offset as u64, part.to_vec());
            async move { self.observe(request.await) }
        });
        let writes: Vec<_> = writes.collect();
        iter(writes).buffered(CONCURRENCY).try_for_each(|_| async { Ok(()) }).await?;
        if self.extensions.fsync {
            self.observe(self.session.fsync(file.id()).await)?;
        }

        // From here on, the `Temporary` deletes the file on failure, instead of the handle.
        let temporary = Temporary { connection: Arc::clone(self), path: Some(path) };
        file.temporary = None;
        file.close().await?;
        Ok(temporary)
    }

    /// Returns the capacity and free space of the filesystem that contains `path`, if the server
    /// reports them. Some servers announce the extension without implementing it.
    pub async fn disk(&self, path: &str) -> Result<Option<Disk>, Failure> {
        if !self.extensions.statvfs {
            return Ok(None);
        }

        let response = none_on_status(self.session.statvfs(path).await, StatusCode::OpUnsupported);
        let Some(stats) = self.observe(response)? else { return Ok(None) };
        let bytes = |blocks: u64| blocks.saturating_mul(stats.fragment_size);
        let used = stats.blocks.saturating_sub(stats.blocks_free);
        Ok(Some(Disk {
            // Exclude the blocks reserved for root, as `df` does.
            capacity: bytes(used.saturating_add(stats.blocks_avail)),
            available: bytes(stats.blocks_avail),
            is_read_only: stats.flags & STATVFS_READ_ONLY != 0,
        }))
    }
}

/// Statistics of the remote filesystem. Sizes are in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Disk {
    pub capacity: u64,
    pub available: u64,
    pub is_read_only: bool,
}

/// An open remote handle. It is closed on drop, so that cancelled operations do not exhaust the
/// server's limited handles.
struct Handle {
    connection: Arc<Connection>,
    /// The server's name for the handle, or `None` once it is closed.
    id: Option<String>,
    /// Path of an incomplete file to delete on drop.
    temporary: Option<String>,
}

impl Handle {
    fn id(&self) -> &str {
        self.id.as_deref().unwrap_or_default()
    }

    async fn close(mut self) -> Result<(), Failure> {
        let Some(id) = self.id.take() else { return Ok(()) };
        self.connection.observe(self.connection.session.close(id).await).map(drop)
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let id = self.id.take();
        let path = self.temporary.take();
        if id.is_none() && path.is_none() {
            return;
        }

        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let connection = Arc::clone(&self.connection);
        runtime.spawn(async move {
            if let Some(id) = id
                && let Err(error) = connection.session.close(id).await
            {
                tracing::debug!(%error, "cannot close a handle; it stays open until disconnect");
            }
            if let Some(path) = path {
                drop(Temporary { connection, path: Some(path) });
            }
        });
    }
}

/// A remote file in `tmp`. It is deleted on drop unless it was moved to its final name.
pub(super) struct Temporary {
    connection: Arc<Connection>,
    path: Option<String>,
}

/// A failed rename. It returns the file, so that the caller can try again.
pub(super) struct MoveError {
    pub file: Temporary,
    pub failure: Failure,
}

impl Temporary {
    pub fn path(&self) -> &str {
        self.path.as_deref().unwrap_or_default()
    }

    /// Renames the file to `path`, replacing any existing file. The rename is not durable until the
    /// directory is synced.
    pub async fn move_to(mut self, path: &str) -> Result<(), MoveError> {
        match self.connection.rename(self.path(), path).await {
            Ok(()) => {
                self.path = None;
                Ok(())
            }
            Err(failure) => Err(MoveError { file: self, failure }),
        }
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        let Some(path) = self.path.take() else { return };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let connection = Arc::clone(&self.connection);
        runtime.spawn(async move {
            if let Err(error) = connection.remove(&path).await {
                tracing::debug!(%error, "cannot remove a temporary file; it expires after a day");
            }
        });
    }
}
