//! The filesystem behind a mount. On a cluster's node it is replaced when the node's role changes, while
//! the kernel keeps its inodes and open files.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{RwLock, RwLockReadGuard};
use quick_cache::sync::Cache;

use super::filesystem::Vfs;
use super::handle::HandleId;
use crate::types::{Ino, Timestamp};

/// The only writer notifies the kernel of the changes that bypass it.
const EXCLUSIVE_TTL: Duration = Duration::from_hours(1);
/// Other machines may change the tree this long after this one has stopped writing.
pub(crate) const SHARED_TTL: Duration = Duration::from_secs(1);
/// Number of files whose pages the kernel may keep from one open to the next.
const CACHED_FILES: usize = 65_536;

/// How long the kernel may cache a reply.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CacheTimes {
    pub attributes: Duration,
    pub entry: Duration,
}

impl CacheTimes {
    pub fn only_if(self, may_keep: bool) -> Self {
        if may_keep { self } else { Self::default() }
    }
}

pub(crate) struct ActiveVfs {
    current: RwLock<Arc<Vfs>>,
    /// On a mount whose tree other machines change: each file's version and ctime at its last open.
    opened: Option<Cache<Ino, (u64, Timestamp)>>,
}

impl ActiveVfs {
    /// `is_shared` says that another machine writes the tree, or may do so later.
    pub fn new(vfs: Arc<Vfs>, is_shared: bool) -> Arc<Self> {
        let opened = is_shared.then(|| Cache::new(CACHED_FILES));
        Arc::new(Self { current: RwLock::new(vfs), opened })
    }

    pub fn is_shared(&self) -> bool {
        self.opened.is_some()
    }

    /// Returns the filesystem, which is not replaced while the guard exists.
    pub fn get(&self) -> RwLockReadGuard<'_, Arc<Vfs>> {
        self.current.read_recursive()
    }

    /// Returns the cache times of a reply, which are zero unless it `may_keep`.
    pub fn cache_times(&self, may_keep: bool) -> CacheTimes {
        match (may_keep, self.is_shared()) {
            (false, _) => CacheTimes::default(),
            (true, false) => CacheTimes { attributes: EXCLUSIVE_TTL, entry: EXCLUSIVE_TTL },
            (true, true) => {
                let entry = if self.may_cache_names() { SHARED_TTL } else { Duration::ZERO };
                CacheTimes { attributes: SHARED_TTL, entry }
            }
        }
    }

    pub fn may_cache_names(&self) -> bool {
        !self.is_shared() || self.get().base.access.refuse_fenced().is_ok()
    }

    /// Returns whether the pages that the kernel has of a file are valid for this new handle.
    pub fn keeps_pages(&self, id: HandleId) -> bool {
        let Some(opened) = &self.opened else { return true };
        let vfs = self.get();
        let Ok(ino) = vfs.shared.handles.get(id).map(|handle| handle.node.ino) else {
            return false;
        };
        let Ok(record) = vfs.attributes.get(ino) else { return false };
        let before = opened.get(&ino);
        opened.insert(ino, (record.version, record.ctime));
        before == Some((record.version, record.ctime))
    }

    /// Moves the kernel's references and the open files to `new`, which then serves all requests.
    pub fn replace(&self, new: Arc<Vfs>) {
        let mut current = self.current.write();
        new.take_over_from(&current);
        std::mem::replace(&mut *current, new).base.locks.wake_readers();
    }
}
