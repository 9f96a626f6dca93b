//! System calls on a path that may lead into a mount which this process serves.
//!
//! A thread that waits for a FUSE reply cannot be killed once its request has been read. If the
//! process is killed then, that thread keeps the descriptor table alive, and with it `/dev/fuse`.
//! The kernel never ends the connection, and the mount hangs for good.
//!
//! So these calls run on threads with a descriptor table of their own. When the other threads exit,
//! the device is closed, and the call fails with `ENOTCONN`. No descriptor may pass between the two
//! tables, which is why this module takes and returns only plain data.

use std::ffi::OsString;
use std::io::{self, BufReader, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags, ResolveFlags};

use super::directory::Directory;
use crate::runtime::{Shutdown, Worker};

/// The buffer size of [`copy_through_memory`].
const COPY_BYTES: usize = 1 << 20;
/// The first descriptor after standard input, output and error.
const FIRST_OTHER_FD: i32 = 3;

type Job = Box<dyn FnOnce() + Send>;

/// The channel to the starter thread, which has the separate descriptor table. It spawns a thread
/// for each job, and those threads inherit its table.
static STARTER: Mutex<Option<SyncSender<Job>>> = Mutex::new(None);

/// Gives this thread a descriptor table of its own that holds only the standard streams. Before
/// Linux 5.9, the thread keeps the shared table.
#[expect(unsafe_code, reason = "neither rustix nor nix wraps close_range")]
fn unshare_descriptor_table() {
    // SAFETY: The call closes descriptors only in this thread's new table. This thread and those that
    // it starts run only the jobs of this module, which use no descriptor of another thread.
    let result = unsafe {
        libc::syscall(libc::SYS_close_range, FIRST_OTHER_FD, u32::MAX, libc::CLOSE_RANGE_UNSHARE)
    };
    if result != 0 {
        let error = io::Error::last_os_error();
        tracing::debug!(%error, "calls to the mount share the daemon's descriptors");
    }
}

/// Returns the channel to the starter thread, and spawns that thread on first use.
fn starter() -> io::Result<SyncSender<Job>> {
    let mut starter = STARTER.lock();
    if let Some(sender) = &*starter {
        return Ok(sender.clone());
    }

    let (sender, jobs) = sync_channel::<Job>(0);
    Worker::new("cairn-outside").run(move || {
        unshare_descriptor_table();
        for job in jobs {
            if let Err(error) = Worker::new("cairn-call").run(job) {
                tracing::warn!(%error, "cannot start a thread for a call to the mount");
            }
        }
    })?;
    Ok(starter.insert(sender).clone())
}

fn no_thread_error() -> io::Error {
    io::Error::other("cannot start a thread")
}

/// Runs `job` on a thread with the separate descriptor table, without waiting for it.
fn start_job(job: impl FnOnce() + Send + 'static) -> io::Result<()> {
    starter()?.send(Box::new(job)).map_err(|_| no_thread_error())
}

/// Like [`start_job`], but waits for the job's result.
fn run_job<T: Send + 'static>(
    job: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = sync_channel(1);
    // Sending cannot fail, because this function waits on the receiver.
    start_job(move || sender.send(job()).unwrap_or_default())?;
    receiver.recv().map_err(|_| no_thread_error())?
}

/// Creates the separate descriptor table now instead of on first use. Creating it flushes every
/// open file, so a daemon calls this before it opens files on a backend that may hang.
pub fn prepare() -> io::Result<()> {
    run_job(|| Ok(()))
}

/// An entry of a directory in a mount. Its methods run with the separate descriptor table.
pub struct MountedEntry {
    pub mountpoint: PathBuf,
    /// The parent directory, relative to the mountpoint. The path may not pass through a symbolic
    /// link or another mount.
    pub directory: PathBuf,
    /// The inode that `directory` must have.
    pub directory_inode: u64,
    pub name: OsString,
}

impl MountedEntry {
    /// Opens the parent directory, and checks that it has the expected inode.
    fn open_directory(&self) -> io::Result<OwnedFd> {
        let root = Directory::open(&self.mountpoint)?;
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let within = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        let directory = rustix::fs::openat2(root, &self.directory, flags, Mode::empty(), within)?;

        if rustix::fs::fstat(&directory)?.st_ino != self.directory_inode {
            return Err(io::Error::other("something else is mounted over the volume"));
        }
        Ok(directory)
    }

    pub fn rename(self, to: Self, flags: RenameFlags) -> io::Result<()> {
        run_job(move || {
            let old = self.open_directory()?;
            let new = to.open_directory()?;
            Ok(rustix::fs::renameat_with(old, &self.name, new, &to.name, flags)?)
        })
    }

    pub fn unlink(self, flags: AtFlags) -> io::Result<()> {
        run_job(move || Ok(rustix::fs::unlinkat(self.open_directory()?, &self.name, flags)?))
    }

    /// Removes a directory with everything below it.
    pub fn remove_tree(self) -> io::Result<()> {
        run_job(move || {
            let directory = self.open_directory()?;
            // `/proc/self` would show the main thread's descriptor table instead of this one.
            let path = PathBuf::from(format!("/proc/thread-self/fd/{}", directory.as_raw_fd()));
            std::fs::remove_dir_all(path.join(&self.name))
        })
    }
}

/// Reads a file whose path the user has chosen, and which may therefore lie in the mount. Fails if
/// it has more than `max_bytes`, as a device without an end does.
pub fn read_file(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let path = path.to_owned();
    run_job(move || {
        let mut bytes = Vec::new();
        std::fs::File::open(path)?.take(max_bytes + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > max_bytes {
            let problem = format!("it is larger than {}", crate::types::ByteSize(max_bytes));
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, problem));
        }
        Ok(bytes)
    })
}

/// Copies between a file in a mount and a pipe whose other end belongs to the mount's daemon.
///
/// Given descriptors, `io::copy` would use `splice`, which locks the pipe while it waits for the
/// mount. A daemon that is killed while it waits for that lock can never exit. The trait objects
/// hide the descriptors from `io::copy`.
pub fn copy_through_memory(from: &mut dyn Read, to: &mut dyn Write) -> io::Result<u64> {
    io::copy(&mut BufReader::with_capacity(COPY_BYTES, from), to)
}

/// Finds out whether a mount serves requests, with at most one request under way.
#[derive(Default)]
pub struct MountProbe {
    /// Triggered when the latest `statfs` has returned. [`Shutdown`] serves as a one-shot event
    /// here, and does not stop anything.
    reply_signal: Mutex<Option<Shutdown>>,
}

impl MountProbe {
    /// Returns whether the mount replies to `statfs` within `timeout`. The kernel does not cache
    /// that call, and no backend can delay it. If an earlier call is still pending, waits for that
    /// one.
    pub fn responds(&self, mountpoint: &Path, timeout: Duration) -> io::Result<bool> {
        let mut latest = self.reply_signal.lock();
        let reply_signal = match latest.clone() {
            Some(pending) if !pending.is_triggered() => pending,
            _ => {
                let reply_signal = Shutdown::default();
                let guard = TriggerOnDrop(reply_signal.clone());
                let mountpoint = mountpoint.to_owned();
                start_job(move || {
                    let _guard = guard;
                    // An error is a reply too.
                    rustix::fs::statfs(mountpoint).map(drop).unwrap_or_default();
                })?;
                latest.insert(reply_signal).clone()
            }
        };

        drop(latest);
        Ok(reply_signal.wait(timeout))
    }
}

/// Triggers its signal when dropped, which happens even if the job that owns it never runs.
struct TriggerOnDrop(Shutdown);

impl Drop for TriggerOnDrop {
    fn drop(&mut self) {
        self.0.trigger();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_holds_no_descriptor_of_the_process() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let is_open_in = |table: &str, path: &Path| {
            let mut links = std::fs::read_dir(table).unwrap().flatten();
            links.any(|link| link.path().read_link().is_ok_and(|target| target == path))
        };
        let path = file.path().canonicalize().unwrap();

        assert!(is_open_in("/proc/thread-self/fd", &path));
        assert!(!run_job(move || Ok(is_open_in("/proc/thread-self/fd", &path))).unwrap());
    }
}
