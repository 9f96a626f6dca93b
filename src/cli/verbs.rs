//! Declares the subcommands and dispatches each to its implementation.
//!
//! The doc comments on [`Verb`] are the help text. A subcommand with many options declares them in
//! its own module. [`run`] sets up logging and the output format, which all of them share.

use std::path::PathBuf;
use std::time::Duration;

use cairnfs_base::telemetry::repeats::collapse_repeats;
use cairnfs_base::telemetry::{LogFormat, init_logging};
use cairnfs_base::types::error::{Error, ErrorCode, Result};
use cairnfs_base::types::input::duration::parse_seconds;
use clap::{Parser, Subcommand};
use clap_complete::Shell;

use super::args::mount::Mount;
use super::args::target::MountOrVolume;
use super::backend::command::BackendVerb;
use super::backend::heal::Heal;
use super::backend::loss::SimulateLoss;
use super::backend::migrate::Migrate;
use super::backup::args::BackupVerb;
use super::cache::CacheVerb;
use super::car::inspect::CarVerb;
use super::http::TokenVerb;
use super::key::command::KeyVerb;
use super::mount::command::LogOptions;
use super::output::Output;
use super::pins::PinVerb;
use super::policy::PolicyVerb;
use super::policy::ignore::IgnoreVerb;
use super::query::inventory::Inventory;
use super::query::sql::Query;
use super::queue::QueueVerb;
use super::quota::QuotaVerb;
use super::schedule::ScheduleVerb;
use super::serve::{GatewayArguments, ServeArguments};
use super::snapshot::SnapshotVerb;
use super::status::events::EventsArguments;
use super::status::hooks::HooksVerb;
use super::volume::cluster::ClusterVerb;
use super::volume::conflict::ConflictVerb;
use super::volume::gc::{GcArguments, TrashVerb};
use super::volume::recover::Recover;
use super::volume::setup::{ConfigVerb, Init};

/// Help heading of the options that every command accepts.
const GLOBAL: &str = "Global options";

/// A filesystem that keeps verified copies of every file on several backends.
#[derive(Debug, Parser)]
#[command(name = "cairn", version = crate::version::VERSION_AND_COMMIT)]
pub(super) struct Arguments {
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        help_heading = GLOBAL,
        help = "Volume directory, mountpoint or path in a mount [default: $CAIRN_VOLUME, then the \
                mount that holds the working directory, then ~/.local/share/cairn/default]"
    )]
    pub volume: Option<PathBuf>,
    /// Print output as JSON.
    #[arg(long, global = true, help_heading = GLOBAL)]
    pub json: bool,
    /// Log level: error, warn, info, debug, trace, or a tracing filter.
    #[arg(long, global = true, value_name = "LEVEL", env = "CAIRN_LOG_LEVEL", help_heading = GLOBAL)]
    pub log_level: Option<String>,
    /// Log format: text or json.
    #[arg(long, global = true, value_name = "FORMAT", env = "CAIRN_LOG_FORMAT", help_heading = GLOBAL)]
    pub log_format: Option<LogFormat>,
    #[command(subcommand)]
    pub verb: Verb,
}

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Protect an existing folder: turn it into a mount at the same path.
    Adopt(super::adopt::command::Adopt),
    /// Turn a mount into a plain folder again.
    Leave(super::adopt::leave::Leave),
    /// Create a volume.
    Init(Init),
    /// Mount a volume and wait until it is ready.
    Mount(Mount),
    /// Wait for pending replication, then unmount.
    #[command(after_help = "\
            Examples:\n  \
            cairn umount ~/data\n  \
            cairn umount --volume ~/volume --timeout 5m\n  \
            cairn umount ~/data --force     (reports pending work, which the next mount resumes)")]
    Umount {
        /// Mountpoint or volume directory.
        #[arg(value_name = "MOUNT")]
        target: Option<PathBuf>,
        #[arg(from_global)]
        volume: Option<PathBuf>,
        /// Maximum time to wait for replication, such as 90s or 5m; a bare number is seconds.
        #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
        timeout: Option<Duration>,
        /// Do not wait for replication, and detach the mount even if it is busy.
        #[arg(long)]
        force: bool,
    },
    /// Show whether the data is safe, and what to do next.
    #[command(after_help = "\
            Examples:\n  \
            cairn status ~/data\n  \
            cairn status --all\n  \
            cairn status --volume ~/volume --json\n  \
            cairn status ~/data --check     (for monitoring)")]
    Status {
        #[command(flatten)]
        target: MountOrVolume,
        /// Exit with 4 unless the state is ok; with 6 if fenced, in conflict, or files are unreadable.
        #[arg(long)]
        check: bool,
        /// Show a line for each of your folders, also for an adopted one that is not mounted.
        #[arg(long, short, conflicts_with_all = ["mountpoint", "verbose"])]
        all: bool,
        /// List every backend, alarm and warning, and add the policy, pins, checkpoint and cost.
        #[arg(long, short)]
        verbose: bool,
    },
    /// Show a file's CID, size, blocks and copies.
    #[command(after_help = "Example:\n  cairn info ~/data/thesis.pdf")]
    Info {
        /// Path in a mount (with --volume, relative to the volume root).
        path: PathBuf,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Print the IPFS CIDs of files and directories.
    #[command(after_help = "\
            Examples:\n  \
            cairn cid ~/data/photos\n  \
            cairn cid --profile unixfs-v0-2015 file\n\n\
            The CIDs are those of `ipfs add`, inside or outside a mount.\n\
            Hidden files are included outside a mount, just as inside one; --no-hidden excludes \
            them, as plain `ipfs add -r` does.")]
    Cid {
        /// Files or directories.
        #[arg(required = true)]
        paths: Vec<PathBuf>,
        /// CID profile. If set, files are read and hashed even in a mount [default: the volume's,
        /// else unixfs-v1-2025].
        #[arg(long)]
        profile: Option<String>,
        /// Exclude hidden files from directories. Files are read and hashed even in a mount.
        #[arg(long)]
        no_hidden: bool,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Wait until files are as durable as their policy requires.
    #[command(
        after_help = "Examples:\n  cairn sync ~/data/results\n  cairn sync --volume ~/volume"
    )]
    Sync {
        /// Path in a mount (with --volume, relative to the volume root).
        path: Option<PathBuf>,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Manage the backends of a volume.
    Backend {
        #[command(subcommand)]
        verb: BackendVerb,
    },
    /// Manage the keys of encrypted backends.
    Key {
        #[command(subcommand)]
        verb: KeyVerb,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Create missing copies now.
    ///
    /// Skips retry delays and probes unreachable backends.
    Heal(Heal),
    /// Release copies in excess of their policy now.
    #[command(after_help = "\
            Example:\n  \
            cairn trim ~/data --wait\n\n\
            Trimming also runs automatically. A copy is removed only if enough other copies are \
            verified; unverified copies are read back first.")]
    Trim {
        #[command(flatten)]
        target: MountOrVolume,
        /// Wait until trimming finishes or can make no more progress.
        #[arg(long)]
        wait: bool,
    },
    /// Check FUSE, permissions, free space, the clock and every backend.
    Doctor(super::doctor::command::Doctor),
    /// Query the volume's metadata with SQL.
    Query(Query),
    /// List every path with its CID and copies, as Parquet or CSV.
    Inventory(Inventory),
    /// Show what losing backends would cost.
    ///
    /// Reports the data lost, and the size, time and cost of the repair. Nothing is changed.
    SimulateLoss(SimulateLoss),
    /// Move copies from one backend to another.
    Migrate(Migrate),
    /// Manage replication policies.
    Policy {
        #[command(subcommand)]
        verb: PolicyVerb,
    },
    /// List, verify, replicate or unpin the copies of files.
    Pin {
        #[command(subcommand)]
        verb: PinVerb,
    },
    /// List, pause, resume, retry or cancel pending replication.
    Queue {
        #[command(subcommand)]
        verb: QueueVerb,
    },
    /// Download files ahead of use, keep them offline, or evict them.
    Cache {
        #[command(subcommand)]
        verb: CacheVerb,
    },
    /// Keep files such as `node_modules` on this disk alone.
    Ignore {
        #[command(subcommand)]
        verb: IgnoreVerb,
    },
    /// Manage size and inode limits.
    Quota {
        #[command(subcommand)]
        verb: QuotaVerb,
    },
    /// Create, verify, restore and prune incremental backups.
    Backup {
        #[command(subcommand)]
        verb: BackupVerb,
    },
    /// Run snapshots, backups, verifications and drills automatically.
    Schedule {
        #[command(subcommand)]
        verb: ScheduleVerb,
    },
    /// List the earlier versions of a file or directory.
    Versions(super::timeline::Versions),
    /// Search the names of all files, including deleted ones and those in backups.
    Find(super::timeline::Find),
    /// List the files that changed between two times.
    Diff(super::timeline::Diff),
    /// Bring back a file or directory as it was at an earlier time.
    Restore(super::restore::Restore),
    /// Export a file or directory to a CAR archive.
    Export(super::car::export::ExportArguments),
    /// Import CAR archives atomically to a new path.
    Import(super::car::import::ImportArguments),
    /// Publish a file or directory on IPFS through Kubo.
    Publish(super::publish::Publish),
    /// List, extract and verify CAR archives without a volume.
    Car {
        #[command(subcommand)]
        verb: CarVerb,
    },
    /// Wait for the next metadata checkpoint, or write one now.
    ///
    /// Returns once a checkpoint includes every change made before the call. By default this is the
    /// next periodic checkpoint (`checkpoint.delta_interval_s`). With --now, a checkpoint is
    /// written immediately and uploaded to the reachable backends. An unmounted volume is always
    /// checkpointed immediately.
    #[command(after_help = "\
            Examples:\n  \
            cairn checkpoint --now ~/data\n  \
            cairn checkpoint --now --volume ~/volume")]
    Checkpoint {
        /// Write the checkpoint immediately instead of waiting for the interval.
        #[arg(long)]
        now: bool,
        /// Write a full base checkpoint immediately instead of a delta.
        #[arg(long)]
        base: bool,
        #[command(flatten)]
        target: MountOrVolume,
    },
    /// Recover a volume from one of its backends.
    Recover(Recover),
    /// Compare and resolve copies of the volume that have diverged.
    Conflict {
        #[command(subcommand)]
        verb: ConflictVerb,
    },
    /// Check metadata, blocks, contents, checkpoints and events.
    #[command(after_help = "\
            Examples:\n  \
            cairn fsck ~/data\n  \
            cairn fsck --volume ~/volume --deep     (re-hashes every block)\n  \
            cairn fsck --volume ~/volume --repair   (not mounted)")]
    Fsck {
        #[command(flatten)]
        target: MountOrVolume,
        /// Repair from other copies; rebuild unreadable metadata from the last checkpoint.
        #[arg(long)]
        repair: bool,
        /// Re-hash every block.
        #[arg(long)]
        deep: bool,
    },
    /// Find unreferenced data, and optionally delete it.
    Gc(GcArguments),
    /// Create, list and restore snapshots of directories.
    Snapshot {
        #[command(subcommand)]
        verb: SnapshotVerb,
    },
    /// List or restore deleted content that is still on a backend.
    Trash {
        #[command(subcommand)]
        verb: TrashVerb,
    },
    /// Set up a cluster, show its nodes, or change its leader or members.
    Cluster {
        #[command(subcommand)]
        verb: ClusterVerb,
    },
    /// Serve the API and dashboard, or a store for other volumes.
    Serve(ServeArguments),
    /// Serve a volume's contents over HTTP, by path and by CID.
    Gateway(GatewayArguments),
    /// Print a sign-in link for the dashboard of a mount.
    #[command(after_help = "\
            Example:\n  \
            cairn open ~/data\n\n\
            The URL signs in one browser and expires after five minutes. If no dashboard is \
            running, one starts on a free port of 127.0.0.1 until the unmount. For a fixed \
            address, use `cairn mount --http 127.0.0.1:7182`, or set http.listen in cairn.toml.")]
    Open {
        #[command(flatten)]
        target: MountOrVolume,
    },
    /// Manage access tokens for the HTTP API.
    Token {
        #[command(subcommand)]
        verb: TokenVerb,
    },
    /// Show or change the settings of a volume.
    Config {
        #[command(subcommand)]
        verb: ConfigVerb,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Show the event log: policies, copies, backends and alarms.
    Events(EventsArguments),
    /// Show files, bytes, copies and backends over time.
    History(super::status::history::HistoryArguments),
    /// Choose where alarms and heartbeats go.
    Hooks {
        #[command(subcommand)]
        verb: HooksVerb,
    },
    /// Print metrics in the Prometheus text format.
    Stats {
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Print shell completions.
    #[command(after_help = "Example:\n  cairn completions bash > /etc/bash_completion.d/cairn")]
    Completions {
        /// Shell to generate completions for.
        #[arg(ignore_case = true)]
        shell: Shell,
    },
    /// Write man pages into a directory.
    #[command(after_help = "Example:\n  cairn man /usr/local/share/man/man1")]
    Man {
        /// Output directory.
        dir: PathBuf,
    },
    /// Print the version.
    Version,
}

/// Runs a command. `tree` builds the command tree, for the commands that describe it.
pub(super) fn run(arguments: Arguments, tree: fn() -> clap::Command) -> Result<()> {
    let logging =
        LogOptions { level: arguments.log_level.as_deref(), format: arguments.log_format };
    // A mount sets up its own logging, from the volume's settings.
    if !matches!(arguments.verb, Verb::Mount(_)) {
        start_logging(&arguments.verb, logging)?;
    }

    let output = Output::new(arguments.json);
    dispatch(arguments.verb, logging, tree, &output).map_err(|failure| output.failure(&failure))
}

fn usage(text: String) -> Error {
    Error::new(ErrorCode::Usage, text)
}

/// Starts logging with the options of the command line, or else with the defaults for `verb`.
fn start_logging(verb: &Verb, logging: LogOptions<'_>) -> Result<()> {
    let default_filter = match verb {
        Verb::Serve(_) => "info",
        // The doctor's report already has each warning, with its fix.
        Verb::Doctor(_) => "error",
        // The silenced storage engine modules log an error when a compaction is deferred to the
        // mount.
        Verb::Recover(_) | Verb::Inventory(_) | Verb::Conflict { .. } | Verb::Fsck { .. } => {
            "warn,russh_sftp=error,lsm_tree::compaction=off,fjall::compaction=off,\
             fjall::worker_pool=off"
        }
        _ => "warn",
    };
    let LogOptions { level, format } = logging;
    init_logging(level.unwrap_or(default_filter), format.unwrap_or_default()).map_err(usage)?;

    // A server's log and a log that was configured explicitly stay complete.
    let is_server = matches!(verb, Verb::Serve(_) | Verb::Gateway(_));
    if !is_server && level.is_none() && format.is_none() {
        collapse_repeats();
    }
    Ok(())
}

fn dispatch(
    verb: Verb,
    logging: LogOptions<'_>,
    tree: fn() -> clap::Command,
    output: &Output,
) -> Result<()> {
    match verb {
        Verb::Adopt(request) => super::adopt::command::adopt(&request, output),
        Verb::Leave(request) => super::adopt::leave::leave(&request, output),
        Verb::Init(init) => super::volume::setup::init(&init, output),
        Verb::Mount(request) => super::mount::command::mount(&request, logging, output),
        Verb::Umount { target, timeout, force, volume } => {
            super::mount::unmount::umount(target, volume, timeout, force, output)
        }
        Verb::Status { target, all: true, .. } if target.volume.is_some() => {
            Err(usage("--all and --volume exclude each other".to_owned()))
        }
        Verb::Status { check, all: true, .. } => {
            super::status::folders::status_of_all(check, output)
        }
        Verb::Status { target, check, verbose, all: false } => {
            super::status::command::status(target, check, verbose, output)
        }
        Verb::Info { path, volume } => super::status::info::info(&path, volume, output),
        Verb::Cid { paths, profile, no_hidden, volume } => {
            super::cid::cid(&paths, profile.as_deref(), no_hidden, volume.as_deref(), output)
        }
        Verb::Sync { path, volume } => super::sync::sync(path.as_deref(), volume, output),
        Verb::Backend { verb } => super::backend::command::backend(verb, output),
        Verb::Key { verb, volume } => super::key::command::key(verb, volume, output),
        Verb::Heal(request) => super::backend::heal::heal(request, output),
        Verb::Trim { target, wait } => super::backend::heal::trim(target, wait, output),
        Verb::Migrate(request) => super::backend::migrate::migrate(request, output),
        Verb::Doctor(request) => super::doctor::command::doctor(request, output),
        Verb::Query(request) => super::query::sql::query(request, output),
        Verb::Inventory(request) => super::query::inventory::inventory(&request, output),
        Verb::SimulateLoss(request) => super::backend::loss::simulate(request, output),
        Verb::Policy { verb } => super::policy::policy(verb, output),
        Verb::Pin { verb } => super::pins::pin(verb, output),
        Verb::Queue { verb } => super::queue::queue(verb, output),
        Verb::Snapshot { verb } => super::snapshot::snapshot(verb, output),
        Verb::Cache { verb } => super::cache::cache(verb, output),
        Verb::Ignore { verb } => super::policy::ignore::ignore(verb, output),
        Verb::Quota { verb } => super::quota::quota(verb, output),
        Verb::Backup { verb } => super::backup::command::backup(verb, output),
        Verb::Schedule { verb } => super::schedule::schedule(verb, output),
        Verb::Versions(request) => super::timeline::versions(request, output),
        Verb::Find(request) => super::timeline::find(request, output),
        Verb::Diff(request) => super::timeline::diff(request, output),
        Verb::Restore(request) => super::restore::restore(request, output),
        Verb::Export(arguments) => super::car::export::export(arguments, output),
        Verb::Import(arguments) => super::car::import::import(arguments, output),
        Verb::Publish(request) => super::publish::publish(&request, output),
        Verb::Car { verb } => super::car::inspect::car(&verb, output),
        Verb::Checkpoint { now, base, target } => {
            super::volume::checkpoint::checkpoint(target, now, base, output)
        }
        Verb::Recover(request) => super::volume::recover::recover(&request, output),
        Verb::Cluster { verb } => super::volume::cluster::cluster(verb, output),
        Verb::Conflict { verb } => super::volume::conflict::conflict(verb, output),
        Verb::Fsck { target, repair, deep } => {
            super::volume::fsck::fsck(target, repair, deep, output)
        }
        Verb::Config { verb, volume } => super::volume::setup::config(verb, volume, output),
        Verb::Gc(arguments) => super::volume::gc::gc(arguments, output),
        Verb::Serve(arguments) => super::serve::run(arguments, output),
        Verb::Gateway(arguments) => super::serve::gateway(arguments, output),
        Verb::Trash { verb } => super::volume::gc::trash(verb, output),
        Verb::Open { target } => super::http::open(target, output),
        Verb::Token { verb } => super::http::token(verb, output),
        Verb::Events(arguments) => super::status::events::events(arguments, output),
        Verb::History(arguments) => super::status::history::history(arguments, output),
        Verb::Hooks { verb } => super::status::hooks::hooks(verb, output),
        Verb::Stats { volume } => super::status::stats::stats(volume, output),
        Verb::Completions { shell } => {
            super::help::generate::completions(tree(), shell);
            Ok(())
        }
        Verb::Man { dir } => super::help::generate::man_pages(tree(), &dir),
        Verb::Version => {
            super::help::generate::version(output);
            Ok(())
        }
    }
}
