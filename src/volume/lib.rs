//! Creates, opens, recovers and closes a volume, and runs its background workers.
//!
//! - [`Volume`] owns one instance of each lower layer: the metadata, the local store, replication
//!   and the filesystem. [`CreateOptions`], [`VolumeMode`] and [`RecoverOptions`] say how to
//!   create, open and recover it.
//! - [`config`] has the settings in `cairn.toml`.
//! - [`protocol`] has the request and the response of every operation, and the control socket that
//!   carries them.
//!
//! Opening takes the folder's lock, obtains ownership, and loads the backends' metadata if the
//! local one is outdated ([`startup`]). It then builds the components ([`open`]). [`Volume::close`]
//! commits all changes, writes a final checkpoint of the metadata and releases ownership.
//!
//! # Invariants
//!
//! - One process holds a volume at a time, either the daemon of a mount or a command that works
//!   offline.
//! - Only one writer at a time *owns* a volume, which it records on the backends.
//! - `volume.json` is written last when a volume is created, so a folder without it is not a
//!   volume.
//!
//! # The volume folder
//!
//! | path | content |
//! |---|---|
//! | `volume.json` | identity |
//! | `cairn.toml` | settings |
//! | `lock` | locked by the process that holds the volume; contains its pid |
//! | `control.sock` | control socket, while a daemon runs |
//! | `keys/` | the keyring, and what is known about each encrypted backend |
//! | `meta/` | metadata engine |
//! | `store/` | local block store |
//! | `store.reserve` | disk space that is freed for deletions on a full disk |
//! | `checkpoints/` | metadata checkpoints (Parquet) |
//! | `events/` | event log (Parquet) |
//! | `history.parquet` | history of the metrics |
//! | `places/` | cached pack indexes of the backends |
//! | `collect/` | state of garbage collection on the backends |
//! | `spool/` | temporary files of imports and exports |
//! | `rebuild/` | replacement metadata, while it is being staged |
//! | `recovering` | marker of a recovery that has not written the identity yet |
//! | `follow/` | a follower's journal records |
//! | `cluster/` | a cluster node's certificate and key, and the settings that it has received |
//! | `schedules.json` | history of the scheduled runs |
//! | `backup-log/` | the last backup and drill of each target, and its known damage |
//! | `backup-cache/` | indexes of encrypted backup targets that this machine cannot read back |
//! | `tokens.json` | digests of the API tokens |
//! | `disabled.json` | schedules, hooks and tokens that a recovery has not enabled |
//! | `folder.json` | the adopted folder, if any |
//! | `adopting`, `left` | markers of `cairn adopt` and `cairn leave`, with the folder's path |
//! | `move.db` | the files that either of them still has to move |
//! | `hidden.json` | count of the files that the mount hides |
//! | `daemon.log` | the daemon's log |

pub mod backend;
pub mod blocks;
mod close;
pub mod config;
pub mod conflicts;
pub mod create;
pub mod file_names;
mod files;
pub mod folder_check;
pub mod follow;
mod handle;
pub mod identity;
pub mod lookup;
pub mod mountpoint;
pub mod open;
mod options;
pub mod owner;
pub mod protocol;
pub mod rebuild;
pub mod recovery;
pub mod safety;
pub mod schedule_log;
pub mod settings;
pub mod spool;
pub mod startup;
pub mod workers;

pub use self::handle::Volume;
pub use self::handle::record_event;
pub use self::options::check_local;
pub use self::options::{CreateOptions, RecoverOptions, VolumeMode};
