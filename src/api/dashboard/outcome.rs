//! Describes the result of a job in sentences, on the page that started it.

use maud::{Markup, html};
use serde::de::DeserializeOwned;

use super::action::Action;
use super::components::{bytes, capital, counted, format_duration, progress, sentence, words};
use super::reports;
use crate::api::jobs::{Job, JobState};
use crate::archive::backup::check::Verified;
use crate::archive::backup::create::Created;
use crate::archive::backup::manifest::Problems;
use crate::archive::backup::restore::Restored;
use crate::protocol::operations::backend::heal::{HealReport, LossReport};
use crate::protocol::operations::backend::membership::{
    AddedBackend, BackendTestReport, ChangedBackend, EjectedBackend, ReadOnlyState,
    RecoveredBackend, RemovedBackend,
};
use crate::protocol::operations::backend::migration::{DrainReport, RebalanceReport};
use crate::protocol::operations::backup::{ChangedBackup, ImportedBackup};
use crate::protocol::operations::files::EditedFiles;
use crate::protocol::operations::gc::{RestoredFile, RestoredFiles};
use crate::protocol::operations::pins::{PinsReplicated, PinsUnpinned, PinsVerified};
use crate::protocol::operations::policy::{DefinedPolicy, PolicyChange, RemovedPolicy};
use crate::protocol::operations::queue::{PinsCancelled, PinsRetried, QueuePauses};
use crate::protocol::operations::restore_points::RestoredPath;
use crate::protocol::operations::schedule::{
    RemovedSchedule, RunResult, ScheduleRun, ScheduleStatus,
};
use crate::protocol::operations::settings::ChangedSettings;
use crate::protocol::operations::snapshot::{RemovedSnapshot, RestoredTree, Snapshot};
use crate::protocol::operations::status::cluster::{Left, Promoted};
use crate::replication::{BackendState, CheckpointStatus};
use crate::types::{grouped, path_in_url};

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
    fn warn(mut self, warnings: impl IntoIterator<Item = String>) -> Self {
        self.warnings.extend(warnings);
        self
    }

    /// Adds the first of `problems` as warnings. Any makes the outcome alarming.
    fn with_problems(mut self, title: &str, problems: &Problems) -> Self {
        const SHOWN: usize = 10;
        self.is_alarming |= problems.count > 0;
        let more = problems.count.saturating_sub(SHOWN as u64);
        let first = problems.first.iter().take(SHOWN);
        self.warn(first.map(|problem| format!("{title} {}: {}.", problem.path, problem.reason)))
            .warn((more > 0).then(|| format!("{title} {} more.", grouped(more))))
    }
}

/// Renders a job as a notice, which refreshes while the job is running.
pub(super) fn notice(job: &Job) -> Markup {
    let (class, body) = match job.state {
        JobState::Running => ("warn", running(job)),
        JobState::Failed => ("bad", failure(job)),
        JobState::Done => {
            let unknown = || format!("Finished: {}.", job.what).into();
            let Outcome { body, is_alarming, warnings } = describe(job).unwrap_or_else(unknown);
            let class = if is_alarming {
                "bad"
            } else if warnings.is_empty() {
                "good"
            } else {
                "warn"
            };

            let warnings = html! {
                @for warning in &warnings { p { strong { "Warning: " } (words(warning)) } }
            };
            (class, html! { (body) (warnings) })
        }
    };

    html! {
        div id={ "job-" (job.id) } class={ "outcome notice " (class) } role="status"
            data-live[job.state == JobState::Running] data-job=(job.id) { (body) }
    }
}

fn running(job: &Job) -> Markup {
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

fn failure(job: &Job) -> Markup {
    html! {
        p { strong { "Could not " (job.what) "." } }
        @if let Some(problem) = &job.problem { p.lines { (sentence(problem)) } }
    }
}

/// Decodes the job's response as the type that `describe` takes.
fn with<R: DeserializeOwned, O: Into<Outcome>>(
    job: &Job,
    describe: impl FnOnce(&R) -> O,
) -> Option<Outcome> {
    Some(describe(&R::deserialize(job.answer.as_ref()?).ok()?).into())
}

/// Returns `None` for a job that the dashboard did not start.
fn describe(job: &Job) -> Option<Outcome> {
    match Action::from_label(&job.what)? {
        Action::CreateFolder => {
            with(job, |done: &EditedFiles| format!("Created the folder {}.", done.path))
        }
        Action::Rename => with(job, |done: &EditedFiles| {
            format!("Renamed {} to {}.", done.path, done.to.as_deref().unwrap_or_default())
        }),
        Action::PromoteNode => with(job, |done: &Promoted| {
            format!("Node {} is the leader, in epoch {}.", done.leader, done.epoch)
        }),
        Action::RemoveNode => {
            with(job, |done: &Left| format!("Node {} has left the cluster.", done.node))
        }
        Action::Delete => with(job, deleted),
        Action::Replicate => with(job, replicated),
        Action::Verify => with(job, verified),
        Action::Retry => with(job, |done: &PinsRetried| match done.contents {
            0 => "Nothing was waiting for a retry.".to_owned(),
            count => format!("Retrying {} now.", pins(count)),
        }),
        Action::Postpone => with(job, |done: &PinsCancelled| match done.cancelled {
            0 => "Nothing was postponed: no selected pin is waiting for copies.".to_owned(),
            count => format!("Postponed the replication of {} for a day.", pins(count)),
        }),
        Action::Unpin => with(job, unpinned),
        Action::CountFiles => with(job, reports::map),
        Action::Pause => with(job, |done: &QueuePauses| format!("Paused {}.", scope(done))),
        Action::Resume => with(job, |done: &QueuePauses| format!("Resumed {}.", scope(done))),
        Action::Heal => with(job, healed),
        Action::Checkpoint => with(job, checkpointed),
        Action::TestBackend => with(job, tested),
        Action::AddBackend => with(job, added),
        Action::SetBackend => with(job, |done: &ChangedBackend| {
            let text = match done.changed.len() {
                0 => format!("The settings of {} are unchanged.", done.id),
                _ => format!("Saved the settings of {}.", done.id),
            };
            Outcome::from(text).warn(done.warning.clone())
        }),
        Action::RecoverBackend => with(job, recovered),
        Action::EjectBackend => with(job, ejected),
        Action::SetReadOnly => with(job, |done: &ReadOnlyState| {
            format!("{} is now {}.", done.id, if done.read_only { "read-only" } else { "writable" })
        }),
        Action::Drain => with(job, drained),
        Action::RemoveBackend => with(job, removed),
        Action::SimulateLoss => with(job, |report: &LossReport| Outcome {
            is_alarming: report.lost.contents + report.uncertain.contents > 0,
            ..Outcome::from(reports::loss(report))
        }),
        Action::Rebalance => with(job, rebalanced),
        Action::SetPolicy | Action::PreviewPolicy => with(job, policy_set),
        Action::DefinePolicy => with(job, |done: &DefinedPolicy| {
            Outcome::from(format!("Saved the policy {}.", done.name))
                .warn(unknown_backends(&done.unknown_backends))
        }),
        Action::RemovePolicy => {
            with(job, |done: &RemovedPolicy| format!("Removed the policy {}.", done.name))
        }
        Action::SetSettings => with(job, |done: &ChangedSettings| {
            let later = done.at_next_mount.iter();
            Outcome::from("Saved the settings.".to_owned())
                .warn(later.map(|key| format!("`{key}` takes effect at the next mount.")))
                .warn(done.warning.clone())
        }),
        Action::CreateSnapshot => with(job, |done: &Snapshot| {
            format!("Created the snapshot {} with {}.", done.name, files(done.files))
        }),
        Action::RestoreSnapshot => {
            with(job, |done: &RestoredTree| restored(done.files, done.bytes, &done.path))
        }
        Action::RemoveSnapshot => {
            with(job, |done: &RemovedSnapshot| format!("Deleted the snapshot {}.", done.removed))
        }
        Action::HoldSnapshot => with(job, |done: &Snapshot| {
            format!("{} is {}.", done.name, if done.held { "held" } else { "released" })
        }),
        Action::RestoreVersion => with(job, restored_version),
        Action::RestoreTrash => with(job, |done: &RestoredFile| restored(1, done.size, &done.path)),
        Action::RestoreTrashPath => with(job, restored_from_trash),
        Action::SetSchedule => {
            with(job, |done: &ScheduleStatus| format!("Saved the schedule {}.", done.schedule.name))
        }
        Action::RunSchedule => with(job, |done: &ScheduleRun| match done.result {
            RunResult::Skipped => format!("Nothing has changed since {}.", done.detail),
            _ => format!("The run has finished: {} ({}).", done.detail, bytes(done.bytes)),
        }),
        Action::RemoveSchedule => {
            with(job, |done: &RemovedSchedule| format!("Deleted the schedule {}.", done.removed))
        }
        Action::CreateBackup => with(job, backed_up),
        Action::VerifyBackups => with(job, verified_backups),
        Action::DrillBackup => with(job, drilled),
        Action::HoldBackup => {
            with(job, |done: &ChangedBackup| format!("{} is {}.", done.id, done.state.as_str()))
        }
        Action::RestoreBackup => with(job, restored_backup),
    }
}

fn restored(count: u64, size: u64, path: &str) -> String {
    format!("Restored {} ({}) to /{}.", files(count), bytes(size), path.trim_start_matches('/'))
}

fn restored_from_trash(done: &RestoredFiles) -> Outcome {
    let skipped =
        |omission: String| format!("{}: {}.", capital(&omission), done.skipped.join(", "));
    Outcome::from(restored(done.files, done.bytes, &done.path)).warn(done.omission().map(skipped))
}

fn restored_version(done: &RestoredPath) -> Outcome {
    let text = html! {
        p.whole {
            (restored(done.files, done.bytes, &done.path))
            @if done.removed > 0 { " Deleted " (counted(done.removed, "newer entry", "newer entries")) "." }
            @if let Some(name) = done.undo.as_ref().filter(|_| done.replaced + done.removed > 0) {
                " The previous files are in " a href={ "/past?at=" (path_in_url(name.as_bytes())) } { (name) } "."
            }
        }
    };

    let blocked = format!(
        "{} not restored, because a folder has the name.",
        counted(done.blocked, "file was", "files were")
    );
    let lost = format!("{}: {}.", capital(&done.omission()), done.lost.join(", "));
    Outcome::from(text)
        .warn((done.blocked > 0).then_some(blocked))
        .warn((done.lost_files > 0).then_some(lost))
}

fn backed_up(done: &Created) -> Outcome {
    let files = files(done.files);
    let written = bytes(done.written_bytes);
    let privacy = if done.encrypted { "encrypted" } else { "not encrypted" };
    Outcome::from(format!("Backed up {files} as {}, and wrote {written}, {privacy}.", done.id))
        .with_problems("Not backed up:", &done.unreadable)
}

fn verified_backups(done: &Verified) -> Outcome {
    let whole = done.backups.iter().filter(|backup| backup.is_whole()).count() as u64;
    let all = counted(done.backups.len() as u64, "backup", "backups");
    let text = format!("Read {}. No damage found in {whole} of {all}.", bytes(done.bytes_read));
    let outcome = Outcome::from(text).with_problems("Damaged:", &done.damaged_parts);
    done.backups.iter().fold(outcome, |outcome, backup| {
        outcome
            .with_problems(&format!("{} cannot restore", backup.id), &backup.affected)
            .with_problems(&format!("In {}, only Cairn can restore", backup.id), &backup.lost_nodes)
    })
}

fn drilled(done: &Restored) -> Outcome {
    Outcome::from(format!("Restored and checked {} ({}).", files(done.files), bytes(done.bytes)))
        .with_problems("Damaged:", &done.damaged)
        .with_problems("Not restored:", &done.failed)
}

fn restored_backup(done: &ImportedBackup) -> Outcome {
    let text = restored(done.files, done.bytes, &done.path);
    Outcome::from(text).with_problems("Damaged:", &done.damaged).with_problems("At", &done.warnings)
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

fn deleted(done: &EditedFiles) -> String {
    match done.entries.saturating_sub(1) {
        0 => format!("Deleted {}.", done.path),
        inside => {
            format!("Deleted {} and {} in it.", done.path, counted(inside, "entry", "entries"))
        }
    }
}

fn replicated(done: &PinsReplicated) -> Outcome {
    let complete = done.complete.unwrap_or_default();
    let have = counted(complete, "pin has", "pins have");
    let text = match &done.to {
        Some(backend) => format!("{have} a copy on {backend}."),
        None => format!("{have} the target number of copies."),
    };
    let left = done.contents.saturating_sub(complete);
    let warning = || format!("{} could not be copied yet; Activity shows why.", pins(left));
    Outcome::from(text).warn((left > 0).then(warning))
}

fn verified(done: &PinsVerified) -> Outcome {
    let intact = copies(done.verified + done.audited);
    let repaired =
        || format!("{} failed verification and had to be repaired.", copies(done.repaired));
    Outcome::from(format!("Verified {intact} of {}.", pins(done.contents)))
        .warn((done.repaired > 0).then(repaired))
}

fn unpinned(done: &PinsUnpinned) -> String {
    let what = match done.unpinned.as_slice() {
        [only] => only.path.clone(),
        all => files(all.len() as u64),
    };
    format!("Unpinned {what}. One copy is kept; to undo this, clear the file's policy override.")
}

fn scope(done: &QueuePauses) -> String {
    done.backend.as_ref().map_or_else(|| "replication".into(), |id| format!("replication to {id}"))
}

fn healed(done: &HealReport) -> Outcome {
    let text = if done.healed == 0 && done.left == 0 && done.cannot.is_empty() {
        "No pin needed repair.".to_owned()
    } else {
        format!(
            "Repaired {}; {} still need copies.",
            pins(done.healed),
            grouped(done.below_min + done.below_target)
        )
    };

    let blocked = done.cannot.iter();
    Outcome::from(text).warn(
        blocked.map(|one| format!("{} cannot be repaired: {}.", pins(one.contents), one.reason)),
    )
}

fn checkpointed(done: &CheckpointStatus) -> Outcome {
    let locations: Vec<String> = done.places.iter().map(ToString::to_string).collect();
    Outcome::from(format!("Checkpoint {} is stored on {}.", done.sequence, locations.join(", ")))
        .warn(done.refused.iter().cloned())
}

fn tested(done: &BackendTestReport) -> String {
    let total: f64 = done.steps.iter().map(|step| step.ms).sum();
    let passed =
        format!("The backend passed all {} steps of the test in {total:.0} ms.", done.steps.len());
    done.warnings.iter().fold(passed, |text, warning| format!("{text} Warning: {warning}."))
}

fn added(done: &AddedBackend) -> Outcome {
    let id = &done.id;
    let text = if done.moved {
        format!("Found the backend {id} at its new address.")
    } else {
        format!("Added the backend {id}. Copies are uploaded in the background.")
    };

    let shared = done.same_place_as.as_ref().map(|other| {
        format!(
            "{id} is on the same disk or in the same failure domain as {other}. One failure can \
             destroy both, so their copies count as one."
        )
    });
    Outcome::from(text).warn(shared).warn(done.warning.clone())
}

fn recovered(done: &RecoveredBackend) -> Outcome {
    let id = &done.id;
    if done.state == Some(BackendState::Down) {
        return Outcome::from(html! {}).warn([format!("{id} is still unreachable.")]);
    }
    let verified = copies(done.proven);
    let waiting = grouped(done.waiting);
    Outcome::from(format!("{id} is reachable: {verified} verified, {waiting} still to verify."))
        .warn((done.bad > 0).then(|| format!("{} failed verification.", copies(done.bad))))
}

fn ejected(done: &EjectedBackend) -> Outcome {
    let id = &done.id;
    if !done.ejected {
        return format!("{id} is in use again.").into();
    }
    Outcome::from(format!("Ejected {id}. Its disk can be unmounted.")).warn(
        (!done.complete).then(|| "it cannot restore every current file by itself.".to_owned()),
    )
}

fn drained(done: &DrainReport) -> String {
    let id = &done.id;
    if !done.draining {
        return format!("Stopped draining {id}. It accepts new copies again.");
    }
    if done.copies_left == 0 {
        return format!("{id} is empty and can be removed.");
    }

    let eta = done.eta_s.filter(|seconds| *seconds > 0);
    let eta = eta.map_or_else(String::new, |eta| format!(", about {}", format_duration(eta)));
    format!("Started draining {id}: {} left to move{eta}.", copies(done.copies_left))
}

fn removed(done: &RemovedBackend) -> Outcome {
    let lost = done.last_copies_given_up;
    let warning = || {
        format!(
            "it held the last verified copy of {}: {}.",
            pins(lost),
            done.given_up_paths.join(", ")
        )
    };

    let versions = (done.given_up_versions > 0).then(|| {
        let versions = counted(done.given_up_versions, "earlier version", "earlier versions");
        format!("the restore points have lost {versions}.")
    });
    Outcome::from(format!("Removed the backend {}.", done.id))
        .warn((lost > 0).then(warning))
        .warn(versions)
}

fn rebalanced(done: &RebalanceReport) -> Outcome {
    let job = &done.migration.job;
    let text = match job.left + job.moved {
        0 => "No copies need to move.".to_owned(),
        count => format!("Moving {} ({}).", copies(count), bytes(job.left_bytes + job.moved_bytes)),
    };
    let skipped = done.room_not_known.iter();
    Outcome::from(text)
        .warn(skipped.map(|id| format!("{id} was skipped: its free space is unknown.")))
}

fn policy_set(done: &PolicyChange) -> Outcome {
    match done {
        PolicyChange::Preview(preview) => reports::preview(preview).into(),
        PolicyChange::Volume(change) => {
            Outcome::from("Saved the volume policy.".to_owned()).warn(change.warning.clone())
        }
        PolicyChange::Path(change) => {
            Outcome::from(format!("Saved the policy of {}.", change.path))
                .warn(unknown_backends(&change.unknown_backends))
                .warn(change.warning.clone())
        }
    }
}

fn unknown_backends(ids: &[String]) -> impl Iterator<Item = String> {
    ids.iter().map(|id| format!("the policy names {id}, which is not a backend of this volume."))
}
