//! `Command`: every request of release 37b5821 as one enum.
//!
//! The enum is a part of the released API, so its variants stay as they are. Its JSON is the wire
//! form of the control socket, in which the key `verb` names the operation. The crate itself uses
//! one struct per request, from `protocol::operations`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use cairnfs_base::types::AccessTimes;
use cairnfs_metadata::EventQuery;
use serde::{Deserialize, Serialize};

use super::pin_requests::RequestCommand;
use super::pins::{PinCommand, QueueCommand};
use super::snapshots::SnapshotCommand;
use crate::protocol::released::tokens::TokenCommand;

/// A client's request. Paths are byte strings relative to the volume root.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "verb", rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// Returns the volume's status.
    Status,
    /// Returns the details and replicas of a file or directory.
    Info {
        /// The file or directory to describe.
        path: Vec<u8>,
    },
    /// Returns a page of a directory, with each entry's pin.
    List {
        /// The directory to list.
        path: Vec<u8>,
        /// Searches the subtree for names that contain this text, ignoring case.
        name: Option<String>,
        /// Maximum number of entries.
        limit: u16,
        /// The cursor returned with the previous page.
        after: Option<String>,
    },
    /// Returns the CID of a path.
    Cid {
        /// The file or directory whose CID is returned.
        path: Vec<u8>,
    },
    /// Waits until a path reaches its policy's durability level.
    Sync {
        /// The file or directory to sync.
        path: Vec<u8>,
    },
    /// Adds a backend.
    BackendAdd {
        /// URL of the new backend.
        url: String,
    },
    /// Changes the settings in a backend's URL.
    BackendSet {
        /// Id of the backend.
        id: String,
        /// New values by setting name. An empty value removes the setting.
        values: BTreeMap<String, String>,
    },
    /// Tests a backend by writing, reading and deleting a block.
    BackendTest {
        /// URL of the backend.
        url: String,
        /// Initializes the backend if it does not exist, as adding it would.
        #[serde(default)]
        make: bool,
    },
    /// Lists backends.
    BackendList,
    /// Moves all replicas off a backend.
    BackendDrain {
        /// Id of the backend.
        id: String,
        /// Stops draining and returns the backend to service.
        stop: bool,
        /// Waits until the backend is empty or nothing more can be moved.
        wait: bool,
    },
    /// Removes a backend.
    BackendRemove {
        /// Id of the backend.
        id: String,
        /// Removes it even if it holds the last replica of some files.
        force: bool,
    },
    /// Makes a backend read-only.
    BackendReadOnly {
        /// Id of the backend.
        id: String,
        /// Makes it writable again.
        off: bool,
    },
    /// Probes a backend immediately, resets its health history, and verifies its replicas.
    BackendRecover {
        /// Id of the backend.
        id: String,
        /// Waits until the replicas are verified.
        wait: bool,
    },
    /// Creates missing replicas immediately.
    Heal {
        /// Heals only pins with a replica on this backend.
        backend: Option<String>,
        /// Heals only files below this path.
        path: Option<Vec<u8>>,
        /// Waits until healing completes.
        wait: bool,
    },
    /// Releases replicas that exceed their policy's maximum.
    Trim {
        /// Waits until they are released.
        wait: bool,
    },
    /// Returns the volume's policy and its replication and capacity settings.
    Settings,
    /// Changes settings. Runtime settings take effect immediately.
    Set {
        /// New values by their `section.key` in `cairn.toml`.
        values: BTreeMap<String, String>,
        /// Options to change in the volume's policy. May be empty.
        policy: String,
    },
    /// Adopts data that a backend already holds as replicas.
    BackendImport {
        /// Id of the backend.
        id: String,
        /// A folder of files named by CID, whose blocks are uploaded to the backend.
        folder: Option<Vec<u8>>,
        /// Only reports what would be adopted.
        dry_run: bool,
    },
    /// Writes a CAR archive of all pins that have a good replica on a backend.
    BackendExport {
        /// Id of the backend.
        id: String,
        /// The client's file descriptor to write to.
        fd: i32,
        /// CAR format version: 1 or 2.
        version: u8,
    },
    /// Replaces one backend with another.
    BackendReplace {
        /// Id of the backend to replace.
        old: String,
        /// URL of the new backend. `None` continues the replacement in progress.
        url: Option<String>,
        /// Waits until the old backend is removed.
        wait: bool,
        /// Stops the replacement.
        stop: bool,
    },
    /// Moves replicas from fuller backends to emptier ones.
    BackendRebalance {
        /// Waits until nothing is left to move.
        wait: bool,
        /// Only reports what would move.
        dry_run: bool,
        /// Stops the rebalance.
        stop: bool,
    },
    /// Moves replicas from one backend to another.
    Migrate {
        /// Id of the source backend.
        from: String,
        /// Id of the destination backend.
        to: String,
        /// Moves only the replicas of files below this path.
        path: Option<Vec<u8>>,
        /// Waits until nothing is left to move.
        wait: bool,
        /// Only reports what would move.
        dry_run: bool,
        /// Stops the migration.
        stop: bool,
    },
    /// Runs an SQL query on the metadata tables.
    Query {
        /// A single `SELECT` statement.
        sql: String,
        /// Maximum number of result rows.
        limit: u32,
        /// Timeout in seconds, including the wait for other queries.
        seconds: u32,
    },
    /// Reports the effect of losing some storage locations.
    SimulateLoss {
        /// Backend ids, or `local` for the local store.
        ids: Vec<String>,
    },
    /// Returns the policy of a path, a named policy, or the volume's policy.
    PolicyShow {
        /// The path whose policy is returned.
        path: Option<Vec<u8>>,
        /// The named policy to return. Takes precedence over `path`.
        name: Option<String>,
    },
    /// Creates or changes a named policy.
    PolicyDefine {
        /// Name of the policy.
        name: String,
        /// The policy in text form.
        text: String,
    },
    /// Lists the named policies.
    PolicyList,
    /// Removes a named policy.
    PolicyRemove {
        /// Name of the policy.
        name: String,
    },
    /// Explains a path's policy: the source of each rule, and the resulting placement.
    PolicyExplain {
        /// The path to explain.
        path: Vec<u8>,
    },
    /// Sets the policy of a path or of the volume.
    PolicySet {
        /// The path to change, or `None` for the volume's policy.
        path: Option<Vec<u8>>,
        /// The policy in text form. For a path, it may start with a policy name, and an empty
        /// string restores inheritance.
        text: String,
        /// Only reports what would change. Supported only for the volume's policy.
        #[serde(default)]
        dry_run: bool,
    },
    /// Runs a `cairn pin` command.
    Pin {
        /// The subcommand.
        pin: PinCommand,
    },
    /// Runs a `cairn queue` command.
    Queue {
        /// The subcommand.
        queue: QueueCommand,
    },
    /// Runs a Pinning Service API command.
    Requests {
        /// The subcommand.
        request: RequestCommand,
    },
    /// Runs a `cairn snapshot` command.
    Snapshot {
        /// The subcommand.
        snapshot: SnapshotCommand,
    },
    /// Sets a directory's quota.
    QuotaSet {
        /// The directory to limit.
        path: Vec<u8>,
        /// Size limit in bytes. 0 removes the limit and `None` keeps it.
        bytes: Option<u64>,
        /// Inode limit. 0 removes the limit and `None` keeps it.
        inodes: Option<u64>,
    },
    /// Returns the quotas that apply to a path.
    QuotaShow {
        /// The path to inspect.
        path: Vec<u8>,
    },
    /// Lists the quotas at and below a path.
    QuotaList {
        /// Root of the subtree to list.
        path: Vec<u8>,
    },
    /// Removes a directory's quota.
    QuotaRemove {
        /// The directory that has the quota.
        path: Vec<u8>,
    },
    /// Exports a file or directory as a CAR archive.
    Export {
        /// The file or directory to export.
        path: Vec<u8>,
        /// The client's file descriptor to write to.
        fd: i32,
        /// CAR format version: 1 or 2.
        version: u8,
        /// Adds a second root that holds the metadata as Parquet.
        metadata: bool,
    },
    /// Imports a CAR archive.
    Import {
        /// Destination of the tree. Must not exist.
        path: Vec<u8>,
        /// The client's file descriptor to read from.
        fd: i32,
    },
    /// Writes a checkpoint.
    Checkpoint {
        /// Writes a full base checkpoint instead of a delta.
        base: bool,
        /// Writes it immediately instead of waiting for the next interval.
        now: bool,
    },
    /// Checks the consistency of the volume.
    Fsck {
        /// Repairs problems where possible.
        repair: bool,
        /// Rehashes every block.
        deep: bool,
    },
    /// Reports or deletes unreferenced blocks in the local store and on the backends.
    Gc {
        /// Limits the command to one backend, or to `local` for the local store.
        id: Option<String>,
        /// Deletes the blocks instead of only reporting them.
        run: bool,
        /// Ignores the grace period.
        no_grace: bool,
    },
    /// Lists unreferenced pins that can still be restored.
    TrashList {
        /// The cursor returned with the previous page.
        after: Option<String>,
        /// Maximum number of results.
        limit: usize,
    },
    /// Restores an unreferenced pin as a file.
    TrashRestore {
        /// CID of the pin.
        cid: String,
        /// Destination of the file. Must not exist.
        path: Vec<u8>,
    },
    /// Returns a page of events, or streams them.
    Events {
        /// Selects the events.
        query: EventQuery,
        /// Keeps streaming new events.
        follow: bool,
    },
    /// Returns the volume's metrics over time.
    History {
        /// Names of the metrics to return, or empty for all.
        metrics: Vec<String>,
        /// Start in seconds since the Unix epoch. Defaults to a day before `to`.
        from: Option<i64>,
        /// End in seconds since the Unix epoch. Defaults to now.
        to: Option<i64>,
        /// Maximum number of points per series.
        points: u16,
    },
    /// Serves the API and the dashboard while the client stays connected. The response is a stream.
    Http {
        /// The address to listen on.
        listen: SocketAddr,
    },
    /// Serves files and blocks over HTTP while the client stays connected. The response is a
    /// stream.
    Gateway {
        /// The address to listen on, as `ADDRESS:PORT`.
        listen: String,
        /// Path of a file with one `ROLE TOKEN` pair per line.
        tokens: Option<PathBuf>,
        /// Paths of the TLS certificate chain and its private key.
        tls: Option<(PathBuf, PathBuf)>,
        /// Allows a non-loopback address without tokens or TLS.
        insecure: bool,
        /// Also serves files that are not world-readable.
        all: bool,
    },
    /// Sends a test alarm to every hook.
    HooksTest,
    /// Manages the tokens of the HTTP API.
    Token {
        /// The subcommand.
        token: TokenCommand,
    },
    /// Returns the dashboard's URL with a one-time sign-in code.
    Open,
    /// Returns the current metrics.
    Stats,
    /// Downloads all files into the local store.
    Fetch,
    /// Applies the options of a remount by mount(8).
    Remount {
        /// Whether the mount is now read-only.
        read_only: bool,
        /// When reads update access times.
        access_times: AccessTimes,
    },
    /// Drains the replication queue and unmounts the volume.
    Umount {
        /// Unmounts without waiting for pending replication.
        force: bool,
        /// Maximum time to wait for the queue to drain, in seconds.
        timeout_s: Option<u64>,
    },
}
