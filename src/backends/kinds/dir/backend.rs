//! [`DirBackend`]: opens a directory and implements [`Backend`] on it.
//!
//! All file I/O blocks, so each call moves its arguments to a blocking task, and a semaphore bounds
//! the number of such tasks. The tasks check that the directory is still the one that was opened,
//! so that an unmounted disk is reported as unavailable instead of empty.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::runtime::{DiskSpace, SpaceReserve, Worker};
use cairnfs_base::types::{Block, Cid};
use rustix::fs::StatVfsMountFlags;
use tokio::sync::Semaphore;
use uuid::Uuid;

use super::blocking::{THREADS, run};
use super::blocks::{Blocks, Capacity};
use super::errno::{classify_read_error, errno_of, explain};
use super::root::Root;
use crate::backend::{Backend, Capabilities, Layout, ListPage, Presence, Usage};
use crate::error::{BackendError, ErrorKind, Result};
use crate::journal::JournalStore;
use crate::leaves::Leaves;
use crate::operation::may_use_reserve;
use crate::settings::PlaceOptions;

/// Reason reported when the backend is read-only without being configured that way.
const MOUNTED_READ_ONLY: &str = "its filesystem is mounted read-only";

/// Returns the disk space that is reserved for checkpoints (saved versions of the volume). It lets
/// a full disk record a newer checkpoint, after which the data of the older one can be deleted.
fn checkpoint_reserve(blocks: &Blocks) -> SpaceReserve {
    let path = blocks.root_dir.path.join("reserve-checkpoint");
    SpaceReserve { path, bytes: 8 << 20, margin_bytes: 32 << 20 }
}

fn is_mounted_read_only(path: &Path) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|stat| stat.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// Leaves (the data blocks of a file) of at least this many bytes are read one at a time and synced
/// in batches. See `src/docs/design/writes.md`.
const STREAMED_LEAF_MIN_BYTES: u64 = 256 << 10;

/// A backend that stores blocks in a local directory.
pub struct DirBackend {
    pub(super) blocks: Arc<Blocks>,
    /// The failure domain: the one that the URL names, or else the device.
    pub(super) domain: String,
    /// The reason why the backend is read-only, if it is.
    pub(super) read_only: Option<&'static str>,
    /// Bounds the number of blocking tasks.
    pub(super) threads: Arc<Semaphore>,
}

impl DirBackend {
    /// Opens the backend at `root`. With `create`, initializes it if the directory is missing or
    /// empty.
    ///
    /// # Errors
    /// Returns `Unavailable` if the backend does not exist and may not be created, `Unsupported`
    /// for a newer format, and `Invalid` if the directory contains unrelated files. Other errors
    /// are mapped from errno.
    pub fn open(root: &Path, options: PlaceOptions, create: bool) -> Result<Self> {
        let path =
            std::path::absolute(root).map_err(|error| explain(root, "find", errno_of(&error)))?;
        let is_read_only_mount = is_mounted_read_only(&path);
        let read_only = if options.read_only {
            Some("its URL has `read_only=1`")
        } else if is_read_only_mount {
            Some(MOUNTED_READ_ONLY)
        } else {
            None
        };

        let root_dir = Root::open(&path, create, read_only.is_none())?;
        let major = rustix::fs::major(root_dir.device);
        let minor = rustix::fs::minor(root_dir.device);
        let domain = match options.domain {
            Some(name) => format!("domain:{name}"),
            None => format!("device:{major}:{minor}"),
        };
        let blocks = Arc::new(Blocks::new(root_dir, options.capacity));
        count_in_background(&blocks);
        Ok(Self { blocks, domain, read_only, threads: Arc::new(Semaphore::new(THREADS)) })
    }

    /// Returns the backend's ID, which is stored in the directory. Two paths to the same backend
    /// therefore yield the same ID.
    pub fn id(&self) -> Uuid {
        self.blocks.root_dir.id
    }

    /// Returns how many non-block files listings have skipped in `blocks`.
    pub fn ignored_files(&self) -> u64 {
        self.blocks.ignored_files()
    }

    /// Fails with `ReadOnly` if the backend is read-only.
    pub(super) fn refuse_writes(&self) -> Result<()> {
        match self.read_only {
            None => Ok(()),
            Some(reason) => {
                let message = format!("{} is read-only: {reason}", self.location());
                Err(BackendError::new(ErrorKind::ReadOnly, message))
            }
        }
    }

    /// Runs `work` on a blocking thread. If the current operation may use the checkpoint reserve,
    /// and the disk is full, the reserve is released first.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Blocks) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let may_use_reserve = may_use_reserve();
        let work = move |blocks: &Blocks| {
            if may_use_reserve {
                checkpoint_reserve(blocks).release_if_full();
            }
            work(blocks)
        };
        run(&self.threads, &self.blocks, work).await
    }
}

/// Counts the stored bytes on a background thread, which stops early if the backend is dropped.
fn count_in_background(blocks: &Arc<Blocks>) {
    let weak = Arc::downgrade(blocks);
    let work = move || {
        // Hold a strong reference only while counting. This thread may end up as the last owner.
        let Some(blocks) = weak.upgrade() else { return };
        let is_backend_open = || Arc::strong_count(&blocks) > 1;
        match blocks.count(is_backend_open) {
            Ok(true) => blocks.counter.complete_scan(),
            Ok(false) => blocks.counter.abandon_scan(),
            Err(errno) => {
                let path = blocks.root_dir.path.display();
                tracing::warn!(%path, %errno, "cannot count blocks; backend usage is unknown");
                blocks.counter.abandon_scan();
            }
        }
    };

    if let Err(error) = Worker::new("cairn-count").run(work) {
        tracing::warn!(%error, "cannot start a thread to count the backend's blocks");
        blocks.counter.abandon_scan();
    }
}

#[async_trait]
impl Backend for DirBackend {
    fn kind(&self) -> &'static str {
        "dir"
    }

    fn location(&self) -> String {
        self.blocks.root_dir.path.display().to_string()
    }

    fn id(&self) -> Option<Uuid> {
        Some(self.blocks.root_dir.id)
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            layout: Layout::Blocks,
            range_reads: true,
            list: true,
            delete: true,
            verifies: false,
            durable: true,
            read_only: self.read_only.is_some(),
            failure_domain: self.domain.clone(),
            // Enough concurrency for the filesystem journal to commit several syncs together.
            parallel_puts: 8,
        }
    }

    fn journal(&self) -> Option<&dyn JournalStore> {
        Some(self)
    }

    async fn put(&self, block: &Block) -> Result<()> {
        self.put_many(std::slice::from_ref(block)).await
    }

    async fn put_many(&self, blocks: &[Block]) -> Result<()> {
        self.refuse_writes()?;
        let batch = blocks.to_vec();
        let capacity = if may_use_reserve() { Capacity::Waived } else { Capacity::Enforced };
        self.run(move |blocks| blocks.put_all(&batch, capacity)).await
    }

    fn leaves_from(&self) -> Option<u64> {
        Some(STREAMED_LEAF_MIN_BYTES)
    }

    async fn put_leaves(&self, leaves: &Leaves) -> Result<()> {
        self.refuse_writes()?;

        // The blocking task holds a weak reference, so it stops reading if this call is cancelled.
        let strong_leaves = Arc::new(leaves.clone());
        let weak_leaves = Arc::downgrade(&strong_leaves);
        let rows = strong_leaves.rows().to_vec();
        let read = move |(cid, len)| match weak_leaves.upgrade() {
            Some(leaves) => leaves.read(cid, len),
            None => Err(BackendError::new(ErrorKind::Other, "the upload was cancelled")),
        };
        self.run(move |blocks| blocks.put_leaves(&rows, &read)).await
    }

    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes> {
        let cid = *cid;
        let writable = self.read_only.is_none();
        self.run(move |blocks| {
            let probe = || {
                blocks.root_dir.check()?;
                blocks.root_dir.probe_disk(writable)
            };
            blocks.get(&cid, range).map_err(|error| classify_read_error(error, probe))
        })
        .await
    }

    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        let cids = cids.to_vec();
        self.run(move |blocks| blocks.presence(&cids)).await
    }

    async fn delete(&self, cid: &Cid) -> Result<()> {
        self.delete_many(std::slice::from_ref(cid)).await
    }

    async fn delete_many(&self, cids: &[Cid]) -> Result<()> {
        self.refuse_writes()?;
        let cids = cids.to_vec();
        self.run(move |blocks| blocks.delete_all(&cids)).await
    }

    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage> {
        let from = from.map(str::to_owned);
        self.run(move |blocks| blocks.list(from.as_deref(), limit)).await
    }

    async fn put_name(&self, name: &str, cid: &Cid) -> Result<()> {
        self.refuse_writes()?;
        let name = name.to_owned();
        let cid = *cid;
        self.run(move |blocks| {
            blocks.root_dir.check()?;
            super::names::put(&blocks.root_dir, &name, &cid)
        })
        .await
    }

    async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>> {
        let prefix = prefix.to_owned();
        self.run(move |blocks| {
            let names = super::names::list(&blocks.root_dir, &prefix)?;
            blocks.root_dir.check()?;
            Ok(names)
        })
        .await
    }

    async fn delete_name(&self, name: &str) -> Result<()> {
        self.refuse_writes()?;
        let name = name.to_owned();
        self.run(move |blocks| {
            blocks.root_dir.check()?;
            super::names::delete(&blocks.root_dir, &name)
        })
        .await
    }

    async fn usage(&self) -> Result<Usage> {
        self.run(|blocks| {
            blocks.root_dir.check()?;
            let disk = DiskSpace::under(&blocks.root_dir.blocks)
                .map_err(|errno| blocks.root_dir.fail("query the free space of", errno))?;
            let used_bytes = blocks.add_pack_bytes(blocks.counter.used_bytes());

            let Some(limit) = blocks.capacity else {
                return Ok(Usage {
                    used_bytes,
                    capacity_bytes: Some(disk.capacity),
                    available_bytes: Some(disk.available),
                });
            };

            // Both the configured limit and the size of the disk apply.
            let available_bytes =
                used_bytes.map(|used| limit.saturating_sub(used).min(disk.available));
            Ok(Usage {
                used_bytes,
                capacity_bytes: Some(limit.min(disk.capacity)),
                available_bytes,
            })
        })
        .await
    }

    async fn probe(&self) -> Result<()> {
        let writable = self.read_only.is_none();
        let was_mounted_read_only = self.read_only == Some(MOUNTED_READ_ONLY);
        self.run(move |blocks| {
            blocks.root_dir.check()?;
            if was_mounted_read_only && !is_mounted_read_only(&blocks.root_dir.path) {
                let message = format!(
                    "{} is writable again and must be reopened",
                    blocks.root_dir.path.display()
                );
                return Err(BackendError::new(ErrorKind::Unavailable, message));
            }

            blocks.root_dir.probe_disk(writable)?;
            if writable {
                checkpoint_reserve(blocks).claim();
            }
            Ok(())
        })
        .await
    }
}
