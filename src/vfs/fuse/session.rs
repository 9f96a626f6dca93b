//! Mounts and unmounts a filesystem, and checks the prerequisites of a mount.
//!
//! Root mounts and unmounts with the system calls, and any other user goes through `fusermount3`.
//! If a dead daemon has left its mount at the mount point, that is detached first. The mounted
//! filesystem gets a [`KernelCache`], through which it invalidates what the kernel has cached.

mod readers;

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::runtime::Reopened;
use cairnfs_base::types::Ino;
use fuser::{BackgroundSession, Config, MountOption, Notifier, SessionACL};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;

use super::busy_poll::BusyPoll;
use super::filesystem::CairnFs;
use super::owners::Owners;
use super::owners::map::OwnerMap;
use super::pages::{FILE_START, StalePages, TO_FILE_END};
use super::passthrough::Passthrough;
use super::readdirplus::ReaddirplusHeuristic;
use super::reply::inode_number;
use super::requests::Requests;
use crate::forward::ForwardingVfs;
use crate::interface::Operations;
use crate::{ActiveVfs, Invalidation, KernelCache, Vfs};

/// Kernel readahead in KiB: eight requests of the maximum size.
const READ_AHEAD_KIB: u32 = 8 << 10;
/// With a negative offset, an invalidation keeps the page cache (`fuse_reverse_inval_inode`).
const ATTRIBUTES_ONLY: i64 = -1;

/// Options of one mount.
#[derive(Debug, Clone, Default)]
pub struct MountOptions {
    /// The volume directory, shown as the source in /proc/mounts.
    pub source: String,
    /// Mount read-only, so that the kernel rejects changes too.
    pub read_only: bool,
    /// Allow other users to access the mount.
    pub allow_other: bool,
    /// The `-o` options to pass to the kernel, such as `noatime`, `nosuid` and `nodev`.
    pub kernel_options: Vec<String>,
    /// Number of threads that read requests.
    pub threads: usize,
    /// The time for which a thread polls for a busy process's next request. Zero disables polling.
    pub poll: Duration,
    /// Let the kernel read large immutable files directly. Those reads are not verified.
    pub passthrough: bool,
}

/// A failed mount or unmount.
#[derive(Debug, thiserror::Error)]
#[error("{mountpoint}: {reason}")]
pub struct MountError {
    /// The mount point concerned.
    pub mountpoint: PathBuf,
    /// The cause, and how to fix it.
    pub reason: String,
}

/// A running mount.
pub struct Session {
    background: BackgroundSession,
    mountpoint: PathBuf,
}

impl Session {
    /// Blocks until the filesystem is unmounted, by any process.
    pub fn wait(self) {
        if let Err(error) = self.background.join() {
            tracing::warn!(%error, "the FUSE session ended with an error");
        }
    }

    /// Returns the mount point.
    #[must_use]
    pub fn mountpoint(&self) -> &Path {
        &self.mountpoint
    }
}

/// Invalidates the kernel's caches through the notifications of one mount.
struct CacheInvalidator {
    notifier: Notifier,
    stale_pages: Arc<StalePages>,
}

impl KernelCache for CacheInvalidator {
    fn invalidate_attributes(&self, ino: Ino) {
        // A file's pages may be locked by a read that is waiting for this daemon.
        self.invalidate(ino, ATTRIBUTES_ONLY);
    }

    fn invalidate_listing(&self, directory: Ino) {
        // Without `opendir`, the kernel caches listings. Those pages are never locked across a
        // request (fs/fuse/readdir.c), so dropping them is safe.
        self.invalidate(directory, FILE_START);
    }

    fn invalidate_data(&self, ino: Ino) -> Invalidation {
        self.stale_pages.invalidate(ino)
    }
}

impl CacheInvalidator {
    fn invalidate(&self, ino: Ino, offset: i64) {
        // ENOENT means that the kernel has not cached the inode.
        if let Err(error) = self.notifier.inval_inode(inode_number(ino), offset, TO_FILE_END) {
            tracing::trace!(%error, "nothing to invalidate");
        }
    }
}

fn mount_error(mountpoint: &Path, reason: impl Into<String>) -> MountError {
    MountError { mountpoint: mountpoint.to_owned(), reason: reason.into() }
}

/// Detaches a mount whose daemon has died, and logs a warning. Until then, any access to the mount
/// point fails with `ENOTCONN`.
///
/// # Errors
/// Returns a [`MountError`] if the mount hangs, or cannot be detached.
pub fn clear_dead(mountpoint: &Path) -> Result<(), MountError> {
    super::stuck::abort_if_stuck(mountpoint).map_err(|error| {
        let advice = "run `umount -f` on it as root";
        mount_error(
            mountpoint,
            format!("its daemon was killed, but cannot exit ({error}); {advice}"),
        )
    })?;

    if super::stuck::is_hung(mountpoint) {
        let seconds = super::stuck::RESPONSE_TIMEOUT.as_secs();
        let advice = "`cairn status` names its daemon";
        return Err(mount_error(
            mountpoint,
            format!("it has not responded for {seconds} s; {advice}"),
        ));
    }

    // Use `statfs`, because a dead mount's attributes may still be cached.
    if matches!(rustix::fs::statfs(mountpoint), Err(Errno::NOTCONN)) {
        tracing::warn!(mountpoint = %mountpoint.display(), "unmounting a dead mount");
        detach(mountpoint)?;
    }
    Ok(())
}

/// Checks the prerequisites of a mount, to give better errors than the kernel would.
pub fn check_prerequisites(mountpoint: &Path) -> Result<(), MountError> {
    clear_dead(mountpoint)?;
    match std::fs::metadata(mountpoint) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Err(mount_error(mountpoint, "no such directory; create it with mkdir -p"));
        }
        Err(error) => return Err(mount_error(mountpoint, error.to_string())),
        Ok(meta) if !meta.is_dir() => return Err(mount_error(mountpoint, "not a directory")),
        Ok(_) => {}
    }

    check_support()
        .map_err(|missing| mount_error(mountpoint, format!("{}; {}", missing.cause, missing.fix)))
}

/// A missing prerequisite of FUSE mounts.
pub struct MissingSupport {
    pub cause: String,
    pub fix: &'static str,
}

/// Checks that this user can mount FUSE filesystems.
pub fn check_support() -> Result<(), MissingSupport> {
    let missing = |cause: &str, fix| Err(MissingSupport { cause: cause.to_owned(), fix });
    if !Path::new("/dev/fuse").exists() {
        return missing(
            "/dev/fuse does not exist",
            "load the fuse module (modprobe fuse) or pass the device to the container",
        );
    }

    if let Err(error) = std::fs::File::options().read(true).write(true).open("/dev/fuse") {
        return missing(
            &format!("cannot open /dev/fuse: {error}"),
            "run `chmod 666 /dev/fuse` as root (the default on most distributions)",
        );
    }

    let has_helper = std::env::var_os("PATH").is_some_and(|path| {
        std::env::split_paths(&path).any(|dir| dir.join("fusermount3").exists())
    });
    if !rustix::process::geteuid().is_root() && !has_helper {
        return missing(
            "unprivileged mounts need fusermount3, which is missing",
            "install the package fuse3",
        );
    }
    Ok(())
}

fn kernel_option(name: &str) -> MountOption {
    match name {
        "noatime" => MountOption::NoAtime,
        "nosuid" => MountOption::NoSuid,
        "nodev" => MountOption::NoDev,
        "noexec" => MountOption::NoExec,
        "sync" => MountOption::Sync,
        "dirsync" => MountOption::DirSync,
        other => MountOption::CUSTOM(other.to_owned()),
    }
}

/// Mounts the filesystem, and returns once it serves requests.
///
/// # Errors
/// Returns a [`MountError`] if `/dev/fuse` is missing, an ordinary user has no `fusermount3`, or
/// the mount point is unusable.
pub fn mount(
    vfs: &Arc<Vfs>,
    mountpoint: &Path,
    options: &MountOptions,
) -> Result<Session, MountError> {
    let active = ActiveVfs::new(Arc::clone(vfs), vfs.is_following());
    let forwarding = None;
    mount_active(&active, forwarding, mountpoint, options, OwnerMap::default())
}

/// Like [`mount`], for a filesystem that may be replaced while it is mounted. With `forwarding`,
/// the requests go to a cluster's leader. `owners` translates the stored user and group IDs.
pub fn mount_active(
    active: &Arc<ActiveVfs>,
    forwarding: Option<Arc<ForwardingVfs>>,
    mountpoint: &Path,
    options: &MountOptions,
    owners: OwnerMap,
) -> Result<Session, MountError> {
    check_prerequisites(mountpoint)?;
    let vfs = Arc::clone(&active.get());

    let requests = Requests::start(vfs.bridge().clone(), forwarding.is_some());
    let requests = requests.map_err(|e| mount_error(mountpoint, e.to_string()))?;

    // On a single CPU, the caller cannot run while a thread polls for its request.
    let has_several_cpus = std::thread::available_parallelism().is_ok_and(|count| count.get() > 1);
    let busy_poll =
        Arc::new(BusyPoll::new(if has_several_cpus { options.poll } else { Duration::ZERO }));
    let fs: Arc<dyn Operations> = match &forwarding {
        Some(fs) => Arc::<ForwardingVfs>::clone(fs),
        None => Arc::<ActiveVfs>::clone(active),
    };

    let stale_pages = Arc::new(StalePages::default());
    let filesystem = CairnFs {
        fs: Arc::clone(&fs),
        active: Arc::clone(active),
        forwarding,
        requests,
        busy_poll: Arc::clone(&busy_poll),
        readdirplus: ReaddirplusHeuristic::default(),
        // A file that another machine writes is not immutable.
        passthrough: (options.passthrough && !fs.is_shared()).then(Passthrough::new),
        owners: Owners { map: owners },
        stale_pages: Arc::clone(&stale_pages),
    };

    let background = spawn_session(filesystem, &busy_poll, mountpoint, options)?;
    stale_pages.connect(background.notifier());
    vfs.set_kernel_cache(Arc::new(CacheInvalidator {
        notifier: background.notifier(),
        stale_pages,
    }));

    // INIT is complete and the threads are serving requests. No call here may wait for a reply from
    // this mount. If the process were killed meanwhile, it could neither reply nor exit, because
    // the kernel waits for requests that were already read.
    if let Err(error) = super::root_mount::set_readahead(mountpoint, READ_AHEAD_KIB) {
        tracing::debug!(%error, "cannot raise the kernel's readahead; keeping the default");
    }
    Ok(Session { background, mountpoint: mountpoint.to_owned() })
}

/// Mounts `filesystem`, directly as root or else through `fusermount3`, and starts its threads.
fn spawn_session(
    filesystem: CairnFs,
    busy_poll: &BusyPoll,
    mountpoint: &Path,
    options: &MountOptions,
) -> Result<BackgroundSession, MountError> {
    let mut config = Config::default();
    config.acl = if options.allow_other { SessionACL::All } else { SessionACL::Owner };
    config.n_threads = Some(options.threads.max(1));
    config.clone_fd = true;
    readers::check_resources(options.threads.max(1))
        .map_err(|reason| mount_error(mountpoint, reason))?;

    let spawn = |session: fuser::Session<CairnFs>| {
        busy_poll.watch(session.as_fd().try_clone_to_owned()?);
        session.spawn()
    };
    let refused = |e| mount_error(mountpoint, format!("the kernel refused the mount: {e}"));

    if rustix::process::geteuid().is_root() {
        let device = super::root_mount::mount(mountpoint, options).map_err(refused)?;
        let session = fuser::Session::from_fd(filesystem, device, config.acl, config);
        return match session.and_then(spawn) {
            Ok(background) => Ok(background),
            Err(error) => {
                // The device is closed, so the mount is dead.
                detach(mountpoint)?;
                Err(refused(error))
            }
        };
    }

    config.mount_options = fusermount_options(options);

    // `fusermount3` mounts only on a directory that the user can write to.
    let _reopened = Reopened::at(mountpoint).map_err(|e| mount_error(mountpoint, e.to_string()))?;
    fuser::Session::new(filesystem, mountpoint, &config).and_then(spawn).map_err(refused)
}

/// Returns the options with which `fusermount3` mounts the filesystem.
fn fusermount_options(options: &MountOptions) -> Vec<MountOption> {
    let mut mount_options = vec![
        MountOption::FSName(options.source.clone()),
        MountOption::Subtype("cairn".into()),
        MountOption::DefaultPermissions,
    ];
    if options.read_only {
        mount_options.push(MountOption::RO);
    }
    mount_options.extend(options.kernel_options.iter().map(|name| kernel_option(name)));
    mount_options
}

/// Unmounts the filesystem even if it is busy.
fn detach(mountpoint: &Path) -> Result<(), MountError> {
    let lazy = true;
    unmount(mountpoint, lazy)
}

/// Unmounts the filesystem. With `lazy`, detaches it even if it is busy.
///
/// # Errors
/// Returns a [`MountError`] if the mount is busy or nothing is mounted there.
pub fn unmount(mountpoint: &Path, lazy: bool) -> Result<(), MountError> {
    if rustix::process::geteuid().is_root() {
        unmount_as_root(mountpoint, lazy)
    } else {
        unmount_with_fusermount(mountpoint, lazy)
    }
}

fn unmount_as_root(mountpoint: &Path, lazy: bool) -> Result<(), MountError> {
    let flags = if lazy { UnmountFlags::DETACH } else { UnmountFlags::empty() };
    let unmounted = super::root_mount::unmount(mountpoint, flags);
    unmounted.map_err(|error| match Errno::from_io_error(&error) {
        Some(Errno::BUSY) => mount_error(
            mountpoint,
            "busy: a process has open files or its working \
             directory in the mount (see `fuser -vm`)",
        ),
        Some(Errno::INVAL) => mount_error(mountpoint, "not mounted"),
        _ => mount_error(mountpoint, error.to_string()),
    })
}

fn unmount_with_fusermount(mountpoint: &Path, lazy: bool) -> Result<(), MountError> {
    let mut command = Command::new("fusermount3");
    command.arg("-u");
    if lazy {
        command.arg("-z");
    }

    let reason = match command.arg("--").arg(mountpoint).output() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => format!("cannot run fusermount3: {error}; install the package fuse3"),
    };
    Err(mount_error(mountpoint, reason))
}
