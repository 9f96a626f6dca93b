//! Declares the verbs and dispatches each to its implementation.

use std::path::PathBuf;

use clap::{CommandFactory, Parser, Subcommand};
use clap_complete::Shell;

use super::args::mount::Mount;
use super::args::target::MountOrVolume;
use super::backend::command::BackendVerb;
use super::backend::heal::Heal;
use super::backend::loss::SimulateLoss;
use super::backend::migrate::Migrate;
use super::car::CarVerb;
use super::http::TokenVerb;
use super::output::Output;
use super::pins::PinVerb;
use super::policy::PolicyVerb;
use super::queue::QueueVerb;
use super::quota::QuotaVerb;
use super::serve::{GatewayArguments, ServeArguments};
use super::snapshot::SnapshotVerb;
use super::sql::Query;
use super::status::events::{EventsArguments, HooksVerb};
use super::volume::conflict::ConflictVerb;
use super::volume::gc::{GcArguments, TrashVerb};
use super::volume::recover::Recover;
use super::volume::setup::{ConfigVerb, Init};
use crate::protocol::failure::{ErrorCode, Failure};
use crate::telemetry::{LogFormat, init_logging};

const EXIT_CODES: &str = "\
Exit codes:
  0  done
  1  failed
  2  wrong use
  3  not found: no such path, backend, volume or checkpoint
  4  degraded: fewer copies than asked for
  5  busy: in use, or unsafe now
  6  damage that remains

Examples:
  cairn mount ~/data --volume ~/volume --backend /mnt/disk-b/cairn
  cairn status ~/data
  cairn recover --from /mnt/disk-b/cairn --volume ~/volume-again";

/// A filesystem with transparent replication: mount a directory, every file gets
/// an IPFS CID and copies on several backends.
#[derive(Debug, Parser)]
#[command(name = "cairn", version, after_help = EXIT_CODES)]
pub(super) struct Arguments {
    /// Print JSON.
    #[arg(long, global = true)]
    pub json: bool,
    /// error, warn, info, debug, trace, or a filter as in `RUST_LOG`.
    #[arg(long, global = true, env = "CAIRN_LOG_LEVEL")]
    pub log_level: Option<String>,
    /// text or json.
    #[arg(long, global = true, env = "CAIRN_LOG_FORMAT")]
    pub log_format: Option<LogFormat>,
    #[command(subcommand)]
    pub verb: Verb,
}

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Make a volume.
    Init(Init),
    /// Mount a volume; returns when the mount answers.
    Mount(Mount),
    /// Wait for what is pending, and unmount.
    #[command(
        after_help = "Examples:\n  cairn umount ~/data\n  cairn umount --volume ~/volume --timeout 60\n  cairn umount ~/data --force     (says what stays pending; the next mount goes on with it)"
    )]
    Umount {
        /// The mountpoint.
        target: Option<PathBuf>,
        /// The volume's folder.
        #[arg(long)]
        volume: Option<PathBuf>,
        /// Seconds to wait for copies.
        #[arg(long)]
        timeout: Option<u64>,
        /// Do not wait for copies, and detach a busy mount.
        #[arg(long)]
        force: bool,
    },
    /// Show the volume's state; costs the same whatever the number of files.
    #[command(
        after_help = "Examples:\n  cairn status ~/data\n  cairn status --volume ~/volume --json\n  cairn status ~/data --check     (for monitoring)"
    )]
    Status {
        #[command(flatten)]
        target: MountOrVolume,
        /// Exit with 4 unless the state is ok; with 6 if fenced, in conflict, or files are unreadable.
        #[arg(long)]
        check: bool,
    },
    /// Show a file's CID, size, blocks and copies.
    #[command(after_help = "Example:\n  cairn info ~/data/thesis.pdf")]
    Info {
        /// A path in a mount.
        path: PathBuf,
    },
    /// Print CIDs of files and directories, also outside a mount: what `ipfs add` would say.
    #[command(
        after_help = "Examples:\n  cairn cid ~/data/photos\n  cairn cid --profile unixfs-v0-2015 file\n\nOutside a mount hidden files are included, as in the mount; --no-hidden leaves them out, as plain `ipfs add -r` does."
    )]
    Cid {
        /// Paths.
        #[arg(required = true)]
        paths: Vec<PathBuf>,
        /// How CIDs are made; in a mount too, by reading what is there [default: the volume's, else unixfs-v1-2025].
        #[arg(long)]
        profile: Option<String>,
        /// Leave hidden files out of directories, by reading them.
        #[arg(long)]
        no_hidden: bool,
    },
    /// Wait until the policy's level holds.
    #[command(
        after_help = "Examples:\n  cairn sync ~/data/results\n  cairn sync --volume ~/volume"
    )]
    Sync {
        /// A path in a mount.
        path: Option<PathBuf>,
        /// The whole volume.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
    /// Backends of a volume.
    Backend {
        #[command(subcommand)]
        verb: BackendVerb,
    },
    /// Make missing copies now: pauses end, places that are away are asked.
    Heal(Heal),
    /// Give up copies that are more than their policies let stay, now.
    #[command(
        after_help = "Example:\n  cairn trim ~/data --wait\n\nIt happens by itself, too. A copy goes only while enough others are proven; those that are not are read back first."
    )]
    Trim {
        #[command(flatten)]
        target: MountOrVolume,
        /// Return when all is done, or nothing more can be.
        #[arg(long)]
        wait: bool,
    },
    /// Ask the volume's metadata in SQL.
    Query(Query),
    /// Say what the loss of backends would mean: what is gone, what is to be copied, how
    /// long that takes and what it costs.
    SimulateLoss(SimulateLoss),
    /// Move copies from one backend to another.
    Migrate(Migrate),
    /// Policies of a volume, directory or file.
    Policy {
        #[command(subcommand)]
        verb: PolicyVerb,
    },
    /// Contents and their copies: list, count, verify, replicate, unpin.
    Pin {
        #[command(subcommand)]
        verb: PinVerb,
    },
    /// What waits for copies: list, pause, resume, retry, cancel.
    Queue {
        #[command(subcommand)]
        verb: QueueVerb,
    },
    /// Limits on the bytes and inodes of the volume and of directories.
    Quota {
        #[command(subcommand)]
        verb: QuotaVerb,
    },
    /// Write a file or directory into a CAR archive.
    #[command(
        after_help = "Examples:\n  cairn export ~/data/set -o set.car\n  cairn export ~/data/set -o - --car-version 1 | ssh host 'ipfs dag import'\n  cairn export ~/data/set -o set.car --metadata     (modes, owners, times, xattrs, hard links too)"
    )]
    Export {
        /// A path in a mount.
        path: PathBuf,
        /// The archive; `-` is stdout.
        #[arg(short, long)]
        output: PathBuf,
        /// 1 or 2 (with an index).
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=2))]
        car_version: u8,
        /// Add a second root with Parquet tables.
        #[arg(long)]
        metadata: bool,
    },
    /// Read a CAR archive into a new path; all or nothing.
    #[command(
        after_help = "Examples:\n  cairn import set.car ~/data/set\n  ipfs dag export CID | cairn import - ~/data/set"
    )]
    Import {
        /// The archive; `-` is stdin.
        file: PathBuf,
        /// A path in a mount that does not exist.
        dest: PathBuf,
    },
    /// Show a path to the world at a Kubo, on request under a name that stays.
    Publish(super::publish::Publish),
    /// Look into CAR archives.
    Car {
        #[command(subcommand)]
        verb: CarVerb,
    },
    /// Wait for the next checkpoint of the metadata, or write it now.
    ///
    /// Returns once a checkpoint has every change made before the call: the one
    /// that the interval (`checkpoint.delta_interval_s`) writes, or with --now one
    /// that is written at once and brought to the backends in reach. A volume that
    /// is not mounted has no interval: it is always written at once.
    #[command(
        after_help = "Examples:\n  cairn checkpoint --now ~/data\n  cairn checkpoint --now --volume ~/volume"
    )]
    Checkpoint {
        /// Do not wait for the interval: write it at once.
        #[arg(long)]
        now: bool,
        /// Write a new base, not a delta; at once.
        #[arg(long)]
        base: bool,
        #[command(flatten)]
        target: MountOrVolume,
    },
    /// Make a volume from what a backend holds.
    Recover(Recover),
    /// Compare and resolve copies of the volume that have diverged.
    Conflict {
        #[command(subcommand)]
        verb: ConflictVerb,
    },
    /// Check metadata, blocks, contents, checkpoints and events.
    #[command(
        after_help = "Examples:\n  cairn fsck ~/data\n  cairn fsck --volume ~/volume --deep     (re-hashes every block)\n  cairn fsck --volume ~/volume --repair   (not mounted)"
    )]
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
    /// Show what nothing needs any more, here and on the backends, and delete it.
    Gc(GcArguments),
    /// Keep directories as they are at a moment, read and restore them.
    Snapshot {
        #[command(subcommand)]
        verb: SnapshotVerb,
    },
    /// Contents that no file has any more, as long as they lie on a backend.
    Trash {
        #[command(subcommand)]
        verb: TrashVerb,
    },
    /// Serve a store of blocks to other Cairns (`cairn://HOST:7180`).
    Serve(ServeArguments),
    /// Serve a volume's contents over HTTP, by path and by CID.
    Gateway(GatewayArguments),
    /// Print an address that opens the dashboard of a mount, signed in.
    #[command(
        after_help = "Example:\n  cairn open ~/data\n\nThe address is good for one browser, within five minutes. The volume needs a dashboard: `cairn mount --http 127.0.0.1:7182`, or http.listen in cairn.toml."
    )]
    Open {
        #[command(flatten)]
        target: MountOrVolume,
    },
    /// Tokens of the HTTP API: who may see, operate or change the volume.
    Token {
        #[command(subcommand)]
        verb: TokenVerb,
    },
    /// Settings of a volume.
    Config {
        #[command(subcommand)]
        verb: ConfigVerb,
        /// The volume's folder.
        #[arg(long, global = true)]
        volume: Option<PathBuf>,
    },
    /// Show what happened: policies, copies, backends, alarms.
    Events(EventsArguments),
    /// Show how the volume was: files, bytes, copies and backends over time.
    History(super::status::history::HistoryArguments),
    /// Try who is told of alarms.
    Hooks {
        #[command(subcommand)]
        verb: HooksVerb,
    },
    /// Print metrics in Prometheus' text format.
    Stats {
        /// The volume's folder.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
    /// Print shell completions.
    #[command(after_help = "Example:\n  cairn completions bash > /etc/bash_completion.d/cairn")]
    Completions {
        /// The shell.
        shell: Shell,
    },
    /// Write man pages into a directory.
    #[command(after_help = "Example:\n  cairn man /usr/local/share/man/man1")]
    Man {
        /// The directory.
        dir: PathBuf,
    },
}

pub(super) fn run(arguments: Arguments) -> Result<(), Failure> {
    let level = arguments.log_level.as_deref();
    let usage = |text: String| Failure::new(ErrorCode::Usage, text);
    if !matches!(arguments.verb, Verb::Mount(_)) {
        let usual = match arguments.verb {
            Verb::Serve(_) => "info",
            // These call it an error that a compaction is left to the mount (decision 0027).
            Verb::Recover(_) | Verb::Conflict { .. } | Verb::Fsck { .. } => {
                "warn,russh_sftp=error,lsm_tree::compaction=off,fjall::compaction=off,\
                 fjall::worker_pool=off"
            }
            _ => "warn",
        };
        init_logging(level.unwrap_or(usual), arguments.log_format.unwrap_or_default())
            .map_err(usage)?;
    }
    let output = Output::new(arguments.json);
    match arguments.verb {
        Verb::Init(init) => super::volume::setup::init(&init, &output),
        Verb::Mount(request) => {
            super::mount::command::mount(&request, level, arguments.log_format, &output)
        }
        Verb::Umount { target, timeout, force, volume } => {
            super::mount::command::umount(target, volume, timeout, force, &output)
        }
        Verb::Status { target, check } => super::status::command::status(target, check, &output),
        Verb::Info { path } => super::status::info::info(&path, &output),
        Verb::Cid { paths, profile, no_hidden } => {
            super::cid::cid(&paths, profile.as_deref(), no_hidden, &output)
        }
        Verb::Sync { path, volume } => super::sync::sync(path, volume, &output),
        Verb::Backend { verb } => super::backend::command::backend(verb, &output),
        Verb::Heal(request) => super::backend::heal::heal(request, &output),
        Verb::Trim { target, wait } => super::backend::heal::trim(target, wait, &output),
        Verb::Migrate(request) => super::backend::migrate::migrate(request, &output),
        Verb::Query(request) => super::sql::query(request, &output),
        Verb::SimulateLoss(request) => super::backend::loss::simulate(request, &output),
        Verb::Policy { verb } => super::policy::policy(verb, &output),
        Verb::Pin { verb } => super::pins::pin(verb, &output),
        Verb::Queue { verb } => super::queue::queue(verb, &output),
        Verb::Snapshot { verb } => super::snapshot::snapshot(verb, &output),
        Verb::Quota { verb } => super::quota::quota(verb, &output),
        Verb::Export { path, output: file, car_version, metadata } => {
            super::car::export(&path, &file, car_version, metadata, &output)
        }
        Verb::Import { file, dest } => super::car::import(&file, &dest, &output),
        Verb::Publish(request) => super::publish::publish(&request, &output),
        Verb::Car { verb } => super::car::car(&verb, &output),
        Verb::Checkpoint { now, base, target } => {
            super::volume::checkpoint::checkpoint(target, now, base, &output)
        }
        Verb::Recover(request) => super::volume::recover::recover(&request, &output),
        Verb::Conflict { verb } => super::volume::conflict::conflict(verb, &output),
        Verb::Fsck { target, repair, deep } => {
            super::volume::fsck::fsck(target, repair, deep, &output)
        }
        Verb::Config { verb, volume } => super::volume::setup::config(verb, volume, &output),
        Verb::Gc(arguments) => super::volume::gc::gc(arguments, &output),
        Verb::Serve(arguments) => super::serve::run(arguments, &output),
        Verb::Gateway(arguments) => super::serve::gateway(arguments, &output),
        Verb::Trash { verb } => super::volume::gc::trash(verb, &output),
        Verb::Open { target } => super::http::open(target, &output),
        Verb::Token { verb } => super::http::token(verb, &output),
        Verb::Events(arguments) => super::status::events::events(arguments, &output),
        Verb::History(arguments) => super::status::history::history(arguments, &output),
        Verb::Hooks { verb: HooksVerb::Test { volume } } => {
            super::status::events::test_hooks(volume, &output)
        }
        Verb::Stats { volume } => super::status::stats::stats(volume, &output),
        Verb::Completions { shell } => {
            super::generate::completions(Arguments::command(), shell);
            Ok(())
        }
        Verb::Man { dir } => super::generate::man_pages(Arguments::command(), &dir),
    }
}
