//! Runtime support: the boundary between synchronous and asynchronous code, background threads, the
//! clock and operating system resources.
//!
//! `fuse`, `vfs`, `metadata`, `content` and `store` run on synchronous threads; `backends`, the
//! executor and `api` run on tokio. [`Bridge`] is the only path between them, and no lock may be
//! held across a call to it.
//!
//! An operation that waits for a possibly unresponsive backend does not block a thread. It returns
//! a [`Step`] with a future, and is called again once that future completes.

mod activity;
mod bridge;
pub mod buffers;
mod caller_signals;
mod cancel;
mod clock;
pub mod failpoint;
pub(crate) mod key_file;
pub(crate) mod lock_order;
mod os;
mod pipeline;
pub(crate) mod progress;
mod secret;
mod shutdown;
mod spool;
mod step;
mod timeout;
mod token_bucket;
mod transfer_window;
mod worker;
mod writeback;

pub(crate) use self::activity::Activity;
pub use self::bridge::{Bridge, BridgeError};
pub use self::caller_signals::{Callers, Watched};
pub use self::cancel::Cancel;
#[cfg(test)]
pub(crate) use self::clock::PausedClock;
pub use self::clock::{Clock, ManualClock, SystemClock};
pub(crate) use self::os::atomic_replace::rename_new;
pub use self::os::atomic_replace::replace_file;
pub(crate) use self::os::atomic_replace::replace_file_with;
pub(crate) use self::os::attributes::{Refusal, SavedAccess, SavedAttributes, remove_default_acl};
pub(crate) use self::os::closed_directory::{Reopened, is_closed};
pub use self::os::descriptors::{descriptor_share, raise_descriptor_limit};
pub(crate) use self::os::direct_io::write_direct;
pub(crate) use self::os::directory::{Directory, descriptor_path, is_replaceable, open_entry};
pub use self::os::disk_space::DiskSpace;
pub(crate) use self::os::disk_space::free_inodes;
pub(crate) use self::os::encryption::{encryption_of, has_fscrypt};
pub(crate) use self::os::heap::trim_heap;
pub(crate) use self::os::lease::has_writer;
pub(crate) use self::os::medium::{Medium, file_server_of, is_usb_disk};
pub(crate) use self::os::missing::if_exists;
pub(crate) use self::os::mounts::Mount;
pub(crate) use self::os::open_files::{
    FileUse, UseKind, other_mount_tables, uses_below, watchers_of,
};
pub(crate) use self::os::program::program_path;
pub(crate) use self::os::space_reserve::SpaceReserve;
pub use self::os::user::User;
pub(crate) use self::os::user::base_directory;
pub(crate) use self::os::{desktop, own_mount};
pub(crate) use self::pipeline::{in_parallel, on_threads};
pub use self::pipeline::{pipeline, side_by_side};
pub use self::secret::{SecretSource, is_secret_name};
pub use self::shutdown::Shutdown;
pub use self::spool::{Held, Spool};
pub use self::step::Step;
pub use self::timeout::within;
pub(crate) use self::token_bucket::TokenBucket;
pub(crate) use self::transfer_window::{TransferWindow, WindowSlot};
pub(crate) use self::worker::{Next, Schedule, Worker};
pub use self::writeback::{Streamed, Writeback};

/// The seed of a randomised unit test: `CAIRN_SEED`, or 1. `scripts/soak seeds` varies it.
#[cfg(test)]
pub(crate) fn test_seed() -> u64 {
    std::env::var("CAIRN_SEED").map_or(1, |seed| seed.parse().expect("CAIRN_SEED is a number"))
}

/// The size of a unit test's input: `in_gate`, or `in_long_run` in `scripts/soak long`.
#[cfg(test)]
pub(crate) fn test_size<T>(in_gate: T, in_long_run: T) -> T {
    if std::env::var_os("CAIRN_LONG").is_some() { in_long_run } else { in_gate }
}
