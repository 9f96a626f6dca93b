//! The arguments of `cairn backup`, and the keys that they name.
//!
//! The groups that several subcommands share, such as retention rules, exclusions and keys, are
//! separate types. Each converts itself to the form that the backup code takes. A passphrase comes
//! from a file or the environment, and never from an argument.

use std::os::unix::ffi::OsStringExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use cairnfs_archive::backup::Compression;
use cairnfs_archive::backup::check::parse_sample;
use cairnfs_archive::backup::keys::Credentials;
use cairnfs_archive::backup::patterns::{SourcePaths, read_pattern_file};
use cairnfs_archive::backup::retention::{Retention, parse_within};
use cairnfs_archive::copy::directory::OnConflict;
use cairnfs_archive::copy::rules::NewerNames;
use cairnfs_backends::encryption::passphrase::starts_with_comment;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{ByteSize, counted, printable};
use clap::{Args, Subcommand, ValueEnum};

use super::select::KeyFiles;
use crate::cli::args::target::{MOUNT_HELP, MountOrVolume};
use crate::cli::output::Output;
use crate::cli::owner;

pub(crate) const PASSPHRASE_VARIABLE: &str = "CAIRN_BACKUP_PASSPHRASE";
const FROM_HELP: &str =
    "Directory, backend URL or name of the target [default: the volume's only target]";

#[derive(Debug, Subcommand)]
pub(crate) enum BackupVerb {
    /// Back up a directory as it is at one moment.
    ///
    /// Only blocks that the target lacks are written. An interrupted backup is not listed, and the
    /// next one continues it.
    #[command(after_help = "\
            Examples:\n  \
            cairn backup create ~/data --to /mnt/usb/backups\n  \
            cairn backup create ~/data     (the volume remembers the target and its key file)\n  \
            cairn backup create ~/data/thesis --to s3://bucket/backups --encrypt-to age1...\n  \
            cairn backup create / --volume ~/volume --to /mnt/usb/backups     (need not be \
            mounted)")]
    Create(Create),
    /// List the backups of a target, oldest first.
    Ls(TargetOrMount),
    /// List the files of a backup with their CIDs.
    ///
    /// A backup that was made with --backend also shows the backends that held each file. With
    /// --json, each line is one object.
    Files {
        #[command(flatten)]
        target: TargetArguments,
        /// Backup ID, or the newest backup at or before a time [default: the newest].
        #[arg(long, value_name = "TIME|ID")]
        at: Option<String>,
        /// List only this path: relative to the directory that was backed up, or a full path in a
        /// mount.
        path: Option<PathBuf>,
    },
    /// Read the archives, and report the files and backups that damage affects.
    ///
    /// Damaged parts are marked, so that the next backup stores their data again. Missing indexes
    /// are rebuilt. The volume of a damaged backup is degraded until that is repaired or removed.
    Verify {
        #[command(flatten)]
        target: TargetOrMount,
        /// Read only this share of the file data, chosen at random, such as 5%.
        #[arg(long, value_name = "PERCENT", value_parser = parse_sample)]
        sample: Option<f64>,
        /// Read nothing, and make the volume forget a target that is gone for good, and its damage.
        #[arg(long, conflicts_with = "sample")]
        dismiss: bool,
    },
    /// Show every backup as a read-only directory; needs no volume.
    ///
    /// Each backup is at DIR/TIME, and DIR/latest leads to the newest one that is not partial. Only
    /// what is read is downloaded, and no other user can enter. `cairn umount DIR` ends it.
    #[command(
        allow_missing_positional = true,
        after_help = "\
            Examples:\n  \
            cairn backup mount ~/data ~/backups\n  \
            cairn backup mount --from /mnt/usb/backups ~/backups"
    )]
    Mount(MountArguments),
    /// Restore a backup into a directory or a mount; needs no volume.
    ///
    /// Files that are already right are skipped, so running it again continues an interrupted
    /// restore. Policies and quotas are restored into a mount.
    #[command(after_help = "\
            Examples:\n  \
            cairn backup restore --from /mnt/usb/backups --to ~/restored\n  \
            cairn backup restore --from /mnt/usb/backups --to ~/data --at 2d --include thesis \
            --on-conflict rename")]
    Restore(Restore),
    /// Remove the backups that no rule keeps, and free unused space.
    ///
    /// Without rules, every backup is kept. The rules apply separately to the backups of each
    /// directory and set of excludes.
    #[command(after_help = "\
            Example:\n  \
            cairn backup prune --from /mnt/usb/backups --keep-daily 7 --keep-monthly 12 --dry-run")]
    Prune(Prune),
    /// Read every file of a backup as a restore would, and check it; writes no file.
    Drill {
        #[command(flatten)]
        target: TargetOrMount,
        /// Backup ID, or the newest backup at or before a time [default: the newest of each
        /// directory and set of excludes].
        #[arg(long, value_name = "TIME|ID")]
        at: Option<String>,
        /// Directory for the list of the needed blocks [default: $TMPDIR, else /tmp].
        #[arg(long, value_name = "DIR")]
        scratch: Option<PathBuf>,
    },
    /// Protect a backup from being pruned or removed.
    Hold(OneBackup),
    /// End the protection of a held backup.
    Release(OneBackup),
    /// Remove one backup; the next prune frees its space.
    Rm(OneBackup),
    /// Renew the Object Lock of a target with lock=; needs no volume and no key.
    ///
    /// Each backup does this too, and so does a mounted volume for the targets that it has used.
    #[command(after_help = "\
            Example:\n  \
            cairn backup renew --from 's3://vault/backups?region=eu-central-1&lock=30d'")]
    Renew {
        /// Backend URL or name of the target [default: the volume's only target].
        #[arg(long, value_name = "TARGET")]
        from: Option<String>,
        #[arg(value_name = "MOUNT", help = MOUNT_HELP)]
        mountpoint: Option<PathBuf>,
        /// Make the target and the volumes forget the lock, so that it runs out.
        #[arg(long)]
        stop: bool,
        /// A volume folder that has used the target, besides the mounted ones.
        #[arg(long, value_name = "DIR")]
        volume: Option<PathBuf>,
    },
    /// Remove the locks of commands that have ended on other machines.
    Unlock {
        #[arg(long, value_name = "TARGET", help = FROM_HELP)]
        from: Option<String>,
        #[command(flatten)]
        volume: MountOrVolume,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum CompressionArgument {
    Zstd,
    Gzip,
    None,
}

impl From<CompressionArgument> for Compression {
    fn from(argument: CompressionArgument) -> Self {
        match argument {
            CompressionArgument::Zstd => Self::Zstd,
            CompressionArgument::Gzip => Self::Gzip,
            CompressionArgument::None => Self::None,
        }
    }
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum ConflictArgument {
    Fail,
    Skip,
    Overwrite,
    Rename,
}

impl From<ConflictArgument> for OnConflict {
    fn from(argument: ConflictArgument) -> Self {
        match argument {
            ConflictArgument::Fail => Self::Fail,
            ConflictArgument::Skip => Self::Skip,
            ConflictArgument::Overwrite => Self::Overwrite,
            ConflictArgument::Rename => Self::Rename,
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Directory in a mount (with --volume, relative to the volume root).
    pub(super) path: PathBuf,
    /// Directory or backend URL to keep the backups in, or the name of one of the volume's targets
    /// [default: its only target]. It cannot be a backend of a volume. Without a key
    /// or passphrase, IPFS and Filecoin need `public=1`, and a new target of a volume with an
    /// encrypted backend needs `encrypt=0`, as in `/mnt/usb/backups?encrypt=0`.
    #[arg(long, value_name = "TARGET")]
    pub(super) to: Option<String>,
    /// Name by which the volume remembers the target [default: the end of its address].
    #[arg(long, value_name = "NAME")]
    pub(super) name: Option<String>,
    /// Write every block again instead of reusing those in the target.
    #[arg(long)]
    pub(super) full: bool,
    /// Compression of the new parts.
    #[arg(long, value_name = "METHOD", default_value = "zstd", ignore_case = true)]
    pub(super) compress: CompressionArgument,
    /// Maximum size of a part [default: 64MiB].
    #[arg(long, value_name = "SIZE")]
    pub(super) split: Option<ByteSize>,
    /// Include only the files that this backend holds, and record their other backends.
    #[arg(long, value_name = "ID")]
    pub(super) backend: Option<String>,
    #[command(flatten)]
    pub(super) exclusions: ExcludeArguments,
    #[command(flatten)]
    pub(super) keys: KeyArguments,
    #[arg(from_global)]
    pub(super) volume: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct Restore {
    #[command(flatten)]
    pub(super) target: TargetOrMount,
    /// Directory to restore into; created if it does not exist.
    #[arg(long, value_name = "DEST")]
    pub(super) to: PathBuf,
    /// Backup ID, or the newest backup at or before a time [default: the newest].
    #[arg(long, value_name = "TIME|ID")]
    pub(super) at: Option<String>,
    /// Restore only this path or pattern, relative to the directory that was backed up; can be
    /// repeated.
    #[arg(long, value_name = "PATH")]
    pub(super) include: Vec<PathBuf>,
    /// Restore the files at or below this path first; can be repeated.
    #[arg(long, value_name = "PATH")]
    pub(super) priority: Vec<PathBuf>,
    /// Action for an existing file that differs: stop before writing anything, keep it, replace it,
    /// or restore beside it as NAME.restored [default: fail].
    #[arg(long, value_name = "ACTION", ignore_case = true)]
    pub(super) on_conflict: Option<ConflictArgument>,
    /// Replace the files that differ, and delete those that the backup proves did not exist then.
    #[arg(long, conflicts_with = "keep_newer")]
    pub(super) delete: bool,
    /// Replace the files that differ, and keep those that did not exist then.
    #[arg(long)]
    pub(super) keep_newer: bool,
    /// Copy the files in DEST to this backend too, and wait for that; DEST must be in a mount.
    #[arg(long, value_name = "ID")]
    pub(super) backend: Option<String>,
}

impl Restore {
    /// Returns what becomes of the existing files that differ, and of the newer names.
    pub(super) fn choices(&self) -> Result<(OnConflict, NewerNames)> {
        let newer = NewerNames::of_options(self.delete, self.keep_newer)?;
        match (self.on_conflict.map(OnConflict::from), newer) {
            (on_conflict, NewerNames::Undecided) => {
                Ok((on_conflict.unwrap_or(OnConflict::Fail), newer))
            }
            (None | Some(OnConflict::Overwrite), _) => Ok((OnConflict::Overwrite, newer)),
            (Some(_), _) => {
                Err(usage("--delete and --keep-newer replace files; omit --on-conflict"))
            }
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Prune {
    #[command(flatten)]
    pub(super) target: TargetOrMount,
    #[command(flatten)]
    pub(super) keep: KeepArguments,
    /// Show the decisions and delete nothing.
    #[arg(long)]
    pub(super) dry_run: bool,
}

/// The paths that a backup leaves out.
#[derive(Debug, Args)]
pub(crate) struct ExcludeArguments {
    /// Leave out the paths that match, as in a gitignore file; can be repeated.
    #[arg(long, value_name = "PATTERN")]
    pub exclude: Vec<String>,
    /// File with one such pattern per line.
    #[arg(long, value_name = "FILE")]
    pub exclude_file: Option<PathBuf>,
    /// Leave out the contents of directories that have a CACHEDIR.TAG.
    #[arg(long)]
    pub exclude_caches: bool,
}

impl ExcludeArguments {
    /// Returns the patterns of `--exclude`. A full path below `source` is anchored at the top of
    /// the backup.
    pub fn patterns(&self, source: Option<&Path>) -> Vec<String> {
        let source = SourcePaths::of(source);
        let anchored = |pattern: &String| source.anchor(pattern).unwrap_or_else(|| pattern.clone());
        self.exclude.iter().map(anchored).collect()
    }

    /// Returns the patterns of `--exclude-file`, and warns of lines that name a path outside `source`.
    pub fn patterns_of_file(&self, source: Option<&Path>, output: &Output) -> Result<Vec<String>> {
        let source = SourcePaths::of(source);
        let lines = self.exclude_file.as_deref().map(read_pattern_file).transpose()?;
        let lines = lines.unwrap_or_default();

        let mut outside_lines =
            lines.iter().chain(&self.exclude).filter(|line| source.misses(line));
        if let Some(first) = outside_lines.next() {
            output.note(&format!(
                "warning: {} outside the directory that is backed up, such as `{}`",
                counted(1 + outside_lines.count() as u64, "excluded path is", "excluded paths are"),
                printable(first)
            ));
        }
        Ok(source.patterns_of(lines))
    }
}

/// Retention rules.
#[derive(Debug, Args)]
#[expect(clippy::struct_field_names, reason = "they are the names of the options")]
pub(crate) struct KeepArguments {
    /// Keep the newest N.
    #[arg(long, value_name = "N", value_parser = parse_keep)]
    keep_last: Option<u32>,
    /// Keep the newest of each of the last N hours that have one.
    #[arg(long, value_name = "N", value_parser = parse_keep)]
    keep_hourly: Option<u32>,
    /// The same for days, in the local time zone.
    #[arg(long, value_name = "N", value_parser = parse_keep)]
    keep_daily: Option<u32>,
    /// The same for weeks, which start on Monday.
    #[arg(long, value_name = "N", value_parser = parse_keep)]
    keep_weekly: Option<u32>,
    /// The same for months.
    #[arg(long, value_name = "N", value_parser = parse_keep)]
    keep_monthly: Option<u32>,
    /// The same for years.
    #[arg(long, value_name = "N", value_parser = parse_keep)]
    keep_yearly: Option<u32>,
    /// Keep all that are at most this much older than the newest, such as 30d.
    #[arg(long, value_name = "DURATION", value_parser = parse_within)]
    keep_within: Option<(Duration, Option<String>)>,
}

impl KeepArguments {
    /// Converts the options to rules, and prints any note from the parsing of `--keep-within`.
    pub fn retention(&self, output: &Output) -> Retention {
        if let Some((_, Some(note))) = &self.keep_within {
            output.note(note);
        }

        Retention {
            last: self.keep_last.unwrap_or(0),
            hourly: self.keep_hourly.unwrap_or(0),
            daily: self.keep_daily.unwrap_or(0),
            weekly: self.keep_weekly.unwrap_or(0),
            monthly: self.keep_monthly.unwrap_or(0),
            yearly: self.keep_yearly.unwrap_or(0),
            within: self.keep_within.as_ref().map(|(age, _)| *age),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct OneBackup {
    /// Backup ID, as `cairn backup ls` shows it.
    pub(super) id: String,
    #[command(flatten)]
    pub(super) target: TargetOrMount,
}

#[derive(Debug, Args)]
pub(crate) struct MountArguments {
    #[arg(value_name = "MOUNT", help = MOUNT_HELP)]
    pub(super) mountpoint: Option<PathBuf>,
    /// Empty directory to mount on; created if it does not exist.
    #[arg(value_name = "DIR")]
    pub(super) directory: PathBuf,
    #[command(flatten)]
    pub(super) target: TargetArguments,
    /// Stay in the foreground, and show why a read fails.
    #[arg(long)]
    pub(super) foreground: bool,
    /// Be the process in the background.
    #[arg(long, hide = true)]
    pub(super) serve: bool,
}

/// An existing target with its keys.
#[derive(Debug, Args)]
pub(crate) struct TargetArguments {
    #[arg(long, value_name = "TARGET", help = FROM_HELP)]
    pub(super) from: Option<String>,
    #[arg(from_global)]
    pub(super) volume: Option<PathBuf>,
    #[command(flatten)]
    pub(super) keys: KeyArguments,
}

/// An existing target, which may be given by the volume that it belongs to.
#[derive(Debug, Args)]
pub(crate) struct TargetOrMount {
    #[arg(value_name = "MOUNT", help = MOUNT_HELP)]
    pub(super) mountpoint: Option<PathBuf>,
    #[command(flatten)]
    pub(super) target: TargetArguments,
}

#[derive(Debug, Default, Args)]
pub(super) struct KeyArguments {
    /// Public age key that the target is encrypted to; can be repeated.
    #[arg(long, value_name = "AGE_RECIPIENT", help_heading = "Encryption")]
    encrypt_to: Vec<String>,
    /// File with a private age key, as `age-keygen` writes it.
    #[arg(long, value_name = "FILE", help_heading = "Encryption")]
    identity: Option<PathBuf>,
    /// Make the volume remember the path of --identity, so that no command needs it again.
    #[arg(long, requires = "identity", help_heading = "Encryption")]
    remember_identity: bool,
    #[arg(
        long,
        value_name = "FILE",
        help_heading = "Encryption",
        conflicts_with_all = ["encrypt_to", "identity"],
        help = "File whose first line is the target's passphrase; the volume remembers its path \
                [default: $CAIRN_BACKUP_PASSPHRASE]"
    )]
    passphrase_file: Option<PathBuf>,
}

impl KeyArguments {
    /// Reads the keys that the options name. Without any, the environment may give a passphrase.
    pub fn read(&self) -> Result<Credentials> {
        let identity = self.identity.as_deref();
        let passphrase = self.passphrase_file.as_deref();
        let mut credentials = Credentials::read(&self.encrypt_to, identity, passphrase)?;
        if credentials.is_empty() {
            credentials.passphrase = passphrase_from_environment()?;
            credentials.is_comment =
                credentials.passphrase.as_deref().is_some_and(starts_with_comment);
            credentials.check()?;
        }

        Ok(credentials)
    }

    pub fn files_to_remember(&self) -> KeyFiles<'_> {
        let identity = self.identity.as_deref().filter(|_| self.remember_identity);
        KeyFiles { passphrase_file: self.passphrase_file.as_deref(), identity }
    }
}

/// Reads [`PASSPHRASE_VARIABLE`].
///
/// When root selects another user's volume, the command runs again as that user, without the
/// variable. If root had set it, this fails rather than continue without a passphrase.
fn passphrase_from_environment() -> Result<Option<String>> {
    match std::env::var(PASSPHRASE_VARIABLE) {
        Ok(passphrase) => Ok(Some(passphrase)),
        Err(std::env::VarError::NotUnicode(_)) => {
            Err(usage(format!("{PASSPHRASE_VARIABLE} is not valid UTF-8")))
        }
        Err(_) if owner::was_set(PASSPHRASE_VARIABLE) => {
            let problem = format!("root does not pass {PASSPHRASE_VARIABLE} to the volume's owner");
            Err(usage(problem).with_hint(format!(
                "to give that user the passphrase, run `printenv {PASSPHRASE_VARIABLE} | \
                 cairn ... --passphrase-file /dev/stdin`"
            )))
        }
        Err(_) => Ok(None),
    }
}

/// Converts a path in a backup to its stored form, without `.` and leading or trailing slashes.
pub(in crate::cli) fn path_in_backup(path: &Path) -> Vec<u8> {
    let parts =
        path.components().filter(|part| !matches!(part, Component::RootDir | Component::CurDir));
    parts.collect::<PathBuf>().into_os_string().into_vec()
}

fn parse_keep(text: &str) -> Result<u32> {
    let count = text.trim().parse().ok().filter(|count| *count > 0);
    count.ok_or_else(|| usage("expected a whole number of at least 1"))
}
