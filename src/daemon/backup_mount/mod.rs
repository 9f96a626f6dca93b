//! Serves the backups of a target as a read-only filesystem. It needs no volume.
//!
//! Only the user who mounts it can enter it. That user has the target's key, and so may read every
//! file, whatever its saved mode. The modes and owners are shown, but grant nothing.

mod filesystem;
mod inodes;

use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use cairnfs_archive::backup::browse::random_access::RandomAccess;
use cairnfs_archive::backup::repository::Repository;
use cairnfs_base::runtime::{Mount, Worker};
use cairnfs_base::types::error::{Result, failed};
use cairnfs_vfs::fuse::check_prerequisites;
use fuser::{BackgroundSession, Config, MountOption, SessionACL};

use self::filesystem::BackupFs;
use self::inodes::Inodes;

/// The source of the mount in `/proc/mounts`. It is not a path, unlike that of a volume.
const SOURCE: &str = "cairn-backups";
/// The number of requests that can wait for the target at once.
const THREADS: usize = 4;

/// A mounted target.
pub(crate) struct BackupMount {
    session: BackgroundSession,
    reporter: JoinHandle<()>,
    /// The IDs of the backups that it does not show, because their heads are damaged.
    pub damaged: Vec<String>,
}

impl BackupMount {
    /// Mounts `target`, and returns once it serves requests. `on_damage` runs on a thread of its own
    /// after a read has met damage.
    pub fn start(
        target: Repository,
        mountpoint: &Path,
        on_damage: impl Fn() + Send + 'static,
    ) -> Result<Self> {
        check_prerequisites(mountpoint).map_err(failed)?;
        let (inodes, damaged) = Inodes::load(RandomAccess::new(target))?;

        let mut config = Config::default();
        config.acl = SessionACL::Owner;
        config.n_threads = Some(THREADS);
        config.mount_options = vec![
            MountOption::FSName(SOURCE.to_owned()),
            MountOption::RO,
            MountOption::NoSuid,
            MountOption::NoDev,
        ];

        let (damage, reports) = std::sync::mpsc::sync_channel(1);
        let report = move || reports.iter().for_each(|()| on_damage());
        let reporter = Worker::new("cairn-damage").spawn(report)?;
        let session = fuser::spawn_mount(BackupFs::new(inodes, damage), mountpoint, &config)
            .map_err(|error| failed(format!("cannot mount {}: {error}", mountpoint.display())))?;
        Ok(Self { session, reporter, damaged })
    }

    /// Blocks until it is unmounted, by any process.
    pub fn wait(self) -> Result<()> {
        self.session.join()?;
        self.reporter.join().map_err(|_| failed("cannot report the damage that was found"))
    }

    /// Returns the real path of `path` if a target is mounted there, even by a process that has died.
    pub fn at(path: &Path) -> Option<PathBuf> {
        let absolute = std::path::absolute(path).ok()?;
        let in_real_parent =
            || Some(absolute.parent()?.canonicalize().ok()?.join(absolute.file_name()?));
        let point = in_real_parent()?;
        let mount = Mount::all().ok()?.into_iter().rfind(|mount| mount.point == point)?;
        (mount.source == Path::new(SOURCE)).then_some(point)
    }
}
