//! Describes the result of a job in sentences, on the page that started it.
//!
//! After a form has run a change, the browser is redirected to a page whose URL names the job. This
//! file turns the job's progress, its error or its JSON response into the notice on that page.
//!
//! [`describe`] selects one function for each action. Such a function takes the action's response,
//! and returns either a sentence or an [`Outcome`] with warnings.

use cairnfs_archive::backup::check::Verified;
use cairnfs_archive::backup::create::Created;
use cairnfs_archive::backup::manifest::Problems;
use cairnfs_archive::copy::directory::Restored;
use cairnfs_base::types::{grouped, path_in_url};
use cairnfs_replication::{BackendState, CheckpointStatus};
use cairnfs_volume::protocol::operations::backend::heal::{HealReport, LossReport};
use cairnfs_volume::protocol::operations::backend::membership::{
    AddedBackend, BackendTestReport, ChangedBackend, EjectedBackend, ReadOnlyState,
    RecoveredBackend, RemovedBackend,
};
use cairnfs_volume::protocol::operations::backend::migration::{DrainReport, RebalanceReport};
use cairnfs_volume::protocol::operations::backup::{ChangedBackup, ImportedBackup};
use cairnfs_volume::protocol::operations::files::EditedFiles;
use cairnfs_volume::protocol::operations::gc::{RestoredFile, RestoredFiles};
use cairnfs_volume::protocol::operations::pins::{PinsReplicated, PinsUnpinned, PinsVerified};
use cairnfs_volume::protocol::operations::policy::{DefinedPolicy, PolicyChange, RemovedPolicy};
use cairnfs_volume::protocol::operations::queue::{PinsCancelled, PinsRetried, QueuePauses};
use cairnfs_volume::protocol::operations::restore_points::RestoredPath;
use cairnfs_volume::protocol::operations::schedule::{
    RemovedSchedule, RunResult, ScheduleRun, ScheduleStatus,
};
use cairnfs_volume::protocol::operations::settings::ChangedSettings;
use cairnfs_volume::protocol::operations::snapshot::{RemovedSnapshot, RestoredTree, Snapshot};
use cairnfs_volume::protocol::operations::status::cluster::{Left, Promoted};
use maud::{Markup, html};
use serde::de::DeserializeOwned;

use super::action::Action;
use super::components::{
    bytes, capital, counted, format_duration, inline_code, progress, sentence,
};
use super::reports;
use crate::api::jobs::{Job, JobState};

/// The content of the box that reports a job.
struct Notice {
    /// The CSS class that gives the box its colour.
    class: &'static str,
    body: Markup,
}

/// The result of a finished job, and its warnings.
struct Outcome {
    body: Markup,
    /// Whether the body itself reports a danger.
    is_alarming: bool,
    warnings: Vec<String>,
}

impl From<Markup> for Outcome {
    fn from(body: Markup) -> Self {
        Self { body, is_alarming: false, warnings: Vec::new() }
    }
}

impl From<String> for Outcome {
    fn from(text: String) -> Self {
        html! { p { (text) } }.into()
    }
}

impl Outcome {
    /// Renders the body and its warnings, in the colour of the most serious finding.
    fn into_notice(self) -> Notice {
        let class = if self.is_alarming {
            "bad"
        } else if self.warnings.is_empty() {
            "good"
        } else {
            "warn"
        };

        let body = html! {
            (self.body)
            @for warning in &self.warnings { p { strong { "Warning: " } (inline_code(warning)) } }
        };
        Notice { class, body }
    }

    /// Appends `warnings`, which may also be an `Option`.
    fn with_warnings(mut self, warnings: impl IntoIterator<Item = String>) -> Self {
        self.warnings.extend(warnings);
        self
    }

    /// Adds a warning for each of the first few `problems`, and one that counts the others. Any
    /// problem makes the outcome alarming.
    fn with_problems(mut self, title: &str, problems: &Problems) -> Self {
        const MAX_LISTED: usize = 10;

        self.is_alarming |= problems.count > 0;
        for problem in problems.first.iter().take(MAX_LISTED) {
            self.warnings.push(format!("{title} {}: {}.", problem.path, problem.reason));
        }
        let unlisted = problems.count.saturating_sub(MAX_LISTED as u64);
        if unlisted > 0 {
            self.warnings.push(format!("{title} {} more.", grouped(unlisted)));
        }
        self
    }
}

/// Renders a job as a notice, which refreshes while the job is running.
pub(super) fn notice(job: &Job) -> Markup {
    let Notice { class, body } = match job.state {
        JobState::Running => Notice { class: "warn", body: running_body(job) },
        JobState::Failed => Notice { class: "bad", body: failure_body(job) },
        JobState::Done => match describe(job) {
            Some(outcome) => outcome.into_notice(),
            None => Outcome::from(format!("Finished: {}.", job.what)).into_notice(),
        },
    };

    html! {
        div id={ "job-" (job.id) } class={ "outcome notice " (class) } role="status"
            data-live[job.state == JobState::Running] data-job=(job.id) { (body) }
    }
}

fn running_body(job: &Job) -> Markup {
    html! {
        p { strong { "In progress: " (job.what) "." } }
        p {
            @if let Some(report) = &job.progress {
                (capital(&report.what)) ": " (progress(&report.what, report.done, report.total)) ". "
            }
            a href="/activity" { "The job continues if you leave this page." }
        }
    }
}

fn failure_body(job: &Job) -> Markup {
    html! {
        p { strong { "Could not " (job.what) "." } }
        @if let Some(problem) = &job.problem { p.lines { (sentence(problem)) } }
    }
}

/// Decodes the job's response and passes it to `describe`. Returns `None` if the job has no
/// response of the type that `describe` takes.
fn outcome_of<R: DeserializeOwned, O: Into<Outcome>>(
    job: &Job,
    describe: impl FnOnce(&R) -> O,
) -> Option<Outcome> {
    let response = R::deserialize(job.answer.as_ref()?).ok()?;
    Some(describe(&response).into())
}

/// Describes the response of a finished job. Returns `None` if the dashboard did not start the job,
/// or if its response cannot be decoded.
fn describe(job: &Job) -> Option<Outcome> {
    match Action::from_label(&job.what)? {
        Action::CreateFolder => outcome_of(job, describe_create_folder),
        Action::Rename => outcome_of(job, describe_rename),
        Action::PromoteNode => outcome_of(job, describe_promote_node),
        Action::RemoveNode => outcome_of(job, describe_remove_node),
        Action::Delete => outcome_of(job, describe_delete),
        Action::Replicate => outcome_of(job, describe_replicate),
        Action::Verify => outcome_of(job, describe_verify),
        Action::Retry => outcome_of(job, describe_retry),
        Action::Postpone => outcome_of(job, describe_postpone),
        Action::Unpin => outcome_of(job, describe_unpin),
        Action::CountFiles => outcome_of(job, reports::map),
        Action::Pause => outcome_of(job, |pauses| format!("Paused {}.", pause_scope(pauses))),
        Action::Resume => outcome_of(job, |pauses| format!("Resumed {}.", pause_scope(pauses))),
        Action::Heal => outcome_of(job, describe_heal),
        Action::Checkpoint => outcome_of(job, describe_checkpoint),
        Action::TestBackend => outcome_of(job, describe_test_backend),
        Action::AddBackend => outcome_of(job, describe_add_backend),
        Action::SetBackend => outcome_of(job, describe_set_backend),
        Action::RecoverBackend => outcome_of(job, describe_recover_backend),
        Action::EjectBackend => outcome_of(job, describe_eject_backend),
        Action::SetReadOnly => outcome_of(job, describe_set_read_only),
        Action::Drain => outcome_of(job, describe_drain),
        Action::RemoveBackend => outcome_of(job, describe_remove_backend),
        Action::SimulateLoss => outcome_of(job, describe_simulate_loss),
        Action::Rebalance => outcome_of(job, describe_rebalance),
        Action::SetPolicy | Action::PreviewPolicy => outcome_of(job, describe_set_policy),
        Action::DefinePolicy => outcome_of(job, describe_define_policy),
        Action::ChangeIgnoreRules => None,
        Action::RemovePolicy => outcome_of(job, describe_remove_policy),
        Action::SetSettings => outcome_of(job, describe_set_settings),
        Action::CreateSnapshot => outcome_of(job, describe_create_snapshot),
        Action::RestoreSnapshot => outcome_of(job, describe_restore_snapshot),
        Action::RemoveSnapshot => outcome_of(job, describe_remove_snapshot),
        Action::HoldSnapshot => outcome_of(job, describe_hold_snapshot),
        Action::RestoreVersion => outcome_of(job, describe_restore_version),
        Action::RestoreTrash => outcome_of(job, describe_restore_trash),
        Action::RestoreTrashPath => outcome_of(job, describe_restore_trash_path),
        Action::SetSchedule => outcome_of(job, describe_set_schedule),
        Action::RunSchedule => outcome_of(job, describe_run_schedule),
        Action::RemoveSchedule => outcome_of(job, describe_remove_schedule),
        Action::CreateBackup => outcome_of(job, describe_create_backup),
        Action::VerifyBackups => outcome_of(job, describe_verify_backups),
        Action::DrillBackup => outcome_of(job, describe_drill_backup),
        Action::HoldBackup => outcome_of(job, describe_hold_backup),
        Action::RestoreBackup => outcome_of(job, describe_restore_backup),
    }
}

fn describe_promote_node(response: &Promoted) -> String {
    format!("Node {} is the leader, in epoch {}.", response.leader, response.epoch)
}

fn describe_remove_node(response: &Left) -> String {
    format!("Node {} has left the cluster.", response.node)
}

fn describe_create_snapshot(response: &Snapshot) -> String {
    format!("Created the snapshot {} with {}.", response.name, files(response.files))
}

fn describe_restore_snapshot(response: &RestoredTree) -> String {
    restored_sentence(response.files, response.bytes, &response.path)
}

fn describe_remove_snapshot(response: &RemovedSnapshot) -> String {
    format!("Deleted the snapshot {}.", response.removed)
}

fn describe_hold_snapshot(response: &Snapshot) -> String {
    format!("{} is {}.", response.name, if response.held { "held" } else { "released" })
}

fn describe_set_schedule(response: &ScheduleStatus) -> String {
    format!("Saved the schedule {}.", response.schedule.name)
}

fn describe_run_schedule(response: &ScheduleRun) -> String {
    match response.result {
        RunResult::Skipped => format!("Nothing has changed since {}.", response.detail),
        _ => format!("The run has finished: {} ({}).", response.detail, bytes(response.bytes)),
    }
}

fn describe_remove_schedule(response: &RemovedSchedule) -> String {
    format!("Deleted the schedule {}.", response.removed)
}

fn restored_sentence(count: u64, size: u64, path: &str) -> String {
    format!("Restored {} ({}) to /{}.", files(count), bytes(size), path.trim_start_matches('/'))
}

fn describe_restore_trash(response: &RestoredFile) -> String {
    restored_sentence(1, response.size, &response.path)
}

fn describe_restore_trash_path(response: &RestoredFiles) -> Outcome {
    let skipped =
        |omission: String| format!("{}: {}.", capital(&omission), response.skipped.join(", "));
    Outcome::from(restored_sentence(response.files, response.bytes, &response.path))
        .with_warnings(response.omission().map(skipped))
}

fn describe_restore_version(response: &RestoredPath) -> Outcome {
    let has_overwritten = response.replaced + response.removed > 0;
    let undo = if has_overwritten { response.undo.as_ref() } else { None };
    let text = html! {
        p.whole {
            (restored_sentence(response.files, response.bytes, &response.path))
            @if response.removed > 0 {
                " Deleted " (counted(response.removed, "newer entry", "newer entries")) "."
            }
            @if response.ignored > 0 {
                " Left " (counted(response.ignored, "ignored path", "ignored paths")) " unchanged."
            }
            @if let Some(name) = undo {
                " The previous files are in "
                a href={ "/past?at=" (path_in_url(name.as_bytes())) } { (name) } "."
            }
        }
    };

    let mut outcome = Outcome::from(text);
    if response.blocked > 0 {
        let subject = counted(response.blocked, "file was", "files were");
        outcome.warnings.push(format!("{subject} not restored, because a folder has the name."));
    }
    if response.lost_files > 0 {
        let omission = capital(&response.omission());
        outcome.warnings.push(format!("{omission}: {}.", response.lost.join(", ")));
    }
    outcome
}

fn describe_create_backup(response: &Created) -> Outcome {
    let files = files(response.files);
    let written = bytes(response.written_bytes);
    let privacy = if response.encrypted { "encrypted" } else { "not encrypted" };
    Outcome::from(format!("Backed up {files} as {}, and wrote {written}, {privacy}.", response.id))
        .with_problems("Not backed up:", &response.unreadable)
}

fn describe_verify_backups(response: &Verified) -> Outcome {
    let intact = response.backups.iter().filter(|backup| backup.is_whole()).count() as u64;
    let total = counted(response.backups.len() as u64, "backup", "backups");
    let verdict = match response.backups.len() as u64 - intact {
        0 => format!("No damage found in {intact} of {total}"),
        damaged => format!("Damage found in {damaged} of {total}"),
    };
    let text = format!("Read {}. {verdict}.", bytes(response.bytes_read));
    let mut outcome = Outcome::from(text).with_problems("Damaged:", &response.damaged_parts);
    for backup in &response.backups {
        outcome = outcome
            .with_problems(&format!("{} cannot restore", backup.id), &backup.affected)
            .with_problems(
                &format!("In {}, only Cairn can restore", backup.id),
                &backup.lost_nodes,
            );
    }
    outcome
}

fn describe_drill_backup(response: &Restored) -> Outcome {
    Outcome::from(format!(
        "Read and checked {} ({}).",
        files(response.files),
        bytes(response.bytes)
    ))
    .with_problems("Damaged:", &response.damaged)
    .with_problems("Not restored:", &response.failed)
}

fn describe_hold_backup(response: &ChangedBackup) -> String {
    format!("{} is {}.", response.id, response.state.as_str())
}

fn describe_restore_backup(response: &ImportedBackup) -> Outcome {
    let text = restored_sentence(response.files, response.bytes, &response.path);
    Outcome::from(text)
        .with_problems("Damaged:", &response.damaged)
        .with_problems("At", &response.warnings)
}

fn pins(count: u64) -> String {
    counted(count, "pin", "pins")
}

fn files(count: u64) -> String {
    counted(count, "file", "files")
}

fn copies(count: u64) -> String {
    counted(count, "copy", "copies")
}

fn describe_create_folder(response: &EditedFiles) -> String {
    format!("Created the folder {}.", response.path)
}

fn describe_rename(response: &EditedFiles) -> String {
    format!("Renamed {} to {}.", response.path, response.to.as_deref().unwrap_or_default())
}

fn describe_delete(response: &EditedFiles) -> String {
    // The count includes the deleted path itself.
    match response.entries.saturating_sub(1) {
        0 => format!("Deleted {}.", response.path),
        inside => {
            format!("Deleted {} and {} in it.", response.path, counted(inside, "entry", "entries"))
        }
    }
}

/// The request has waited, so it has failed unless every selected pin has its copies.
fn describe_replicate(response: &PinsReplicated) -> String {
    let pins_have = counted(response.contents, "pin has", "pins have");
    match &response.to {
        Some(backend) => format!("{pins_have} a copy on {backend}."),
        None => format!("{pins_have} the target number of copies."),
    }
}

fn describe_verify(response: &PinsVerified) -> Outcome {
    let intact = copies(response.verified + response.audited);
    let mut outcome = Outcome::from(format!("Verified {intact} of {}.", pins(response.contents)));
    if response.repaired > 0 {
        let subject = copies(response.repaired);
        outcome.warnings.push(format!("{subject} failed verification and had to be repaired."));
    }
    outcome
}

fn describe_retry(response: &PinsRetried) -> String {
    match response.contents {
        0 => "Nothing was waiting for a retry.".to_owned(),
        count => format!("Retrying {} now.", pins(count)),
    }
}

fn describe_postpone(response: &PinsCancelled) -> String {
    match response.cancelled {
        0 => "Nothing was postponed: no selected pin is waiting for copies.".to_owned(),
        count => format!("Postponed the replication of {} for a day.", pins(count)),
    }
}

fn describe_unpin(response: &PinsUnpinned) -> String {
    let subject = match response.unpinned.as_slice() {
        [only] => only.path.clone(),
        several => files(several.len() as u64),
    };
    format!("Unpinned {subject}. One copy is kept; to undo this, clear the file's policy override.")
}

/// Names what a pause applies to: all replication, or that to one backend.
fn pause_scope(response: &QueuePauses) -> String {
    match &response.backend {
        Some(id) => format!("replication to {id}"),
        None => "replication".to_owned(),
    }
}

fn describe_heal(response: &HealReport) -> Outcome {
    let text = if response.healed == 0 && response.left == 0 && response.cannot.is_empty() {
        "No pin needed repair.".to_owned()
    } else {
        format!(
            "Repaired {}; {} still need copies.",
            pins(response.healed),
            grouped(response.below_min + response.below_target)
        )
    };

    let warnings = response
        .cannot
        .iter()
        .map(|group| format!("{} cannot be repaired: {}.", pins(group.contents), group.reason));
    Outcome::from(text).with_warnings(warnings)
}

fn describe_checkpoint(response: &CheckpointStatus) -> String {
    let locations: Vec<String> = response.places.iter().map(ToString::to_string).collect();
    format!("Checkpoint {} is stored on {}.", response.sequence, locations.join(", "))
}

fn describe_test_backend(response: &BackendTestReport) -> String {
    let total: f64 = response.steps.iter().map(|step| step.ms).sum();
    let passed = format!(
        "The backend passed all {} steps of the test in {total:.0} ms.",
        response.steps.len()
    );
    response.warnings.iter().fold(passed, |text, warning| format!("{text} Warning: {warning}."))
}

fn describe_add_backend(response: &AddedBackend) -> Outcome {
    let id = &response.id;
    let text = if response.moved {
        format!("Found the backend {id} at its new address.")
    } else {
        format!("Added the backend {id}. Copies are uploaded in the background.")
    };

    let shared_domain_warning = response.same_place_as.as_ref().map(|other| {
        format!(
            "{id} is on the same disk or in the same failure domain as {other}. One failure can \
             destroy both, so their copies count as one."
        )
    });
    Outcome::from(text).with_warnings(shared_domain_warning).with_warnings(response.warning.clone())
}

fn describe_set_backend(response: &ChangedBackend) -> Outcome {
    let text = match response.changed.len() {
        0 => format!("The settings of {} are unchanged.", response.id),
        _ => format!("Saved the settings of {}.", response.id),
    };
    Outcome::from(text).with_warnings(response.warning.clone())
}

fn describe_set_read_only(response: &ReadOnlyState) -> String {
    let mode = if response.read_only { "read-only" } else { "writable" };
    format!("{} is now {mode}.", response.id)
}

fn describe_simulate_loss(report: &LossReport) -> Outcome {
    let is_alarming = report.lost.contents + report.uncertain.contents > 0;
    Outcome { is_alarming, ..Outcome::from(reports::loss(report)) }
}

fn describe_recover_backend(response: &RecoveredBackend) -> Outcome {
    let id = &response.id;
    if response.state == Some(BackendState::Down) {
        return Outcome::from(html! {}).with_warnings([format!("{id} is still unreachable.")]);
    }

    let verified = copies(response.proven);
    let waiting = grouped(response.waiting);
    let text = format!("{id} is reachable: {verified} verified, {waiting} still to verify.");
    let mut outcome = Outcome::from(text);
    if response.bad > 0 {
        outcome.warnings.push(format!("{} failed verification.", copies(response.bad)));
    }
    outcome
}

fn describe_eject_backend(response: &EjectedBackend) -> Outcome {
    let id = &response.id;
    if !response.ejected {
        return format!("{id} is in use again.").into();
    }

    let mut outcome = Outcome::from(format!("Ejected {id}. Its disk can be unmounted."));
    if !response.complete {
        outcome.warnings.push("it cannot restore every current file by itself.".to_owned());
    }
    outcome
}

fn describe_drain(response: &DrainReport) -> String {
    let id = &response.id;
    if !response.draining {
        return format!("Stopped draining {id}. It accepts new copies again.");
    }
    if response.copies_left == 0 {
        return format!("{id} is empty and can be removed.");
    }

    let eta = match response.eta_s {
        Some(seconds) if seconds > 0 => format!(", about {}", format_duration(seconds)),
        _ => String::new(),
    };
    format!("Started draining {id}: {} left to move{eta}.", copies(response.copies_left))
}

fn describe_remove_backend(response: &RemovedBackend) -> Outcome {
    let mut outcome = Outcome::from(format!("Removed the backend {}.", response.id));
    if response.last_copies_given_up > 0 {
        let lost_pins = pins(response.last_copies_given_up);
        let paths = response.given_up_paths.join(", ");
        outcome.warnings.push(format!("it held the last verified copy of {lost_pins}: {paths}."));
    }
    if response.given_up_versions > 0 {
        let versions = counted(response.given_up_versions, "earlier version", "earlier versions");
        outcome.warnings.push(format!("the restore points have lost {versions}."));
    }
    outcome
}

fn describe_rebalance(response: &RebalanceReport) -> Outcome {
    let job = &response.migration.job;
    let text = match job.left + job.moved {
        0 => "No copies need to move.".to_owned(),
        count => format!("Moving {} ({}).", copies(count), bytes(job.left_bytes + job.moved_bytes)),
    };
    let skipped = response.room_not_known.iter();
    Outcome::from(text)
        .with_warnings(skipped.map(|id| format!("{id} was skipped: its free space is unknown.")))
}

fn describe_set_policy(response: &PolicyChange) -> Outcome {
    match response {
        PolicyChange::Preview(preview) => Outcome::from(reports::preview(preview))
            .with_warnings(preview.last_copy_warning())
            .with_warnings(preview.unmet_target.clone()),
        PolicyChange::Volume(change) => Outcome::from("Saved the volume policy.".to_owned())
            .with_warnings(change.warning.clone())
            .with_warnings(change.unmet_target.clone()),
        PolicyChange::Path(change) => {
            Outcome::from(format!("Saved the policy of {}.", change.path))
                .with_warnings(unknown_backend_warnings(&change.unknown_backends))
                .with_warnings(change.warning.clone())
                .with_warnings(change.unmet_target.clone())
        }
    }
}

fn describe_define_policy(response: &DefinedPolicy) -> Outcome {
    Outcome::from(format!("Saved the policy {}.", response.name))
        .with_warnings(unknown_backend_warnings(&response.unknown_backends))
        .with_warnings(response.unmet_target.clone())
}

fn describe_remove_policy(response: &RemovedPolicy) -> String {
    format!("Removed the policy {}.", response.name)
}

fn describe_set_settings(response: &ChangedSettings) -> Outcome {
    let deferred = response.at_next_mount.iter();
    Outcome::from("Saved the settings.".to_owned())
        .with_warnings(deferred.map(|key| format!("`{key}` takes effect at the next mount.")))
        .with_warnings(response.warning.clone())
}

fn unknown_backend_warnings(ids: &[String]) -> impl Iterator<Item = String> {
    ids.iter().map(|id| format!("the policy names {id}, which is not a backend of this volume."))
}
