//! `cairn recover`, which rebuilds a volume directory from one of its backends.
//!
//! The recovery itself is in `volume::recovery`. This file selects the state to recover, reports
//! which files are missing or unreadable, and chooses the exit code.
//!
//! The backends may lack the data of some recent changes. `--whole` then selects the last whole
//! state.

use std::path::{Path, PathBuf};

use cairnfs_backends::BackendSpec;
use cairnfs_base::types::error::{Error, ErrorCode, Result};
use cairnfs_base::types::{
    BackendId, ByteSize, Suggestion, VolumeId, counted, grouped, printable, readable_url,
};
use cairnfs_replication::{LossList, NamedFiles, Unreadable, Unsent};
use cairnfs_volume::RecoverOptions;
use cairnfs_volume::config::{LocalRole, RestorePointsConfig};
use cairnfs_volume::identity::Identity;
use cairnfs_volume::owner::own_new_volume;
use cairnfs_volume::protocol::operations::maintenance::{FetchAll, Fetched};
use cairnfs_volume::protocol::operations::restore_points::{RestorePath, RestoredPath};
use cairnfs_volume::protocol::outcome::Report;
use cairnfs_volume::recovery::Recovery;
use cairnfs_volume::recovery::held_folders::folders_below;
use cairnfs_volume::recovery::totals::FileCount;
use cairnfs_volume::recovery::whole::{Wanted, WholeState};
use cairnfs_volume::startup::Intent;
use clap::Args;
use serde::Serialize;

use super::new_machine::{
    choose_folders, may_prompt, offer_mount, offer_owner_mapping, unused_volume_dir,
};
use super::setup::volume_dir;
use super::whole_state::{self, WholeReport};
use crate::cli::args::local_store::Local;
use crate::cli::args::time::state_selector;
use crate::cli::client::Target;
use crate::cli::key::passphrase::UnlockOptions;
use crate::cli::output::{Output, line, print_repeats, print_stderr, shown};

/// The output of `cairn recover`.
#[derive(Serialize)]
struct RecoveryReport<'r, S> {
    volume: VolumeId,
    dir: String,
    checkpoint: u64,
    cid: String,
    rows: u64,
    /// This field, `bytes` and `readable_files` describe the volume as the command leaves it.
    files: u64,
    bytes: u64,
    /// The checkpoints and journal records that were incomplete, with the reason.
    skipped: &'r [String],
    /// Files that have their previous version, because no backend has the latest one intact.
    #[serde(rename = "earlier")]
    rolled_back: FileSample<'r>,
    /// Files that are lost, because their data is on no backend.
    missing: FileSample<'r>,
    readable_files: u64,
    /// Those of the readable files of which only the first block was looked for.
    unchecked_files: u64,
    /// Present if damage in the journal has lost changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    lost_changes: Option<FileSample<'r>>,
    unreadable: &'r Unreadable,
    unreachable_backends: Vec<&'r BackendId>,
    /// The snapshots with files that no backend has.
    incomplete_snapshots: &'r [String],
    settings: &'r S,
    conflicts: usize,
    /// The result of the download, if `--full` was given.
    #[serde(skip_serializing_if = "Option::is_none")]
    fetched: Option<Fetched>,
    /// The newest state lacks an acknowledged change, and may have later ones.
    mixed: bool,
    /// The last whole state, if that is not the newest one.
    #[serde(skip_serializing_if = "Option::is_none")]
    whole: Option<WholeReport<'r>>,
    /// The changes that `--at` or `--whole` made to the newest state, whose losses the other
    /// fields list.
    #[serde(skip_serializing_if = "Option::is_none")]
    restored: Option<&'r RestoredPath>,
}

/// A number of files, and the paths of the first ones.
#[derive(Serialize)]
struct FileSample<'r> {
    files: u64,
    paths: &'r [String],
}

impl<'r> From<&'r NamedFiles> for FileSample<'r> {
    fn from(files: &'r NamedFiles) -> Self {
        Self { files: files.count, paths: &files.paths }
    }
}

/// Validates the arguments. `--full` implies that the local store is a replica.
fn parse_options(request: &Recover) -> Result<RecoverOptions> {
    let usage = |text: &str| Error::new(ErrorCode::Usage, text);
    let volume_id = request.volume_id.as_deref().map(str::parse).transpose();
    let volume_id = volume_id.map_err(|error| usage(&format!("--volume-id: {error}")))?;

    let mut local = request.local.change();
    if request.full && local.role == Some(LocalRole::Cache) {
        return Err(usage(
            "--full downloads all data, which a cache does not keep; omit --full or the cache role",
        ));
    }
    if request.full {
        local.role = Some(LocalRole::Replica);
    }
    Ok(RecoverOptions { from: request.from.clone(), volume_id, local })
}

/// Runs `cairn recover`. If `--from` is a disk or a bucket with backends below it, their folders
/// are listed or offered instead.
pub(crate) fn recover(request: &Recover, output: &Output) -> Result<()> {
    let options = parse_options(request)?;
    let mut dir = volume_dir(request.volume.as_ref())?;
    if !request.names_volume() && may_prompt(output) && Identity::exists(&dir) {
        dir = unused_volume_dir(&request.from, None)?;
    }

    let Err(failure) = recover_into(request, &options, &dir, output) else { return Ok(()) };
    match folders_below(&request.from, &failure) {
        Ok(folders) if folders.is_empty() => Err(failure),
        Ok(folders) => choose_folders(request, &folders, output, |folder, dir| {
            let volume_id = folder.volume.or(options.volume_id);
            let options = RecoverOptions { from: folder.url.clone(), volume_id, ..options };
            recover_into(request, &options, dir, &Output::new(false))
        }),
        Err(error) => Err(failure.with_hint(format!("what is below it cannot be listed: {error}"))),
    }
}

/// Recovers one volume into `dir`, prints the report, and at a terminal offers to mount it.
fn recover_into(
    request: &Recover,
    options: &RecoverOptions,
    dir: &Path,
    output: &Output,
) -> Result<()> {
    let dir = own_new_volume(dir)?;

    let progress = output.progress();
    progress.step("loading the newest checkpoint and checking the backends");
    let get_credential = || progress.suspend(|| request.unlock.credential());
    let recovery = cairnfs_volume::recovery::recover(
        &dir,
        options,
        request.requested_state(),
        &get_credential,
    )?;
    drop(progress);
    print_repeats();

    note_age_if_encrypted(&recovery, output);

    let display_dir = cairnfs_base::types::named_path(&dir).display().to_string();

    // `--at` and `--whole` recover the newest state first, and then restore an earlier one.
    let whole = request.whole_state(&recovery);
    let at = request.at.as_deref().or(whole.map(|state| state.name.as_str()));
    let restored = at.map(|at| restore_earlier_state(&dir, at, output)).transpose()?;
    let count = match &restored {
        Some(restored) => {
            let newest_state = restored.undo.as_deref().filter(|_| whole.is_some());
            whole_state::finish_restore(&dir, newest_state)?
        }
        None => FileCount::of_newest_state(&recovery),
    };

    // A failed download is returned only after the report.
    let fetched = if request.full { fetch_all(&dir, output).map(Some) } else { Ok(None) };
    if let Ok(fetched) = &fetched {
        let summary = summarize(&recovery, display_dir, count, fetched.clone(), restored.as_ref());
        output.lines(&summary, &summary_lines(&summary, &dir));
    }

    report_differences(&recovery, &dir);
    if recovery.ignored.files > 0 {
        print_stderr(format_args!(
            "cairn: left out {} ({}), which only the lost disk had",
            counted(recovery.ignored.files, "ignored file", "ignored files"),
            ByteSize(recovery.ignored.bytes)
        ));
    }

    let is_verified = matches!(fetched, Ok(Some(_)));
    match whole {
        Some(state) => report_whole_files(state, &dir, is_verified),
        None => report_files(&recovery, &dir, is_verified),
    }
    offer_owner_mapping(recovery.owner, request.map_owner, &dir, output)?;

    let mount = Suggestion::cairn("mount MOUNTPOINT").on(&dir);
    let fetched = fetched.map_err(|error| {
        if at.is_none() {
            whole_state::suggest_whole_state(&recovery.wholeness, &dir, output);
        }
        let error =
            error.after("the volume was recovered, but not all of its files were downloaded");
        let error = if count.unreadable_files > 0 { recovery.unless_curable(error) } else { error };
        error.with_hint(format!("to use the files that are readable, run {mount}"))
    })?;

    let outcome = check_complete(request, &recovery, count, restored.as_ref(), &dir, output);
    let folder = recovery.folder.as_deref();
    // After damage, the user should read the report before anything else happens.
    if outcome.is_ok() && may_prompt(output) && offer_mount(&options.from, folder, &dir, output)? {
        return Ok(());
    }

    if !output.is_json() {
        print_next_step(fetched.as_ref(), &mount);
    }
    outcome
}

/// Says where the file data is, and prints the `mount` command. `fetched` is the result of
/// `--full`, if that was given.
fn print_next_step(fetched: Option<&Fetched>, mount: &Suggestion) {
    line(match fetched {
        Some(_) => "All file data was downloaded. Next, mount the volume:",
        None => "File data stays on the backends until it is needed. Next, mount the volume:",
    });
    line(&format!("  {}", mount.line()));
}

/// Builds the JSON output for a recovery into the directory that the user knows as `dir`.
fn summarize<'r>(
    recovery: &'r Recovery,
    dir: String,
    count: FileCount,
    fetched: Option<Fetched>,
    restored: Option<&'r RestoredPath>,
) -> RecoveryReport<'r, impl Serialize> {
    let Recovery { recovered, unreadable, settings, .. } = recovery;
    let Unsent { earlier, missing } = &recovered.unsent;
    let readable = count.readable_files();
    RecoveryReport {
        volume: recovered.manifest.volume,
        dir,
        checkpoint: recovered.manifest.sequence,
        cid: recovered.cid.to_string(),
        rows: recovered.rows,
        files: count.files,
        bytes: count.bytes,
        skipped: &recovered.skipped,
        rolled_back: earlier.into(),
        missing: missing.into(),
        readable_files: readable,
        unchecked_files: recovery.unchecked_files.min(readable),
        lost_changes: recovery.lost_changes.as_ref().map(FileSample::from),
        unreadable,
        unreachable_backends: recovery.unreachable.iter().map(|spec| &spec.id).collect(),
        incomplete_snapshots: &recovery.incomplete_snapshots,
        settings,
        conflicts: recovery.conflicts,
        fetched,
        mixed: recovery.wholeness.is_mixed,
        whole: recovery.wholeness.whole.as_ref().map(WholeReport::of),
        restored,
    }
}

/// Returns the text output.
fn summary_lines<S>(summary: &RecoveryReport<'_, S>, dir: &Path) -> Vec<String> {
    let mut lines = vec![format!(
        "Recovered {} ({}) into {} from checkpoint {}.",
        counted(summary.files, "file", "files"),
        ByteSize(summary.bytes),
        shown(dir),
        summary.checkpoint
    )];
    if let Some(restored) = summary.restored {
        lines.extend(restored.outcome().lines);
    }
    lines
}

/// Asks the user to check the time of a state that was recovered from an encrypted volume.
fn note_age_if_encrypted(recovery: &Recovery, output: &Output) {
    if recovery.recovered.backends.iter().any(BackendSpec::is_encrypted) {
        // Encryption detects altered objects, but not that someone has removed the newest ones.
        let written =
            humantime::format_rfc3339_seconds(recovery.recovered.manifest.created.to_system());
        output.note(&format!(
            "the recovered state was written at {written}; check that it is the latest"
        ));
    }
}

fn fetch_all(dir: &Path, output: &Output) -> Result<Fetched> {
    Target::of_volume(Some(dir.to_owned()))?.call(&FetchAll {}, output)
}

/// Chooses the exit code: fails if the recovered state is incomplete or mixes points in time.
fn check_complete(
    request: &Recover,
    recovery: &Recovery,
    count: FileCount,
    restored: Option<&RestoredPath>,
    dir: &Path,
    output: &Output,
) -> Result<()> {
    if let Some(restored) = restored {
        restored.require_all_files().map_err(|loss| recovery.unless_curable(loss))?;
    }
    if let Some(state) = request.whole_state(recovery) {
        let unreadable_files = state.unreadable_files.max(count.unreadable_files);
        return whole_state::check_whole_state(recovery, unreadable_files);
    }

    if request.at.is_none() {
        whole_state::check_newest_state(recovery, request.requested_state(), dir, output)?;
    }
    recovery.check(count.unreadable_files)
}

/// Returns the recovered tree to an earlier state, without writing to a backend.
fn restore_earlier_state(dir: &Path, at: &str, output: &Output) -> Result<RestoredPath> {
    let target = Target::of_volume(Some(dir.to_owned()))?;
    let restored = state_selector(&target, at, output).and_then(|at| {
        let request = RestorePath { at: Some(at), delete: true, ..RestorePath::default() };
        target.call_as(Intent::Inspect, &request, output)
    });
    restored.map_err(|error| {
        error.after("the volume was recovered, but not taken back to that time").with_hint(format!(
            "list the times with {}, then run {}",
            Suggestion::cairn("versions").on(dir),
            Suggestion::cairn("restore / --at NAME --delete").on(dir)
        ))
    })
}

/// Reports how the recovered volume differs from the original, apart from its files.
fn report_differences(recovery: &Recovery, dir: &Path) {
    let Recovery { recovered, unreachable, settings, conflicts, .. } = recovery;
    for skipped in &recovered.skipped {
        print_stderr(format_args!("cairn: skipped an incomplete checkpoint: {skipped}"));
    }

    for spec in unreachable {
        print_stderr(format_args!(
            "cairn: backend \"{}\" is unreachable and may have newer changes: {}",
            spec.id,
            printable(&readable_url(&spec.url))
        ));
    }

    if let Some(notice) = &recovery.space_notice {
        print_stderr(format_args!("cairn: {notice}"));
    }

    // Every new volume gets the initial restore point setting, so that is not worth reporting.
    let mut user_settings = settings.restored.clone();
    user_settings.retain(|setting| !RestorePointsConfig::is_initial(setting));
    if !user_settings.is_empty() {
        print_stderr(format_args!("cairn: restored settings: {}", user_settings.join(", ")));
    }

    for item in &settings.not_restored {
        print_stderr(format_args!("cairn: not restored: {item}"));
    }

    if settings.disabled > 0 {
        print_stderr(format_args!(
            "cairn: to review and enable them, run {}",
            Suggestion::cairn("config confirm").on(dir)
        ));
    }

    report_lost_changes(recovery, dir);
    if !recovery.incomplete_snapshots.is_empty() {
        print_stderr(format_args!(
            "cairn: incomplete snapshots (no backend has some of their files): {}",
            recovery.incomplete_snapshots.join(", ")
        ));
    }

    if *conflicts > 0 {
        let count = counted(*conflicts as u64, "conflict", "conflicts");
        print_stderr(format_args!(
            "cairn: the volume has {count}; see {}",
            Suggestion::cairn("conflict ls").on(dir)
        ));
    }
}

/// Reports the damage that has cost, or may have cost, changes after the recovered checkpoint.
fn report_lost_changes(recovery: &Recovery, dir: &Path) {
    let created = recovery.recovered.manifest.created;
    let time = || humantime::format_rfc3339_seconds(created.to_system());
    if let Some(NamedFiles { count, paths }) = &recovery.lost_changes {
        print_stderr(format_args!(
            "cairn: the journal is damaged, and the changes after {} are lost; files that they \
             changed or created, apart from those in the damaged record itself: {count}",
            time()
        ));
        print_file_list(paths.iter().map(|path| printable(path)), *count, dir);
    }

    if recovery.has_lost_checkpoint {
        print_stderr(format_args!(
            "cairn: a newer checkpoint is damaged, so the changes after {} are missing",
            time()
        ));
    }

    if recovery.has_unreadable_names {
        print_stderr(format_args!(
            "cairn: the backend has objects that it does not serve, so changes after {} may be \
             missing; recover into another folder once it serves them",
            time()
        ));
    }
}

/// Prints the last line of the report. Files count as readable only once their bytes were checked.
fn report_count(available: u64, total: u64, is_verified: bool) {
    let description = if is_verified { "readable files" } else { "files found, but not verified" };
    print_stderr(format_args!(
        "cairn: {description}: {} of {}",
        grouped(available),
        grouped(total)
    ));
}

/// Reports the time of the last whole state, and how many of its files are still available.
fn report_whole_files(state: &WholeState, dir: &Path, is_verified: bool) {
    let description =
        if state.unreadable_files == 0 { "this is" } else { "this is what is left of" };
    print_stderr(format_args!(
        "cairn: {description} the last whole state, as of {}",
        whole_state::format_time(state)
    ));

    let loss_list = LossList::path_in(dir);
    if loss_list.exists() {
        print_stderr(format_args!(
            "cairn: {} lists the losses of the newest state, not of this one",
            shown(&loss_list)
        ));
    }

    report_count(state.files.saturating_sub(state.unreadable_files), state.files, is_verified);
}

/// Reports the files of the newest state that are rolled back, lost, unreadable or unchecked.
fn report_files(recovery: &Recovery, dir: &Path, is_verified: bool) {
    let readable = FileCount::of_newest_state(recovery).readable_files();
    let recovered = &recovery.recovered;
    let NamedFiles { count, paths } = &recovered.unsent.earlier;
    if *count > 0 {
        print_stderr(format_args!(
            "cairn: files rolled back to their previous version (no backend has the latest one \
             intact): {count}"
        ));
        print_file_list(paths.iter().map(|path| printable(path)), *count, dir);
    }

    let NamedFiles { count, paths } = &recovered.unsent.missing;
    if *count > 0 {
        print_stderr(format_args!("cairn: files lost (their data is on no backend): {count}"));
        print_file_list(paths.iter().map(|path| printable(path)), *count, dir);
    }

    if recovery.unreadable.files > 0 {
        report_unreadable(recovery, dir);
    }

    if recovery.unchecked_files > 0 {
        print_stderr(format_args!(
            "cairn: for {}, only the first block was looked for; the mount checks the others, and \
             {} shows the result",
            counted(recovery.unchecked_files.min(readable), "large file", "large files"),
            Suggestion::cairn("status").on(dir)
        ));
    }
    report_count(readable, recovery.files + recovery.removed_files, is_verified);
}

/// Lists the files that no reachable backend can supply, and how to get them back.
fn report_unreadable(recovery: &Recovery, dir: &Path) {
    let Recovery { unreadable, unreachable, .. } = recovery;
    let count = counted(unreadable.files, "file", "files");
    print_stderr(format_args!("cairn: {count} cannot be read from the reachable backends:"));
    let lines = unreadable.first.iter().map(|file| {
        let ids: Vec<&str> = file.backends.iter().map(BackendId::as_str).collect();
        let holders = match (ids.is_empty(), unreachable.is_empty()) {
            (false, _) => ids.join(", "),
            (true, false) => "an unreachable backend, if any".into(),
            (true, true) => "no known backend".into(),
        };
        format!("{}  (on {holders})", file.path)
    });

    print_file_list(lines, unreadable.files, dir);
    for (id, files) in &unreadable.by_backend {
        print_stderr(format_args!(
            "cairn: attach backend \"{id}\" to read {} of them",
            grouped(*files)
        ));
    }

    for spec in unreachable {
        print_stderr(format_args!(
            "cairn: if backend \"{}\" is lost, run {}; files that only it had then return in \
             their previous version, if they have one",
            spec.id,
            Suggestion::cairn("backend remove").arg(&spec.id).words("--force").on(dir)
        ));
    }
}

/// Prints the first of `total` files, and where to find the others.
fn print_file_list(lines: impl ExactSizeIterator<Item = String>, total: u64, dir: &Path) {
    let unlisted = total - lines.len() as u64;
    for line in lines {
        print_stderr(format_args!("  {line}"));
    }
    if unlisted > 0 {
        let full_list = LossList::path_in(dir);
        print_stderr(format_args!(
            "  and {} more; all are in {}",
            grouped(unlisted),
            shown(&full_list)
        ));
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn recover --from /mnt/disk-b     (lists the folders on that disk)\n  \
        cairn recover --from /mnt/disk-b/cairn --volume ~/volume\n  \
        cairn recover --from /mnt/disk-b/cairn --volume ~/volume --full\n  \
        cairn recover --from /mnt/disk-b/cairn --volume ~/volume --at 3h\n  \
        cairn recover --from /mnt/disk-b/cairn --volume ~/volume --whole\n\n\
        At a terminal, it goes on to offer the mount, autostart and the schedules.")]
pub(crate) struct Recover {
    /// One of the volume's backends, or a disk or bucket with such. The others are found through it; none is written to.
    #[arg(long, value_name = "URL")]
    pub from: String,
    #[arg(from_global)]
    pub volume: Option<PathBuf>,
    /// ID of the volume to recover, if the backend holds several.
    #[arg(long)]
    pub volume_id: Option<String>,
    /// Recover the files as they were at this time, restore point or snapshot [default: the newest].
    #[arg(long, value_name = "TIME|NAME")]
    pub at: Option<String>,
    /// Recover the last state of which no file is missing, if the backends lack some of the newest.
    #[arg(long, conflicts_with = "at")]
    pub whole: bool,
    /// Download all content now instead of on first read.
    #[arg(long)]
    pub full: bool,
    /// Show the files as yours if your user id differs from their owner's.
    #[arg(long)]
    pub map_owner: bool,
    #[command(flatten)]
    pub local: Local,
    #[command(flatten)]
    pub unlock: UnlockOptions,
}

impl Recover {
    fn requested_state(&self) -> Wanted {
        if self.whole { Wanted::Whole } else { Wanted::Newest }
    }

    /// Returns the last whole state, if `--whole` asks for it and it is not the newest one.
    fn whole_state<'r>(&self, recovery: &'r Recovery) -> Option<&'r WholeState> {
        if self.whole { recovery.wholeness.whole.as_ref() } else { None }
    }

    /// Returns whether the user chose the volume's directory, with `--volume` or `CAIRN_VOLUME`.
    pub(super) fn names_volume(&self) -> bool {
        self.volume.is_some() || std::env::var_os("CAIRN_VOLUME").is_some_and(|dir| !dir.is_empty())
    }
}
