//! `cairn schedule`: scheduled snapshots, backups, verifications and drills.
//!
//! A drill is a trial restore of a backup, which writes no file.
//!
//! Schedules are stored in `cairn.toml` and run by the daemon, which has neither this process's
//! working directory nor its environment. `add` therefore makes every path absolute, and refuses a
//! passphrase that comes from a variable.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cairnfs_admin::schedule::daily;
use cairnfs_archive::backup::Location;
use cairnfs_archive::backup::create::plaintext::PlannedTarget;
use cairnfs_archive::backup::retention::Retention;
use cairnfs_archive::backup::schedule::{ScheduleSpec, ScheduleTask};
use cairnfs_base::types::error::{Result, not_found, usage};
use cairnfs_base::types::input::time::local_time;
use cairnfs_base::types::{ByteSize, printable};
use cairnfs_volume::config::{BackupTargets, Settings};
use cairnfs_volume::file_names::printable_once;
use cairnfs_volume::protocol::operations::schedule::{
    ListSchedules, RemoveSchedule, RunSchedule, ScheduleStatus, SetSchedule,
};
use clap::{Args, Subcommand};

use super::args::target::MountOrVolume;
use super::backup::args::{
    CompressionArgument, ExcludeArguments, KeepArguments, PASSPHRASE_VARIABLE,
};
use super::backup::create::url_with_settings;
use super::backup::plaintext::{wants_encryption, warn_of_unused_passphrase};
use super::backup::select::{KeyFiles, remember, target_to_write};
use super::client::Target;
use super::output::{Output, or_dash};
use super::table::Table;

#[derive(Debug, Subcommand)]
pub(super) enum ScheduleVerb {
    /// Try a schedule, and add it to cairn.toml. It runs while the volume is mounted.
    #[command(after_help = "\
            Examples:\n  \
            cairn schedule add hourly snapshot --every 1h --keep-hourly 48 --keep-daily 30 \
            ~/data\n  \
            cairn schedule add nightly backup --every 1d --at 02:30 --to /mnt/usb/backups \
            --keep-daily 7 ~/data\n  \
            cairn schedule add usb backup --every 1d --to '/mnt/usb/backups?removable=1' \
            ~/data\n  \
            cairn schedule add check verify --every 7d --sample 5% ~/data\n  \
            cairn schedule add practice drill --every 30d ~/data")]
    Add(Box<Add>),
    /// List the schedules with their last and next runs.
    Ls {
        #[command(flatten)]
        target: MountOrVolume,
    },
    /// Show the runs of a schedule: time, size, duration and result.
    History(Named),
    /// Run a schedule now, and wait for it.
    Run(Named),
    /// Remove a schedule. Its snapshots and backups stay.
    Rm(Named),
}

#[derive(Debug, Args)]
pub(super) struct Named {
    /// Name of the schedule.
    name: String,
    #[command(flatten)]
    target: MountOrVolume,
}

#[derive(Debug, Args)]
pub(super) struct Add {
    /// Name of the schedule: letters, digits, `-` and `_`.
    name: String,
    /// The work: snapshot (of the whole volume), backup, verify or drill.
    #[arg(value_parser = ScheduleTask::parse)]
    task: ScheduleTask,
    #[command(flatten)]
    volume_argument: MountOrVolume,
    /// Interval, such as 15m or 1d.
    #[arg(long, value_name = "DURATION")]
    every: String,
    /// Local time of day, for an interval of whole days.
    #[arg(long, value_name = "HH:MM")]
    at: Option<String>,
    /// Replace the schedule if it exists.
    #[arg(long)]
    replace: bool,
    /// Directory, backend URL or name of the target [default: the volume's only target, with its
    /// keys]. For a disk that is not always plugged in, append
    /// `?removable=1`, and optionally `&max_away=14d`. `encrypt=0` and `public=1` accept plaintext,
    /// as for `cairn backup create`.
    #[arg(long, visible_alias = "from", value_name = "TARGET")]
    to: Option<String>,
    /// Directory to back up, relative to the volume root [default: MOUNT, else the root].
    #[arg(long, value_name = "DIR")]
    path: Option<PathBuf>,
    /// Compression of a backup's new parts [default: zstd].
    #[arg(long, value_name = "METHOD", ignore_case = true)]
    compress: Option<CompressionArgument>,
    #[command(flatten)]
    exclusions: ExcludeArguments,
    /// Verify only this share of the file data, such as 5%.
    #[arg(long, value_name = "PERCENT")]
    sample: Option<String>,
    /// Directory for a drill's list of blocks [default: the daemon's $TMPDIR, else /tmp].
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    /// Public age key that the target is encrypted to; can be repeated.
    #[arg(long, value_name = "AGE_RECIPIENT", help_heading = "Encryption")]
    encrypt_to: Vec<String>,
    /// File with the private age key, which pruning, verifying and drills need.
    #[arg(long, value_name = "FILE", help_heading = "Encryption")]
    identity: Option<PathBuf>,
    /// File whose first line is the target's passphrase.
    #[arg(long, value_name = "FILE", help_heading = "Encryption")]
    passphrase_file: Option<PathBuf>,
    #[command(flatten, next_help_heading = "Retention (default: keep everything)")]
    keep: KeepArguments,
}

fn utf8_path(bytes: Vec<u8>) -> Result<String> {
    String::from_utf8(bytes).map_err(|_| usage("a path in cairn.toml must be valid UTF-8"))
}

/// Returns the absolute form of `path` as text for `cairn.toml`.
fn absolute_text(path: &Path) -> Result<String> {
    let path = std::path::absolute(path).map_err(usage)?;
    utf8_path(path.into_os_string().into_encoded_bytes())
}

/// Like [`absolute_text`], for an optional argument.
fn optional_absolute_text(path: Option<PathBuf>) -> Result<Option<String>> {
    path.map(|path| absolute_text(&path)).transpose()
}

/// Formats an age for `keep_within`. Minutes are written as `min`, because that setting reads `m`
/// as months.
fn format_retention_age(age: Duration) -> String {
    let text = humantime::format_duration(age).to_string();
    let mut terms = Vec::new();
    for term in text.split(' ') {
        match term.strip_suffix('m') {
            Some(minutes) => terms.push(format!("{minutes}min")),
            None => terms.push(term.to_owned()),
        }
    }
    terms.join(" ")
}

/// Validates the backup target of a schedule, warns of its risks, and returns it as `cairn.toml`
/// stores it. `has_keys` says whether the schedule encrypts.
fn check_location(
    text: &str,
    task: ScheduleTask,
    has_keys: bool,
    volume: &Target,
    output: &Output,
) -> Result<String> {
    if !has_keys && super::owner::was_set(PASSPHRASE_VARIABLE) {
        return Err(usage(format!(
            "a schedule cannot use {PASSPHRASE_VARIABLE}, so its backups would not be encrypted"
        ))
        .with_hint("pass --passphrase-file FILE, or unset the variable"));
    }

    ScheduleSpec::check_max_away(text)?;
    if task == ScheduleTask::Backup {
        let target = PlannedTarget::parse(text, has_keys)?;
        if wants_encryption(&target, volume)? {
            return Err(usage("a schedule needs its key in advance; no schedule was saved")
                .with_hint("repeat the command with --passphrase-file FILE or --encrypt-to KEY"));
        }
        warn_of_unused_passphrase(&target, "pass --passphrase-file or --encrypt-to", output);
        super::backup::command::warn_of_shared_disk(&target.location, volume, output);
    }

    match (url_with_settings(text)?, Location::parse(text)?) {
        (Some(url), _) | (None, Location::Backend(url)) => Ok(url),
        (None, Location::Directory(path)) => absolute_text(&path),
    }
}

/// Returns the target of a new schedule as `cairn.toml` stores it. Returns `None` if the user has
/// named none, which leaves the choice to the volume.
fn choose_target(arguments: &Add, volume: &Target, output: &Output) -> Result<Option<String>> {
    let Some(text) = &arguments.to else { return Ok(None) };
    let targets = BackupTargets::load(volume.volume())?;
    let address =
        target_to_write(volume.volume(), &targets, text)?.map_or(text, |target| &target.url);

    let mut keys = ScheduleSpec { target: Some(address.clone()), ..ScheduleSpec::default() };
    if let Some(known) = targets.at(&Location::parse(address)?) {
        known.lend_keys(&mut keys);
    }
    let has_keys = keys.has_keys()
        || !arguments.encrypt_to.is_empty()
        || arguments.identity.is_some()
        || arguments.passphrase_file.is_some();
    check_location(address, arguments.task, has_keys, volume, output).map(Some)
}

fn add(arguments: Add, output: &Output) -> Result<()> {
    let mountpoint = arguments.volume_argument.mountpoint.clone();
    let volume = arguments.volume_argument.volume.clone();
    let target = Target::of_volume_or_path(mountpoint.clone(), volume)?;
    let source = arguments.path.as_deref().or(mountpoint.as_deref());
    let exclude = arguments.exclusions.patterns(source);

    // Each run reads the exclude file itself. It is read here only to check it and print warnings.
    arguments.exclusions.patterns_of_file(source, output)?;
    let path = match (&arguments.path, mountpoint) {
        (Some(path), _) => Target::of_path_in(path, Some(target.volume().to_owned()))?.path,
        (None, Some(dir)) => Target::of_path(&dir)?.path,
        (None, None) => Vec::new(),
    };

    let location = choose_target(&arguments, &target, output)?;
    let rules = arguments.keep.retention(output);
    // Zero means that a rule is absent, and `cairn.toml` then omits it.
    let nonzero = |count: u32| (count > 0).then_some(count);
    let schedule = ScheduleSpec {
        name: arguments.name,
        task: arguments.task,
        every: arguments.every,
        at: arguments.at,
        path: if path.is_empty() { None } else { Some(utf8_path([b"/", &path[..]].concat())?) },
        target: location,
        compress: arguments.compress.map(Into::into),
        exclude,
        exclude_file: optional_absolute_text(arguments.exclusions.exclude_file)?,
        exclude_caches: arguments.exclusions.exclude_caches,
        encrypt_to: arguments.encrypt_to,
        identity: optional_absolute_text(arguments.identity)?,
        passphrase_file: optional_absolute_text(arguments.passphrase_file.clone())?,
        sample: arguments.sample,
        scratch: optional_absolute_text(arguments.scratch)?,
        keep_last: nonzero(rules.last),
        keep_hourly: nonzero(rules.hourly),
        keep_daily: nonzero(rules.daily),
        keep_weekly: nonzero(rules.weekly),
        keep_monthly: nonzero(rules.monthly),
        keep_yearly: nonzero(rules.yearly),
        keep_within: rules.within.map(format_retention_age),
    };

    let is_default = |other: &ScheduleSpec| {
        other.name == schedule.name && daily::is_default(target.volume(), other)
    };
    let replaces_default = Settings::load(target.volume())
        .is_ok_and(|settings| settings.schedules.iter().any(is_default));

    let added = target.call(&SetSchedule { schedule, replace: arguments.replace }, output)?;
    if let (Some(file), Ok(location)) = (&arguments.passphrase_file, added.schedule.location()) {
        let files = KeyFiles { passphrase_file: Some(file), identity: None };
        remember(target.volume(), &location, |entry| files.add_to(entry), output);
    }

    output.report(&added)?;
    if replaces_default {
        output.note("it replaces the default schedule of daily snapshots");
    }
    if target.mountpoint().is_none() {
        output.note("schedules run only while the volume is mounted");
    }

    let makes_copies = matches!(arguments.task, ScheduleTask::Snapshot | ScheduleTask::Backup);
    if makes_copies && rules == Retention::default() {
        output.note("it has no --keep rule, so nothing that it creates expires");
    }
    Ok(())
}

/// Formats the table of `cairn schedule ls`, followed by a warning for each problem.
fn schedule_lines(schedules: &[ScheduleStatus]) -> Vec<String> {
    let mut table =
        Table::new(&["NAME", "TASK", "EVERY", "LAST RUN", "RESULT", "NEXT RUN", "TARGET"]);
    for status in schedules {
        let spec = &status.schedule;
        let last_run = status.history.last();
        let at = spec.at.as_ref().map(|at| format!(" at {at}")).unwrap_or_default();
        let next = match &status.running {
            None => local_time(&status.next),
            Some(run) => match run.total.and_then(|total| (run.done * 100).checked_div(total)) {
                Some(percent) => format!("running ({percent} %)"),
                None => "running".to_owned(),
            },
        };

        table.row(vec![
            spec.name.clone(),
            spec.task.as_str().into(),
            printable(&format!("{}{at}", spec.every)),
            or_dash(last_run.map(|run| local_time(&run.started))),
            or_dash(last_run.map(|run| run.result.as_str())),
            next,
            spec.location().map_or_else(|_| "-".into(), |target| target.to_string()),
        ]);
    }

    let problems = schedules.iter().filter_map(|status| status.problem.as_deref());
    let problems = problems.map(|problem| format!("Warning: {}", printable_once(problem)));
    table.lines().into_iter().chain(problems).collect()
}

fn history_lines(status: &ScheduleStatus) -> Vec<String> {
    if status.history.is_empty() {
        return vec![format!("No runs yet. The first is at {}.", local_time(&status.next))];
    }

    let headers = ["STARTED", "DURATION", "SIZE", "WRITTEN", "RESULT", "DETAIL"];
    let mut table = Table::new(&headers).right_align(&[1, 2, 3]);
    for run in &status.history {
        table.row(vec![
            local_time(&run.started),
            run.duration(),
            ByteSize(run.bytes).to_string(),
            ByteSize(run.written_bytes).to_string(),
            run.result.as_str().into(),
            printable_once(&run.detail),
        ]);
    }

    table.lines()
}

pub(super) fn schedule(verb: ScheduleVerb, output: &Output) -> Result<()> {
    let select_volume =
        |target: MountOrVolume| Target::of_volume_or_path(target.mountpoint, target.volume);
    match verb {
        ScheduleVerb::Add(arguments) => add(*arguments, output)?,
        ScheduleVerb::Ls { target } => {
            let list = select_volume(target)?.call(&ListSchedules {}, output)?;
            if list.schedules.is_empty() {
                output.lines(&list, &[]);
                output.note("no schedules; add one with `cairn schedule add`");
            } else {
                output.lines(&list, &schedule_lines(&list.schedules));
            }
        }
        ScheduleVerb::History(Named { name, target }) => {
            let schedules = select_volume(target)?.call(&ListSchedules {}, output)?.schedules;
            let Some(status) = schedules.iter().find(|status| status.schedule.name == name.trim())
            else {
                let name = printable(&name);
                return Err(not_found(format!(
                    "there is no schedule `{name}`; `cairn schedule ls` lists them"
                )));
            };
            output.lines(status, &history_lines(status));
        }
        ScheduleVerb::Run(Named { name, target }) => {
            output.report(&select_volume(target)?.call(&RunSchedule { name }, output)?)?;
        }
        ScheduleVerb::Rm(Named { name, target }) => {
            output.report(&select_volume(target)?.call(&RemoveSchedule { name }, output)?)?;
        }
    }

    Ok(())
}
