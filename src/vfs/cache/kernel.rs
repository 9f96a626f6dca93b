//! Decides what the kernel may cache, and invalidates its caches.

use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::types::Ino;
use cairnfs_base::types::macros::component;
use cairnfs_metadata::{RESTORE_POINTS_FOLDER, SNAPSHOTS_FOLDER};
use parking_lot::RwLock;
use tokio::sync::watch;

use super::external_creates::{CreateScope, ExternalCreates};

/// Invalidates the kernel's caches after changes that bypass it, such as imports.
///
/// Directory entries are never invalidated: `fuse_reverse_inval_entry` waits for the directory's
/// lock, which may be held by a process that is waiting for this daemon. New names are created
/// through [`begin_making`](crate::Grafts::begin_making) instead.
pub trait KernelCache: Send + Sync {
    /// Invalidates the attributes of an inode whose data has not changed.
    fn invalidate_attributes(&self, ino: Ino);
    /// Invalidates the listing of a directory whose entries have changed.
    fn invalidate_listing(&self, directory: Ino);
    /// Invalidates the pages of a file that another machine has changed, also those that are
    /// mapped. Never blocks, and may take effect after the call.
    fn invalidate_data(&self, ino: Ino) -> Invalidation;
}

/// An invalidation of a file's pages. It is complete once the sender of its channel is dropped.
pub struct Invalidation(pub(crate) watch::Receiver<()>);

impl Invalidation {
    /// Waits until the kernel has dropped the pages.
    pub(crate) async fn completed(mut self) {
        while self.0.changed().await.is_ok() {}
    }
}

component! {
    /// Invalidates the kernel's caches once it is connected, and limits what it may cache while
    /// files are being created without its knowledge, as by an import.
    pub struct KernelCaches() {
        /// `None` until the filesystem is connected to a kernel.
        kernel: RwLock<Option<Arc<dyn KernelCache>>> = RwLock::default(),
        external_creates: ExternalCreates = ExternalCreates::default(),
    }
}

impl KernelCaches {
    pub(crate) fn kernel_cache(&self) -> Option<Arc<dyn KernelCache>> {
        self.kernel.read().clone()
    }

    pub(crate) fn set_kernel_cache(&self, cache: Arc<dyn KernelCache>) {
        *self.kernel.write() = Some(cache);
    }

    /// Invalidates the attributes that the kernel has cached for `ino`.
    pub fn invalidate_attributes(&self, ino: Ino) {
        if let Some(kernel) = self.kernel.read().as_ref() {
            kernel.invalidate_attributes(ino);
        }
    }

    /// Has the kernel drop its pages of `ino` soon. Call it once reads return the new data. Never
    /// blocks. Returns `None` if there is no kernel.
    pub(crate) fn invalidate_data(&self, ino: Ino) -> Option<Invalidation> {
        self.kernel.read().as_ref().map(|kernel| kernel.invalidate_data(ino))
    }

    /// Invalidates the listing that the kernel has cached for `directory`.
    pub fn invalidate_listing(&self, directory: Ino) {
        if let Some(kernel) = self.kernel.read().as_ref() {
            kernel.invalidate_listing(directory);
        }
    }

    /// Announces that `name` is about to be created without the kernel's knowledge. Returns how
    /// long the kernel may still have an earlier, failed lookup of it cached.
    pub(crate) fn begin_create(&self, scope: CreateScope, name: &[u8]) -> Duration {
        self.external_creates.begin(scope, name)
    }

    pub(crate) fn end_create(&self, scope: CreateScope) {
        self.external_creates.end(scope);
    }

    /// Returns the version to take before reading attributes that the kernel may cache.
    pub fn version(&self) -> u64 {
        self.external_creates.version()
    }

    /// Returns whether the kernel may cache attributes that were read after version `read_version`.
    pub(crate) fn may_cache(&self, ino: Ino, read_version: u64) -> bool {
        self.external_creates.may_cache(ino, read_version)
    }

    /// Returns how long the kernel may cache a lookup that failed after version `read_version`, if
    /// at all.
    pub(crate) fn negative_lease(
        &self,
        directory: Ino,
        name: &[u8],
        read_version: u64,
    ) -> Option<Duration> {
        // These folders appear with the first snapshot or restore point, so their absence must not
        // be cached.
        if directory == Ino::ROOT && [SNAPSHOTS_FOLDER, RESTORE_POINTS_FOLDER].contains(&name) {
            return None;
        }
        self.external_creates.negative_lease(directory, name, read_version)
    }
}
