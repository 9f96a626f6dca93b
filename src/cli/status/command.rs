//! `cairn status`, and its exit code for monitoring.
//!
//! The text output is a column of labelled fields, most urgent first: the verdict, then alarms and
//! warnings, then counters and the backends. By default it shortens each list and omits what the
//! verdict has already said. `--verbose` shows everything.
//!
//! The verdict is the volume's state, a summary of the conditions that cause it, and the next step.

use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

use cairnfs_base::runtime::{Clock, SystemClock};
use cairnfs_base::types::error::{Error, ErrorCode, Result};
use cairnfs_base::types::input::duration::format_duration;
use cairnfs_base::types::input::time::local_time;
use cairnfs_base::types::{ByteSize, Suggestion, counted, grouped, name_volume, printable};
use cairnfs_replication::BackendState;
use cairnfs_volume::file_names::{paths_at_risk, printable_once};
use cairnfs_volume::protocol::operations::backup::{BackupRecord, TargetStatus};
use cairnfs_volume::protocol::operations::status::history::SnapshotSaving;
use cairnfs_volume::protocol::operations::status::report::{Alarm, VolumeState};
use cairnfs_volume::protocol::operations::status::safety::{BackendCoverage, lag_text};
use cairnfs_volume::protocol::operations::status::volume::{Location, VolumeStatus};
use cairnfs_volume::safety::alarm_title;

use super::folders::{has_folders, status_of_all};
use super::query::{check_failure_code, query, state_label};
use super::scrub::describe_scrub;
use crate::cli::args::target::MountOrVolume;
use crate::cli::backend::table::{
    encryption_label, encryption_state, is_at_stop_limit, is_draining, is_paused, is_set_read_only,
    print_table,
};
use crate::cli::client::Target;
use crate::cli::output::{Output, line, or_dash};
use crate::cli::table::Table;
use crate::cli::volume::conflict;

/// Width of the column of labels, including the gap after it.
const LABEL_WIDTH: usize = 12;
/// The column at which text is wrapped on a terminal.
const WRAP_WIDTH: usize = 80;
/// The maximum rows of the backend table without `--verbose`.
const MAX_BACKENDS: usize = 6;
/// The maximum items of every other list without `--verbose`.
const MAX_ITEMS: usize = 2;
/// The maximum number of backup targets without `--verbose`.
const MAX_TARGETS: usize = 4;
/// A smaller history is not mentioned without `--verbose`.
const MIN_SHOWN_HISTORY_BYTES: u64 = 1 << 20;
/// A shorter replication lag is not mentioned.
const MIN_SHOWN_LAG_MS: u64 = 100;

/// Runs `cairn status` for one volume.
pub(crate) fn status(
    target: MountOrVolume,
    check: bool,
    verbose: bool,
    output: &Output,
) -> Result<()> {
    let names_no_volume = target.mountpoint.is_none()
        && target.volume.is_none()
        && std::env::var_os("CAIRN_VOLUME").is_none_or(|dir| dir.is_empty());
    // If no volume is named or found, a user at a terminal gets the output of `--all` instead.
    let may_list_folders = names_no_volume && !output.is_json() && std::io::stdout().is_terminal();
    let target = match Target::of_volume_or_path(target.mountpoint, target.volume) {
        Err(error) if error.code == ErrorCode::NotFound && may_list_folders && has_folders() => {
            return status_of_all(check, output);
        }
        target => target?.for_monitoring(),
    };

    let status = query(&target, output)?;
    if !output.printed_json(&status) {
        let wrap_lines = std::io::stdout().is_terminal();
        Report { status: &status, dir: target.volume(), verbose, wrap_lines }.print();
    }
    match check_failure_code(&status) {
        Some(code) if check => Err(Error::new(code, status.summary)),
        _ => Ok(()),
    }
}

/// The text form of a status: the verdict, what needs attention, counters, and backends.
struct Report<'a> {
    status: &'a VolumeStatus,
    /// The volume directory, which suggested commands name.
    dir: &'a Path,
    verbose: bool,
    /// Whether long fields are broken into rows, as they are on a terminal.
    wrap_lines: bool,
}

impl Report<'_> {
    fn print(&self) {
        self.print_verdict();
        self.print_problems();
        line("");
        self.print_counters();
        if self.verbose {
            self.print_details();
        } else {
            self.print_backends();
        }
    }

    /// Prints `text` beside its label.
    fn print_field(&self, label: &str, text: &str) {
        let text = printable_once(&name_volume(text, self.dir));
        let rows = if self.wrap_lines { wrap(&text, WRAP_WIDTH - LABEL_WIDTH) } else { vec![text] };
        for (number, row) in rows.iter().enumerate() {
            line(&format!("{:LABEL_WIDTH$}{row}", if number == 0 { label } else { "" }));
        }
    }

    /// Prints the first items of a list, or all of them with `--verbose`.
    fn print_list(&self, label: &str, items: impl Iterator<Item = String>) {
        let items: Vec<String> = items.collect();
        let shown_count = if self.verbose { items.len() } else { MAX_ITEMS.min(items.len()) };
        for (number, item) in (1..).zip(&items[..shown_count]) {
            if number == shown_count && shown_count < items.len() {
                self.print_field(
                    label,
                    &format!("{item} (+{} more: --verbose)", items.len() - shown_count),
                );
            } else {
                self.print_field(label, item);
            }
        }
    }

    /// Prints the state, its summary, the conditions that the summary omits, and the next step.
    fn print_verdict(&self) {
        let status = self.status;
        let at_risk = self
            .status
            .safety
            .conditions
            .iter()
            .filter(|condition| condition.kind.state() == VolumeState::AtRisk);
        let names: Vec<String> =
            at_risk.map(|condition| condition.kind.as_str().to_uppercase()).collect();
        let names = if names.is_empty() || !self.verbose {
            String::new()
        } else {
            format!(" ({})", names.join(", "))
        };

        let state = if self.verbose { status.state.as_str() } else { state_label(status) };
        self.print_field("state", &format!("{state}{names}"));
        self.print_field("", &status.summary);
        // The status does not say which conditions its summary describes, so only the text can
        // show that one would be repeated.
        let others = self
            .status
            .safety
            .conditions
            .iter()
            .filter(|condition| !status.summary.contains(&condition.detail));
        self.print_list("", others.map(|condition| condition.detail.clone()));
        if let Some(next_step) = &status.next_step {
            self.print_field("next step", next_step);
        }
    }

    /// Prints the alarms, conflicts, warnings and notes.
    fn print_problems(&self) {
        let status = self.status;
        self.print_list("ALARM", status.alarms.iter().map(|alarm| self.describe_alarm(alarm)));
        self.print_list("CONFLICT", self.status.safety.conflicts.iter().map(conflict::describe));

        self.print_list("warning", status.warnings().into_iter());
        self.print_list("note", self.status.safety.notes.iter().cloned());
    }

    /// Without `--verbose`, leaves out the advice and whatever the verdict has said already.
    fn describe_alarm(&self, alarm: &Alarm) -> String {
        let Alarm { alarm: kind, subject, detail, since, advice } = alarm;
        let since = local_time(since);
        if self.verbose {
            return format!("{kind} {subject} since {since}: {detail}; {advice}");
        }

        let heading = format!("{} (since {since})", alarm_title(kind, subject));
        // The alarm's kind does not show whether the summary describes this particular alarm. It
        // counts as repeated if the summary contains its first clause.
        let first_clause = detail.split([';', '(']).next().unwrap_or_default().trim();
        if !self.status.summary.contains(first_clause) {
            return format!("{heading}: {detail}");
        }

        let files = paths_at_risk(detail).unwrap_or_default();
        format!("{heading} {files}").trim_end().to_owned()
    }

    /// Prints the state of each backup target. The last backup and drill get fields of their own
    /// only with `--verbose`, or if they have failed.
    fn print_backups(&self) {
        let VolumeStatus { last_backup, last_drill, backup_targets, .. } = self.status;
        let shown_count = if self.verbose { usize::MAX } else { MAX_TARGETS };
        for target in backup_targets.iter().take(shown_count) {
            self.print_field("backups", &describe_target(target));
        }
        if backup_targets.len() > shown_count {
            self.print_field(
                "",
                &format!("(+{} more: --verbose)", backup_targets.len() - shown_count),
            );
        }

        let records = [("last backup", last_backup, "to"), ("last drill", last_drill, "from")];
        for (label, record, preposition) in records {
            let is_notable =
                |record: &BackupRecord| record.problems > 0 || backup_targets.is_empty();
            if self.verbose || record.as_ref().is_some_and(is_notable) {
                self.print_field(label, &describe_backup(record.as_ref(), preposition));
            }
        }
    }

    /// Prints how far the scrub is behind. By default, that is only where it has a budget.
    fn print_scrub(&self) {
        let now_s = SystemClock.now().seconds;
        let shown =
            self.status.scrub.iter().filter(|scrub| self.verbose || scrub.budget_bytes.is_some());
        self.print_list("scrub", shown.map(|scrub| describe_scrub(scrub, now_s)));
    }

    /// Prints the space that history takes, and the snapshots whose removal would free the most.
    fn print_history(&self) {
        let Some(history) = &self.status.history else { return };
        let min_bytes = if self.verbose { 1 } else { MIN_SHOWN_HISTORY_BYTES };
        if history.bytes.values().all(|bytes| *bytes < min_bytes) {
            return;
        }

        let size_at = |backend: &Location| {
            let bytes = ByteSize(history.bytes.get(&backend.id).copied().unwrap_or(0));
            if backend.id == "local" {
                format!("{bytes} here")
            } else {
                format!("{bytes} on {}", backend.id)
            }
        };
        let sizes: Vec<String> = self.status.backends.iter().map(size_at).collect();
        let bound = if history.is_complete { "" } else { "at least " };
        self.print_field("history", &format!("{bound}{}", sizes.join(", ")));

        let savings = history.savings.iter().filter(|saving| saving.bytes >= min_bytes);
        self.print_list(
            "",
            savings.map(|SnapshotSaving { snapshots, bytes }| {
                let remove = Suggestion::cairn("snapshot rm").arg(snapshots.join(",")).on(self.dir);
                let keepers = counted(snapshots.len() as u64, "snapshot keeps", "snapshots keep");
                format!("{keepers} {} of it: {remove}", ByteSize(*bytes))
            }),
        );
    }

    /// Prints when a recovery from the backends was last checked: the oldest of their latest
    /// passes.
    fn print_recovery_check(&self) {
        let coverage = &self.status.safety.backends;
        let oldest = coverage.iter().filter_map(|backend| backend.recovery_checked.as_ref()).min();
        let unchecked: Vec<&str> = coverage
            .iter()
            .filter(|backend| backend.recovery_checked.is_none())
            .map(|backend| &*backend.id)
            .collect();
        let text = match (oldest.map(|time| local_time(time)), unchecked.join(", ")) {
            (Some(time), ids) if ids.is_empty() => format!("last check passed {time}"),
            (Some(time), ids) => format!("last check passed {time}; none yet for {ids}"),
            (None, ids) if self.verbose && !ids.is_empty() => "not checked yet".to_owned(),
            (None, _) => return,
        };
        self.print_field("recovery", &text);
    }

    /// Prints the newest state for which each backend has all the data. Without `--verbose`,
    /// leaves out the backends that have the present state.
    fn print_restorable_states(&self) {
        let backends =
            self.status.safety.backends.iter().filter(|backend| self.verbose || !backend.complete);
        self.print_list(
            "whole",
            backends.filter_map(|backend| self.describe_restorable_state(backend)),
        );
    }

    /// Returns `None` if no state is known for which the backend has all the data.
    fn describe_restorable_state(&self, coverage: &BackendCoverage) -> Option<String> {
        let state = coverage.whole.as_ref()?;
        let is_down = self
            .status
            .backends
            .iter()
            .any(|location| location.id == coverage.id && location.state == BackendState::Down);
        let remark = if is_down { ", when it is back," } else { "" };
        Some(format!("{}{remark} {state}", coverage.id))
    }

    /// Prints how many files lack copies. With `--verbose`, prints the number of pins (distinct
    /// file contents) in each state instead.
    fn print_copies(&self) {
        let VolumeStatus { pins, backends, wanted_places: target_copies, .. } = self.status;
        let is_counted_while_down = |backend: &Location| {
            backend.state == BackendState::Down && backend.is_counted() && backend.copies > 0
        };
        let counts_unreachable = backends.iter().any(is_counted_while_down);
        let remark = if counts_unreachable { ", counting unreachable copies" } else { "" };

        if self.verbose {
            let counts = [
                (pins.at_target, "at target"),
                (pins.below_target, "below target"),
                (pins.below_min, "below min"),
                (pins.over_max, "over max"),
                (pins.unverified, "unverified"),
            ];
            let counts = counts.map(|(count, name)| format!("{} {name}", grouped(count)));
            let total = counted(pins.total, "distinct file", "distinct files");
            self.print_field("pins", &format!("{total}: {}{remark}", counts.join(", ")));
        } else {
            let goal = format!("{target_copies} wanted of each file");
            let shortfall = match pins.below_min + pins.below_target {
                0 => "no file has fewer".to_owned(),
                count => {
                    format!("{} fewer", counted(count, "distinct file has", "distinct files have"))
                }
            };
            self.print_field("copies", &format!("{goal}; {shortfall}{remark}"));
        }
    }

    /// Prints the totals, the backups and restorable states, and the progress of replication.
    fn print_counters(&self) {
        let VolumeStatus { files, bytes, ignored_files, ignored_bytes, policy, .. } = self.status;
        self.print_field("files", &format!("{} ({})", grouped(*files), ByteSize(*bytes)));
        if *ignored_files > 0 {
            let files = counted(*ignored_files, "file", "files");
            let size = ByteSize(*ignored_bytes);
            self.print_field("ignored", &format!("{files} ({size}), without copies or history"));
        }
        if self.verbose {
            self.print_field("policy", policy);
        }

        self.print_history();
        self.print_scrub();
        self.print_backups();
        self.print_recovery_check();
        self.print_restorable_states();
        self.print_list("held", self.status.safety.holds.iter().map(ToString::to_string));

        let locks = self
            .status
            .safety
            .locks
            .iter()
            .map(|lock| format!("until {}: {}", local_time(&lock.until), lock.name));
        self.print_list("locked", locks);

        if let Some(following) = &self.status.safety.following {
            self.print_field("following", &following.to_string());
        } else {
            self.print_copies();
            self.print_pending_work();
        }
    }

    /// Describes the queue's length, its backlog, and the settings that hold it back. Failures
    /// are left out while a removable disk is unplugged.
    fn queue_summary(&self) -> String {
        let queue = &self.status.queue;
        let length = if queue.pending == 0 && queue.failed == 0 {
            "empty".to_owned()
        } else if self.status.safety.unplugged.is_empty() {
            format!("{} pending, {} failed", grouped(queue.pending), grouped(queue.failed))
        } else {
            format!("{} pending", grouped(queue.pending))
        };

        let mut parts = vec![length];
        if let Some(backlog) = self.status.safety.backlog {
            parts.push(backlog.to_string());
        }
        if queue.paused {
            parts.push("PAUSED (`cairn queue resume`)".to_owned());
        }
        if !queue.automatic {
            parts.push("manual healing (`cairn heal`)".to_owned());
        }
        parts.join("; ")
    }

    /// Prints the queue, the changes that no backend has yet, and the running moves.
    fn print_pending_work(&self) {
        self.print_field("queue", &self.queue_summary());

        let safety = &self.status.safety;
        if safety.unreplicated.files > 0 {
            self.print_field("open files", &safety.unreplicated.to_string());
        }
        if safety.lag_ms >= MIN_SHOWN_LAG_MS {
            self.print_field("lag", &format!("replication is {} behind", lag_text(safety.lag_ms)));
        }
        if safety.journal_files > 0 {
            let files = counted(safety.journal_files, "file", "files");
            self.print_field("journal", &format!("holds changes to {files}"));
        }

        let moves = self.status.moves.iter().map(|job| {
            let moved = counted(job.moved, "file", "files");
            let bytes = ByteSize(job.moved_bytes);
            let remaining = grouped(job.left);
            format!("{}: {moved} ({bytes}) moved, {remaining} left", job.what)
        });
        self.print_list("moving", moves);
    }

    /// Prints a table of the backends. If it is cut short, those with problems are kept.
    fn print_backends(&self) {
        let mut backends = self.status.backends.clone();
        for cache in backends.iter().filter_map(Location::cache) {
            let excess =
                cache.above_budget.as_ref().map(|reason| format!("; {reason}; writes continue"));
            let limit = ByteSize(cache.budget_bytes);
            self.print_field("cache", &format!("limit {limit}{}", excess.unwrap_or_default()));
        }

        let omitted = backends.len().saturating_sub(MAX_BACKENDS);
        if omitted > 0 {
            backends.sort_by_key(|backend| backend.state == BackendState::Up);
            backends.truncate(MAX_BACKENDS);
        }

        let is_any_encrypted =
            self.status.backends.iter().any(|backend| encryption_state(backend).is_some());
        let mut headers = vec!["BACKEND", "STATE", "COPIES", "USED", "RESTORES ALONE"];
        if is_any_encrypted {
            headers.push("ENCRYPTION");
        }

        let mut table = Table::new(&headers).right_align(&[2, 3]);
        for backend in &backends {
            let mut row = self.backend_row(backend);
            if is_any_encrypted {
                row.push(encryption_label(backend));
            }
            table.row(row);
        }

        line("");
        for row in table.lines() {
            line(&row);
        }
        if omitted > 0 {
            line(&format!("(+{omitted} more: --verbose)"));
        }
        self.explain_local_usage();
    }

    /// Returns a backend's cells in the short table, without the optional encryption column.
    fn backend_row(&self, backend: &Location) -> Vec<String> {
        let is_unplugged = self.status.safety.unplugged.iter().any(|disk| disk.id == backend.id);
        let coverage =
            self.status.safety.backends.iter().find(|coverage| coverage.id == backend.id);
        vec![
            printable(&backend.id),
            describe_state(backend, is_unplugged),
            grouped(backend.copies),
            ByteSize(backend.used_bytes).to_string(),
            or_dash(coverage),
        ]
    }

    /// Explains a local store that uses far more space than the files need.
    fn explain_local_usage(&self) {
        let local = self.status.backends.iter().find(|backend| backend.id == "local");
        if local.is_some_and(|local| local.used_bytes / 2 > self.status.bytes) {
            line("local reserves space in 8 MiB steps, and frees deleted data later.");
        }
    }

    /// Prints the fields that only `--verbose` shows, and the full table of backends.
    fn print_details(&self) {
        let VolumeStatus { volume, checkpoint, memory, capacity, backends, .. } = self.status;
        self.print_field("volume", &format!("{} ({volume})", self.dir.display()));
        let text = format!(
            "{} ({} old, {}) {}",
            checkpoint.sequence,
            format_duration(Duration::from_secs(checkpoint.age_s)),
            counted(checkpoint.copies, "copy", "copies"),
            or_dash(checkpoint.cid.as_ref())
        );
        self.print_field("checkpoint", &text);
        self.print_list("", checkpoint.refused.iter().cloned());

        let text = format!(
            "{} of {}, peak {}",
            ByteSize(memory.resident_bytes),
            ByteSize(memory.budget_bytes),
            ByteSize(memory.most_resident_bytes),
        );
        self.print_field("memory", &text);

        let ceiling = capacity.cost_ceiling.as_deref().unwrap_or("none");
        self.print_field(
            "cost",
            &format!("{} per month, ceiling {ceiling}", capacity.cost_per_month),
        );
        let restores = self
            .status
            .safety
            .backends
            .iter()
            .map(|backend| format!("{} alone: {backend}", backend.id));
        self.print_list("restores", restores);
        line("");
        print_table(backends);
        self.explain_local_usage();
    }
}

fn describe_target(target: &TargetStatus) -> String {
    let time_or_none =
        |time: Option<&String>| time.map_or("none on record".to_owned(), |time| local_time(time));
    let backup_time = target.last_good_backup.as_ref().map(|backup| &backup.time);
    let mut facts = vec![
        format!("last good backup {}", time_or_none(backup_time)),
        format!("last verification {}", time_or_none(target.last_verification.as_ref())),
    ];
    facts.extend(target.last_drill.as_ref().map(|time| format!("drilled {}", local_time(time))));
    if !target.damaged_backups.is_empty() {
        let backups = counted(target.damaged_backups.len() as u64, "backup", "backups");
        facts.push(format!("{backups} DAMAGED"));
    }
    format!("{} ({}): {}", target.name, target.target, facts.join("; "))
}

/// Describes a backup or a restore test. `preposition` joins the path to the target.
fn describe_backup(record: Option<&BackupRecord>, preposition: &str) -> String {
    let Some(BackupRecord { time, path, target, problems, .. }) = record else {
        return "none".to_owned();
    };

    let text = format!("{}: {path} {preposition} {target}", local_time(time));
    if *problems > 0 {
        format!("{text}; FAILED for {}, so repeat it", counted(*problems, "path", "paths"))
    } else {
        text
    }
}

/// Returns a backend's health, followed by the modes that restrict it.
fn describe_state(backend: &Location, is_unplugged: bool) -> String {
    let health = match backend.state {
        BackendState::Up => "up",
        BackendState::Degraded => "degraded",
        BackendState::Down if is_unplugged => "unplugged",
        BackendState::Down => "down",
        BackendState::ReadOnly => "read_only",
        BackendState::Full => "full",
    };

    let modes = [
        (backend.cache().is_some(), "cache"),
        (is_draining(backend), "draining"),
        (is_set_read_only(backend) && backend.state != BackendState::ReadOnly, "read_only"),
        (is_paused(backend), "paused"),
        (is_at_stop_limit(backend), "at stop= limit"),
        (!backend.is_counted(), "not counted"),
    ];
    let modes = modes.into_iter().filter_map(|(applies, name)| applies.then_some(name));
    std::iter::once(health).chain(modes).collect::<Vec<_>>().join(", ")
}

/// Breaks text into rows at spaces, but not inside a `command`, which must stay copyable.
fn wrap(text: &str, width: usize) -> Vec<String> {
    // Each backtick opens or closes a command.
    let mut in_command = false;
    let words = text.split(|character| {
        in_command ^= character == '`';
        character == ' ' && !in_command
    });

    let mut rows: Vec<String> = Vec::new();
    for word in words {
        match rows.last_mut() {
            Some(row) if row.chars().count() + word.chars().count() < width => {
                row.push(' ');
                row.push_str(word);
            }
            _ => rows.push(word.to_owned()),
        }
    }

    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapping_keeps_commands_whole() {
        assert_eq!(
            wrap("Reconnect it, then run `cairn backend recover b`.", 24),
            ["Reconnect it, then run", "`cairn backend recover b`."]
        );
    }
}
