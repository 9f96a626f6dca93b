//! Creates, opens, recovers and closes a volume, and runs its background workers.
//!
//! A [`Volume`] owns one instance of each lower layer: the metadata, the local store, replication
//! and the filesystem. One process holds a volume at a time, either the daemon of a mount or a
//! command that works offline.
//!
//! Only one writer at a time *owns* a volume, which it records on the backends. Opening takes the
//! folder's lock, obtains that ownership, and loads the backends' metadata if the local one is
//! outdated (`startup`). It then builds the components (`open`). Closing commits all changes,
//! writes a final checkpoint of the metadata and releases ownership (`close`).
//!
//! The volume folder holds:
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
//! | `places/` | cached pack indexes of the backends |
//! | `collect/` | state of garbage collection on the backends |
//! | `spool/` | temporary files of imports and exports |
//! | `rebuild/` | replacement metadata, while it is being staged |
//! | `recovering` | marker of a recovery that has not written the identity yet |
//! | `follow/` | a follower's journal records |
//! | `cluster/` | a cluster node's certificate and key, and the settings that it has received |
//! | `schedules.json` | history of the scheduled runs |
//! | `tokens.json` | digests of the API tokens |
//! | `disabled.json` | schedules, hooks and tokens that a recovery has not enabled |
//! | `adopting`, `left` | markers of `cairn adopt` and `cairn leave`, with the folder's path |
//! | `move.db` | the files that either of them still has to move |
//! | `hidden.json` | count of the files that the mount hides |
//! | `daemon.log` | the daemon's log |

pub(crate) mod backend;
pub(crate) mod blocks;
mod close;
pub(crate) mod conflicts;
pub(crate) mod create;
pub(crate) mod file_names;
mod files;
pub(crate) mod folder_check;
pub(crate) mod follow;
mod handle;
pub(crate) mod identity;
pub(crate) mod lookup;
pub(crate) mod mountpoint;
pub(crate) mod open;
mod options;
pub(crate) mod owner;
pub(crate) mod rebuild;
pub(crate) mod recovery;
pub(crate) mod safety;
pub(crate) mod schedule_log;
pub(crate) mod settings;
pub(crate) mod spool;
pub(crate) mod startup;
pub(crate) mod workers;

pub use self::handle::Volume;
pub(crate) use self::handle::record_event;
pub(crate) use self::options::check_local;
pub use self::options::{CreateOptions, RecoverOptions, VolumeMode};
