//! The table of settings: each key with its kind and description. Parsing, error messages and the
//! reference page are derived from it.
//!
//! A key's [`Kind`] selects the parser for its value. An *owner-only* key cannot be set by an HTTP
//! client, a backend or another node, except that a recovery restores `access.mount_flags`.

use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::word::{closest, keyword};

use super::value::Kind::{
    self, Address, Amount, Boolean, Choice, Count, List, LogFilter, Path, Percent, Policy, Rate,
    Size, Text, Time,
};
use super::value::TimeUnit::{Days, Microseconds, Seconds};
use super::value::UNLIMITED;

pub(super) const SECONDS: Kind = Time(Seconds);
const COUNT: Kind = Count(UNLIMITED);
const U32: Kind = Count(u32::MAX as u64);

/// The top-level tables whose keys are not in [`KEYS`].
pub(super) const OTHER_SECTIONS: [&str; 5] =
    ["policies", "hooks", "backends", "schedules", "backup_targets"];

/// One `section.name` setting.
#[derive(Debug)]
pub(super) struct Key {
    pub section: &'static str,
    pub name: &'static str,
    pub kind: Kind,
    #[cfg_attr(not(test), expect(dead_code, reason = "a test generates the reference page"))]
    pub description: &'static str,
    /// See [`is_owner_only`].
    is_owner_only: bool,
}

impl Key {
    const fn new(
        section: &'static str,
        name: &'static str,
        kind: Kind,
        description: &'static str,
    ) -> Self {
        Self { section, name, kind, description, is_owner_only: false }
    }

    /// Marks the setting as one that only the machine's owner may change. See [`is_owner_only`].
    const fn owner_only(self) -> Self {
        Self { is_owner_only: true, ..self }
    }

    /// Returns the setting, or an error that suggests the one that was probably meant.
    pub(super) fn find(section: &str, name: &str) -> Result<&'static Self> {
        let key = KEYS.iter().find(|key| key.section == section && key.name == name);
        key.ok_or_else(|| unknown_key(section, name)).map_err(usage)
    }

    pub(super) fn full_name(&self) -> String {
        format!("{}.{}", self.section, self.name)
    }

    /// Returns the name of the environment variable that overrides this setting.
    pub(super) fn variable(&self) -> String {
        format!("CAIRN_{}_{}", self.section, self.name).to_uppercase()
    }
}

/// Returns whether a `section.key`, in any spelling, names a file of this machine or decides who
/// has access to it. No HTTP client, backend or other node may set it.
pub fn is_owner_only(name: &str) -> bool {
    let name = keyword(name);
    KEYS.iter().any(|key| key.is_owner_only && key.full_name() == name)
}

/// Returns the error for a key that `section` does not have. `section` is empty at the top level.
pub(super) fn unknown_key(section: &str, name: &str) -> String {
    let hint = suggest_key(section, name);
    let in_section = if section.is_empty() { String::new() } else { format!(" in [{section}]") };
    format!("unknown key `{name}`{in_section}; {hint}")
}

/// Suggests the key that was probably meant, preferring one in `section`.
fn suggest_key(section: &str, name: &str) -> String {
    let section_keys = KEYS.iter().filter(|key| key.section == section).map(|key| key.name);

    // A name that exists only in another section is more likely misplaced than misspelled.
    let is_misplaced = KEYS.iter().any(|key| key.name == name)
        && section_keys.clone().all(|valid| valid != keyword(name));
    if !is_misplaced && let Some(suggestion) = closest(name, section_keys) {
        return format!("did you mean `{suggestion}`?");
    }

    let Some(suggestion) = closest(name, KEYS.iter().map(|key| key.name)) else {
        return "`cairn config show` lists the known ones".to_owned();
    };
    let candidates: Vec<String> = KEYS
        .iter()
        .filter(|key| key.name == suggestion)
        .map(|key| format!("`{}`", key.full_name()))
        .collect();
    format!("did you mean {}?", candidates.join(" or "))
}

/// Returns the error for an unknown section.
pub(super) fn unknown_section(name: &str) -> String {
    let mut valid: Vec<&str> = KEYS.iter().map(|key| key.section).chain(OTHER_SECTIONS).collect();
    valid.dedup();
    match closest(name, valid.iter().copied()) {
        Some(suggestion) => format!("unknown section `{name}`; did you mean `{suggestion}`?"),
        None => format!("unknown section `{name}`; the sections are {}", valid.join(", ")),
    }
}

/// Every setting. The keys of a section must be adjacent, because the reference page and the list
/// of sections are built from consecutive entries.
pub(super) const KEYS: &[Key] = &[
    Key::new(
        "volume",
        "policy",
        Policy,
        "Default replication policy: how many copies to keep, where, and what a write waits \
         for. Change it with `cairn policy set`.",
    ),
    Key::new("mount", "threads", U32, "Threads that serve FUSE requests."),
    Key::new(
        "mount",
        "poll_us",
        Time(Microseconds),
        "How long a thread busy-polls for the next request after a reply, which lowers latency \
         and uses more CPU; 0 disables polling.",
    ),
    Key::new(
        "mount",
        "memory_bytes",
        Size,
        "Memory budget of the daemon, at least 128MiB. Dirty data and the caches in `[store]` \
         count against it. The default is lowered to three quarters of a control group's limit.",
    ),
    Key::new(
        "mount",
        "dirty_bytes",
        Size,
        "Memory for uncommitted data; beyond it, files being written spill to disk.",
    ),
    Key::new(
        "mount",
        "memory_file_bytes",
        Size,
        "Largest file that stays in memory until it is committed. A new file may be eight times \
         as large, up to 1 MiB.",
    ),
    Key::new("mount", "hash_threads", U32, "Threads that hash a large file."),
    Key::new(
        "commit",
        "interval_s",
        SECONDS,
        "Longest time before a change is durable on the local disk without `fsync`, from 1 \
         second to 1 day.",
    ),
    Key::new(
        "commit",
        "replicate_open_s",
        SECONDS,
        "Interval at which a file that stays open is replicated, from 1 second to 1 day.",
    ),
    Key::new(
        "restore_points",
        "interval_s",
        SECONDS,
        "Time between automatic restore points while files change; 0 turns them off. A new \
         volume's file sets it to 5 minutes.",
    ),
    Key::new(
        "restore_points",
        "quiet_s",
        SECONDS,
        "Pause after which the next change starts a burst, which a restore point precedes; 0 \
         leaves only the periodic points.",
    ),
    Key::new(
        "backup",
        "folders",
        List,
        "Absolute paths of the directories in which the API and the dashboard may use backup \
         targets.",
    )
    .owner_only(),
    Key::new(
        "store",
        "role",
        Choice(&["replica", "cache"]),
        "Whether the local store holds the first copy of every file, or only caches the \
         backends' data and does not count as a copy.",
    ),
    Key::new(
        "store",
        "cache_bytes",
        Size,
        "Disk space for a cache, at least 16MiB. Data that is not yet verified on the backends \
         is kept even above it.",
    ),
    Key::new("store", "pack_bytes", Size, "Size at which a local pack of small blocks is sealed."),
    Key::new("store", "engine_cache_bytes", Size, "Memory for the metadata engine's block cache."),
    Key::new("store", "node_cache_bytes", Size, "Memory for cached DAG nodes and small blocks."),
    Key::new(
        "store",
        "collect_interval_s",
        SECONDS,
        "Interval between garbage collections of the local store.",
    ),
    Key::new(
        "store",
        "collect_bytes",
        Size,
        "Amount of deleted or overwritten data that starts a local garbage collection early.",
    ),
    Key::new(
        "checkpoint",
        "delta_interval_s",
        SECONDS,
        "Longest time between metadata checkpoints while files change.",
    ),
    Key::new(
        "checkpoint",
        "base_interval_s",
        SECONDS,
        "Time after which a full (base) checkpoint is written, once the deltas have half of its size.",
    ),
    Key::new(
        "checkpoint",
        "base_bytes",
        Size,
        "Total size of delta checkpoints at which a new base is written.",
    ),
    Key::new(
        "checkpoint",
        "max_deltas",
        COUNT,
        "Number of delta checkpoints at which a new base is written.",
    ),
    Key::new(
        "replication",
        "automatic",
        Boolean,
        "Whether Cairn replaces the copies of an unreachable backend, scrubs, and collects \
         garbage on backends by itself. If false, run `cairn heal`, `cairn pin verify` and \
         `cairn gc`.",
    ),
    Key::new(
        "replication",
        "call_deadline_s",
        SECONDS,
        "How long a call to a backend may make no progress.",
    ),
    Key::new(
        "replication",
        "level_deadline_s",
        SECONDS,
        "How long `close` or `fsync` waits while no upload that it needs makes progress.",
    ),
    Key::new(
        "replication",
        "probe_interval_s",
        SECONDS,
        "Interval between health and free-space probes of a reachable backend.",
    ),
    Key::new(
        "replication",
        "retry_interval_s",
        SECONDS,
        "Interval between probes of an unreachable backend.",
    ),
    Key::new(
        "replication",
        "grace_s",
        SECONDS,
        "How long a backend may be unreachable before its copies stop counting and are \
         replaced.",
    ),
    Key::new(
        "replication",
        "check_interval_s",
        SECONDS,
        "Interval between checks of every file against its policy.",
    ),
    Key::new(
        "replication",
        "proof_age_s",
        SECONDS,
        "How recently the remaining copies must have been verified before a copy is released.",
    ),
    Key::new(
        "replication",
        "scrub_days",
        Time(Days),
        "Period within which every copy is read back and verified, as far as its backend's scrub \
         budget allows.",
    ),
    Key::new("replication", "scrub_bytes_per_second", Rate, "Maximum read rate of scrubbing."),
    Key::new(
        "replication",
        "sample_contents",
        COUNT,
        "Randomly chosen files that are also verified in each location every day; 0 disables \
         sampling, and at most 4096 are used.",
    ),
    Key::new(
        "replication",
        "dedup_proof_s",
        SECONDS,
        "How recently a copy must have been checked to count, without an audit, for a new file \
         with the same content.",
    ),
    Key::new(
        "replication",
        "collect_interval_s",
        SECONDS,
        "Interval between garbage collections on each backend; with 0, only `cairn gc` \
         collects.",
    ),
    Key::new(
        "replication",
        "collect_grace_s",
        SECONDS,
        "How long data must be known to be unreferenced before it is deleted from a backend.",
    ),
    Key::new("events", "keep_days", Time(Days), "How long events are kept."),
    Key::new("events", "keep_bytes", Size, "Size limit of the event log."),
    Key::new(
        "events",
        "alarm_after_s",
        SECONDS,
        "How long a backend must be unreachable, or files below their policy's minimum, before \
         an alarm is raised.",
    ),
    Key::new(
        "events",
        "full_percent",
        Percent,
        "Usage of a backend or the local store that raises an alarm.",
    ),
    Key::new(
        "capacity",
        "alarm_bytes",
        Size,
        "Total size of the files that raises an alarm. Writes continue; use a quota for a hard \
         limit.",
    ),
    Key::new(
        "capacity",
        "local_alarm_bytes",
        Size,
        "Size of the local store that raises an alarm.",
    ),
    Key::new(
        "capacity",
        "cost_ceiling",
        Amount,
        "Monthly cost, from the backends' prices, above which an alarm is raised and cheaper \
         backends are preferred; empty means no limit.",
    ),
    Key::new(
        "http",
        "listen",
        Address,
        "Address of the API and the dashboard; empty disables them.",
    )
    .owner_only(),
    Key::new("http", "cert", Path, "PEM certificate chain for TLS, which remote access requires.")
        .owner_only(),
    Key::new("http", "key", Path, "PEM private key of the certificate.").owner_only(),
    Key::new(
        "http",
        "hosts",
        List,
        "Host names that clients use for this machine. IP addresses and localhost are always \
         accepted.",
    )
    .owner_only(),
    Key::new(
        "http",
        "insecure",
        Boolean,
        "Whether remote access is allowed without a certificate, for use behind a proxy that \
         terminates TLS.",
    )
    .owner_only(),
    Key::new(
        "http",
        "rate",
        U32,
        "Requests per second for each client, with bursts of ten times as many; 0 disables the \
         limit.",
    )
    .owner_only(),
    Key::new(
        "http",
        "gateway",
        Text,
        "Public IPFS gateway for the dashboard's links to files on IPFS backends.",
    )
    .owner_only(),
    Key::new(
        "access",
        "mount_flags",
        Text,
        "Those of `nosuid`, `nodev` and `noexec` that every mount gets, or `none`. `cairn adopt` \
         takes them from the folder. The mount options `suid`, `dev` and `exec` lift them.",
    )
    .owner_only(),
    Key::new(
        "access",
        "former_owner",
        Text,
        "The `UID:GID` whose files a mount shows as those of its user, unless that is root. \
         `cairn recover --map-owner` sets it.",
    )
    .owner_only(),
    Key::new(
        "access",
        "http_sources",
        List,
        "Sources of credentials that HTTP clients may give to any backend, such as \
         `auth=file:/etc/cairn/s3.keys`. A final `*` stands for any text, so `*` alone lets a \
         token run commands.",
    )
    .owner_only(),
    Key::new(
        "access",
        "trust_network",
        Boolean,
        "Whether you trust everyone who reaches an open etcd. This node can then create a cluster \
         there and be `ok`. It also takes hooks, tokens, schedules and sources of credentials from \
         other nodes without confirmation, and allows setuid programs and devices.",
    )
    .owner_only(),
    Key::new(
        "log",
        "level",
        LogFilter,
        "Least severe level that is logged, or a filter as in `RUST_LOG`.",
    ),
    Key::new("log", "format", Choice(&["text", "json"]), "Format of log lines."),
];
