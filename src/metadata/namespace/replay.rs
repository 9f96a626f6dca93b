//! Exempts a thread from inode flags and quotas while it replays changes after a cluster's
//! failover. The previous leader has already permitted those changes, so they must not be refused
//! now.
//!
//! Each file's changes are replayed separately from those of other files. A replay can therefore
//! pass through a size that fitted the quota only at the time, or meet a flag or a limit that was
//! set later.

use std::cell::Cell;

thread_local! {
    static IS_REPLAYING: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work`, in which no flag and no quota refuses this thread's changes. The changes still
/// count towards quota usage.
pub(crate) fn replaying<T>(work: impl FnOnce() -> T) -> T {
    struct Reset(bool);
    impl Drop for Reset {
        fn drop(&mut self) {
            IS_REPLAYING.set(self.0);
        }
    }

    let _reset = Reset(IS_REPLAYING.replace(true));
    work()
}

pub(super) fn is_replaying() -> bool {
    IS_REPLAYING.get()
}
