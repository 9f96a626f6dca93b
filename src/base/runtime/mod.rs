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
pub mod key_file;
pub mod lock_order;
mod os;
mod pipeline;
pub mod progress;
mod secret;
mod shutdown;
mod spool;
mod step;
#[cfg(any(test, feature = "testing"))]
mod testing;
mod timeout;
mod token_bucket;
mod transfer_window;
mod worker;

pub use self::activity::Activity;
pub use self::bridge::{Bridge, BridgeError};
pub use self::caller_signals::{Callers, Watched};
pub use self::cancel::Cancel;
pub use self::clock::{Clock, SystemClock};
pub use self::os::atomic_replace::rename_new;
pub use self::os::atomic_replace::replace_file;
pub use self::os::atomic_replace::replace_file_with;
pub use self::os::attributes::{Refusal, SavedAccess, SavedAttributes, remove_default_acl};
pub use self::os::closed_directory::{Reopened, is_closed};
pub use self::os::descriptors::{descriptor_share, raise_descriptor_limit};
pub use self::os::direct_io::write_direct;
pub use self::os::directory::{Directory, descriptor_path, is_replaceable, open_entry};
pub use self::os::disk_space::DiskSpace;
pub use self::os::disk_space::free_inodes;
pub use self::os::disk_space::reserve::SpaceReserve;
pub use self::os::encryption::{encryption_of, has_fscrypt};
pub use self::os::heap::trim_heap;
pub use self::os::lease::has_writer;
pub use self::os::medium::{Medium, file_server_of, is_usb_disk};
pub use self::os::missing::if_exists;
pub use self::os::mounts::Mount;
pub use self::os::open_files::{
    FileUse, UseKind, Writers, other_mount_tables, uses_below, watchers_of,
};
pub use self::os::program::program_path;
pub use self::os::user::User;
pub use self::os::user::base_directory;
pub use self::os::writeback::{Streamed, Writeback};
pub use self::os::{desktop, own_mount};
pub use self::pipeline::{in_parallel, on_threads};
pub use self::pipeline::{pipeline, side_by_side};
pub use self::secret::{SecretSource, is_secret_name};
pub use self::shutdown::Shutdown;
pub use self::spool::{Held, Spool};
pub use self::step::Step;
#[cfg(any(test, feature = "testing"))]
pub use self::testing::{ManualClock, PausedClock, test_seed, test_size};
pub use self::timeout::within;
pub use self::token_bucket::TokenBucket;
pub use self::transfer_window::{TransferWindow, WindowSlot};
pub use self::worker::{Next, Schedule, Worker};
