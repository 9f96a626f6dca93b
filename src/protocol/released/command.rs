//! `Command`: every request of release 37b5821 as one enum.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::pin_requests::RequestCommand;
use super::pins::{PinCommand, QueueCommand};
use super::snapshots::SnapshotCommand;
use crate::metadata::EventQuery;
use crate::protocol::released::tokens::TokenCommand;
use crate::types::AccessTimes;

/// What a client asks for. Paths are the bytes from the volume's root.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "verb", rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// The volume's state.
    Status,
    /// A file or directory.
    Info {
        /// Path.
        path: Vec<u8>,
    },
    /// A page of a directory: each entry with its pin.
    List {
        /// Path.
        path: Vec<u8>,
        /// All below it whose names have this, whatever the case.
        name: Option<String>,
        /// At most so many.
        limit: u16,
        /// The cursor of the page before.
        after: Option<String>,
    },
    /// Its CID.
    Cid {
        /// Path.
        path: Vec<u8>,
    },
    /// Wait until the policy's level holds.
    Sync {
        /// Path.
        path: Vec<u8>,
    },
    /// Adds a backend.
    BackendAdd {
        /// Its URL.
        url: String,
    },
    /// Changes what the URL of a backend says of it.
    BackendSet {
        /// Its id.
        id: String,
        /// Settings and their values; an empty one takes a setting away.
        values: BTreeMap<String, String>,
    },
    /// Writes, reads and deletes at a place.
    BackendTest {
        /// Its URL.
        url: String,
        /// Makes it a place where it is none yet, as adding it would.
        #[serde(default)]
        make: bool,
    },
    /// Lists backends.
    BackendList,
    /// Moves all copies away from a backend.
    BackendDrain {
        /// Its id.
        id: String,
        /// Ends it: the backend is used again.
        stop: bool,
        /// Answers when nothing is left there, or nothing more can be moved.
        wait: bool,
    },
    /// Removes a backend.
    BackendRemove {
        /// Its id.
        id: String,
        /// Also when it holds last copies.
        force: bool,
    },
    /// Lets nothing be written at a backend.
    BackendReadOnly {
        /// Its id.
        id: String,
        /// Ends that.
        off: bool,
    },
    /// Asks a backend now, forgets its past, and proves its copies.
    BackendRecover {
        /// Its id.
        id: String,
        /// Answers when they are proven.
        wait: bool,
    },
    /// Makes missing copies now.
    Heal {
        /// Only of contents with a copy there.
        backend: Option<String>,
        /// Only below it.
        path: Option<Vec<u8>>,
        /// Answers when all is done.
        wait: bool,
    },
    /// Gives up copies that are more than their policies let stay.
    Trim {
        /// Answers when all is done.
        wait: bool,
    },
    /// The volume's policy, and how copies are kept.
    Settings,
    /// Changes settings; what can holds at once.
    Set {
        /// `section.key` of `cairn.toml`, and its value.
        values: BTreeMap<String, String>,
        /// Parts of the volume's policy; may be empty.
        policy: String,
    },
    /// Adopts what lies at a backend already.
    BackendImport {
        /// Its id.
        id: String,
        /// A folder of files that are named by their CID; what it has is put there.
        folder: Option<Vec<u8>>,
        /// Only says what would be adopted.
        dry_run: bool,
    },
    /// Writes a CAR archive of all contents that have a good copy at a backend.
    BackendExport {
        /// Its id.
        id: String,
        /// The client's descriptor to write to.
        fd: i32,
        /// 1 or 2.
        version: u8,
    },
    /// A backend takes another one's place.
    BackendReplace {
        /// The id of the one that leaves.
        old: String,
        /// Where the new one is; none goes on with what is under way.
        url: Option<String>,
        /// Answers when the old one is gone.
        wait: bool,
        /// Ends it.
        stop: bool,
    },
    /// Copies move from fuller places to emptier ones.
    BackendRebalance {
        /// Answers when nothing is left to move.
        wait: bool,
        /// Only says what would move.
        dry_run: bool,
        /// Ends it.
        stop: bool,
    },
    /// Copies move from one backend to another.
    Migrate {
        /// From.
        from: String,
        /// To.
        to: String,
        /// Only of what is below.
        path: Option<Vec<u8>>,
        /// Answers when nothing is left to move.
        wait: bool,
        /// Only says what would move.
        dry_run: bool,
        /// Ends it.
        stop: bool,
    },
    /// Asks the tables of the metadata.
    Query {
        /// One `SELECT`.
        sql: String,
        /// Rows of the answer at most.
        limit: u32,
        /// Seconds that it may take, with its waiting for others.
        seconds: u32,
    },
    /// What the loss of places would mean.
    SimulateLoss {
        /// Their ids; `local` is the volume's own store.
        ids: Vec<String>,
    },
    /// The policy of a path, a named one, or the volume's.
    PolicyShow {
        /// Path.
        path: Option<Vec<u8>>,
        /// Name.
        name: Option<String>,
    },
    /// Makes or changes a named policy.
    PolicyDefine {
        /// Name.
        name: String,
        /// Text form.
        text: String,
    },
    /// The named policies.
    PolicyList,
    /// Removes one.
    PolicyRemove {
        /// Name.
        name: String,
    },
    /// Which rule comes from where, and what became of them.
    PolicyExplain {
        /// Path.
        path: Vec<u8>,
    },
    /// Sets it.
    PolicySet {
        /// Path.
        path: Option<Vec<u8>>,
        /// Text form; for paths also a name with parts after it, and empty inherits.
        text: String,
        /// Only says what would change; of the volume's alone.
        #[serde(default)]
        dry_run: bool,
    },
    /// About pins.
    Pin {
        /// What.
        pin: PinCommand,
    },
    /// About the queue.
    Queue {
        /// What.
        queue: QueueCommand,
    },
    /// About requests to keep content of others.
    Requests {
        /// What.
        request: RequestCommand,
    },
    /// About snapshots.
    Snapshot {
        /// What.
        snapshot: SnapshotCommand,
    },
    /// Sets limits of a directory.
    QuotaSet {
        /// Path.
        path: Vec<u8>,
        /// Most bytes; 0 is no limit, none keeps what is set.
        bytes: Option<u64>,
        /// Most inodes; likewise.
        inodes: Option<u64>,
    },
    /// The quotas that hold at a path.
    QuotaShow {
        /// Path.
        path: Vec<u8>,
    },
    /// The quotas at and below a path.
    QuotaList {
        /// Path.
        path: Vec<u8>,
    },
    /// Removes a directory's quota.
    QuotaRemove {
        /// Path.
        path: Vec<u8>,
    },
    /// Writes a CAR archive.
    Export {
        /// Path.
        path: Vec<u8>,
        /// The client's descriptor to write to.
        fd: i32,
        /// 1 or 2.
        version: u8,
        /// With a second root that holds Parquet.
        metadata: bool,
    },
    /// Reads a CAR archive.
    Import {
        /// Where the tree goes; must not exist.
        path: Vec<u8>,
        /// The client's descriptor to read from.
        fd: i32,
    },
    /// Writes a checkpoint.
    Checkpoint {
        /// A new base.
        base: bool,
        /// At once, not with the interval.
        now: bool,
    },
    /// Checks everything.
    Fsck {
        /// Repair what can be.
        repair: bool,
        /// Re-hash every block.
        deep: bool,
    },
    /// What nothing needs any more, here and on the backends.
    Gc {
        /// Only there (`local` is the local store).
        id: Option<String>,
        /// Deletes; else it looks only.
        run: bool,
        /// Without the grace period.
        no_grace: bool,
    },
    /// Contents that nobody has any more and that can come back.
    TrashList {
        /// The last one of the page before.
        after: Option<String>,
        /// At most.
        limit: usize,
    },
    /// Makes a file of one.
    TrashRestore {
        /// Its CID.
        cid: String,
        /// A path that does not exist.
        path: Vec<u8>,
    },
    /// A page of events; or, streamed, all that come.
    Events {
        /// Which.
        query: EventQuery,
        /// Go on with those that are to come.
        follow: bool,
    },
    /// How the volume was: numbers over time.
    History {
        /// Only these; none: all.
        metrics: Vec<String>,
        /// In seconds since 1970; none: a day before `to`.
        from: Option<i64>,
        /// None: now.
        to: Option<i64>,
        /// Of a series, at most.
        points: u16,
    },
    /// Serves the API and the dashboard while the client is there; streamed.
    Http {
        /// Where.
        listen: SocketAddr,
    },
    /// Serves the contents over HTTP while the client is there; streamed.
    Gateway {
        /// `ADDRESS:PORT`.
        listen: String,
        /// A file of lines `ROLE TOKEN`.
        tokens: Option<PathBuf>,
        /// Certificates and their key.
        tls: Option<(PathBuf, PathBuf)>,
        /// Beyond this machine without those.
        insecure: bool,
        /// Also files that others may not read.
        all: bool,
    },
    /// Tells every hook of an alarm that is none.
    HooksTest,
    /// About tokens of the HTTP API.
    Token {
        /// What.
        token: TokenCommand,
    },
    /// The dashboard's address, with a sign-in for one browser.
    Open,
    /// Metrics.
    Stats,
    /// Brings all contents into the local store.
    Fetch,
    /// What mount(8) says at a remount.
    Remount {
        /// No changes.
        read_only: bool,
        /// Of what a read moves the time of access.
        access_times: AccessTimes,
    },
    /// Drains and unmounts.
    Umount {
        /// Leave what is pending.
        force: bool,
        /// Seconds to drain.
        timeout_s: Option<u64>,
    },
}
