//! The outcomes of changes to backends, and of moving and repairing their copies.

use std::time::Duration;

use cairnfs_base::types::error::{Error, ErrorCode, damaged};
use cairnfs_base::types::input::duration::format_duration;
use cairnfs_base::types::{BackendId, ByteSize, counted, grouped, printable, readable_url};
use cairnfs_replication::BackendState;
use cairnfs_replication::machine::plain_reason;

use super::{DRY_RUN, Outcome, Report, copies, files};
use crate::protocol::operations::backend::heal::{BlockedPins, HealReport, TrimReport};
use crate::protocol::operations::backend::membership::{
    AddedBackend, AdoptionReport, BackendTestReport, ChangedBackend, EjectedBackend, ReadOnlyState,
    RecoveredBackend, RemovedBackend,
};
use crate::protocol::operations::backend::migration::{
    DrainReport, MigrationReport, RebalanceReport,
};
use crate::protocol::operations::status::report::Move;

fn shown_url(url: &str) -> String {
    printable(&readable_url(url))
}

/// Formats an estimate as the end of a sentence, or as nothing if no time is left or known.
fn time_left(eta_s: Option<u64>) -> String {
    match eta_s {
        None | Some(0) => String::new(),
        Some(seconds) => format!(", about {} left", format_duration(Duration::from_secs(seconds))),
    }
}

fn shared_domain_warning(id: &BackendId, other: Option<&BackendId>) -> Option<String> {
    Some(format!(
        "this backend is on the same device or in the same failure domain as `{}`, so copies on \
         both count as one. Use another disk or, if they do fail separately, run `cairn backend set \
         {id} domain=NAME`",
        other?
    ))
}

impl Report for AddedBackend {
    fn outcome(&self) -> Outcome {
        let id = &self.id;
        let url = shown_url(&self.url);
        let summary = if self.moved {
            format!("Found the unreachable backend {id} at its new address, {url}")
        } else {
            format!("Added the backend {id} at {url}")
        };
        Outcome { notes: self.notes.clone(), ..Outcome::new(summary) }
            .with_warnings(shared_domain_warning(id, self.same_place_as.as_ref()))
            .with_warnings(self.warning.clone())
    }
}

impl Report for ChangedBackend {
    fn outcome(&self) -> Outcome {
        let id = &self.id;
        let url = shown_url(&self.url);
        let summary = if self.changed.is_empty() {
            format!("The backend {id} already has these settings: {url}")
        } else {
            format!("Changed {} of the backend {id}: {url}", printable(&self.changed.join(", ")))
        };
        Outcome::new(summary)
            .with_warnings(shared_domain_warning(id, self.same_place_as.as_ref()))
            .with_warnings(self.warning.clone())
    }
}

impl Report for BackendTestReport {
    fn outcome(&self) -> Outcome {
        Outcome::new(format!("{} passed all {} steps.", shown_url(&self.url), self.steps.len()))
            .with_warnings(self.warnings.clone())
    }
}

impl Report for RemovedBackend {
    fn outcome(&self) -> Outcome {
        let id = &self.id;
        let mut outcome =
            Outcome::new(format!("Removed the backend {id}. The data on it was not deleted."));
        if self.last_copies_given_up > 0 {
            let count = files(self.last_copies_given_up);
            outcome.lines.push(format!("It held the last verified copy of {count}."));
        }
        if self.given_up_versions > 0 {
            let count = counted(self.given_up_versions, "earlier version", "earlier versions");
            outcome
                .warnings
                .push(format!("the restore points have lost {count} that only it held"));
        }

        let lost =
            if self.given_up_paths.is_empty() { &self.given_up_cids } else { &self.given_up_paths };
        outcome.with_warnings(
            lost.iter().map(|name| format!("no verified copy remains of {}", printable(name))),
        )
    }
}

impl Report for ReadOnlyState {
    fn outcome(&self) -> Outcome {
        let id = &self.id;
        Outcome::new(if self.read_only {
            format!(
                "The backend {id} is now read-only. It still serves reads, and its copies count."
            )
        } else {
            format!("The backend {id} is writable again.")
        })
    }
}

impl EjectedBackend {
    /// Describes the ejection, or the return to use. `is_disk_free` says whether its disk can now
    /// be unmounted.
    pub fn sentence(&self, is_disk_free: bool) -> String {
        let id = &self.id;
        if !self.ejected {
            return format!("The backend {id} is in use again.");
        }

        let state = match self.missing_files {
            _ if self.complete => "It has every file".to_owned(),
            0 => "It lacks the latest changes".to_owned(),
            missing => format!("It lacks {}", files(missing)),
        };
        let disk = if is_disk_free { ", and its disk can be unmounted" } else { "" };
        format!("Ejected the backend {id}. {state}{disk}.")
    }
}

impl Report for EjectedBackend {
    fn outcome(&self) -> Outcome {
        let is_behind = self.ejected && !self.complete;
        let warning = "it cannot restore every current file by itself";
        Outcome::new(self.sentence(true)).with_warnings(is_behind.then(|| warning.to_owned()))
    }
}

impl Report for RecoveredBackend {
    fn outcome(&self) -> Outcome {
        let id = &self.id;
        if self.state == Some(BackendState::Down) {
            let problem = format!("the backend {id} is unreachable again");
            return Outcome {
                failure: Some(Error::new(ErrorCode::Degraded, problem)),
                ..Outcome::default()
            };
        }

        let mut counts = vec![counted(self.proven, "copy is verified", "copies are verified")];
        if self.waiting > 0 {
            counts.push(format!("{} will be verified in the background", grouped(self.waiting)));
        }
        let bad = (self.bad > 0).then(|| format!("{} must be repaired", copies(self.bad)));
        Outcome::new(format!("The backend {id} is in service: {}.", counts.join(", ")))
            .with_warnings(bad)
    }
}

impl Report for AdoptionReport {
    fn outcome(&self) -> Outcome {
        let verb = if self.dry_run { "Would adopt" } else { "Adopted" };
        let size = ByteSize(self.adopted_bytes);
        let mut outcome =
            Outcome::new(format!("{verb} {} ({size}) on {}.", copies(self.adopted), self.id));
        outcome.lines.push(format!(
            "Of {} checked, {} had a copy there already and {} had only some blocks there.",
            files(self.looked),
            grouped(self.known),
            grouped(self.incomplete)
        ));
        if self.archives > 0 {
            outcome
                .lines
                .push(format!("Read {}.", counted(self.archives as u64, "archive", "archives")));
        }

        if !self.archives_damaged.is_empty() {
            let count = counted(self.archives_damaged.len() as u64, "archive is", "archives are");
            outcome.failure = Some(damaged(format!("{count} damaged, so copies may be missing")));
        }
        let causes = self.archives_damaged.iter();
        outcome
            .with_warnings(causes.map(|cause| format!("an archive was only partly read: {cause}")))
    }
}

impl Report for DrainReport {
    fn outcome(&self) -> Outcome {
        let id = &self.id;
        Outcome::new(match (self.draining, self.copies_left) {
            (false, _) => {
                format!("The backend {id} is no longer draining and accepts copies again.")
            }
            (true, 0) => format!("The backend {id} is drained, and can be removed."),
            (true, remaining) => format!(
                "Draining the backend {id}: {} to move{}.",
                copies(remaining),
                time_left(self.eta_s)
            ),
        })
    }
}

impl Move {
    /// Says, by reason, how many copies will not move and how many have to wait.
    pub fn obstacles(&self) -> Vec<String> {
        let staying = self.stays.iter().map(|(reason, count)| {
            let count = counted(*count, "copy stays", "copies stay");
            format!("{count} in place: {}", plain_reason(reason))
        });
        let waiting = self.waits.iter().map(|(reason, count)| {
            let count = counted(*count, "copy has", "copies have");
            format!("{count} to wait: {}", plain_reason(reason))
        });
        staying.chain(waiting).collect()
    }
}

impl MigrationReport {
    fn summary(&self) -> String {
        let job = &self.job;
        let route = job.route();
        let moved = format!("{} ({})", copies(job.moved), ByteSize(job.moved_bytes));
        let remaining = format!("{} ({})", copies(job.left), ByteSize(job.left_bytes));
        match job.replacement() {
            _ if self.stopped => format!("Stopped moving copies {route}, after {moved}."),
            Some((old, new)) if self.done => {
                format!("Replaced {old} with {new}: moved {moved} and removed {old}.")
            }
            Some((old, new)) => format!(
                "Replacing {old} with {new}: {remaining} to move. {old} is removed once it is empty."
            ),
            None if job.is_idle() => format!("There are no copies to move {route}."),
            None if self.dry_run => format!("Would move {remaining} {route}."),
            None if self.done => format!("Moved {moved} {route}."),
            None if job.left == 0 => format!("The move {route} continues in the background."),
            None => format!("Moving {remaining} {route} in the background."),
        }
    }
}

impl Report for MigrationReport {
    fn outcome(&self) -> Outcome {
        let mut outcome = Outcome::new(self.summary()).with_warnings(self.job.obstacles());
        outcome.notes.extend(self.dry_run.then(|| DRY_RUN.to_owned()));
        if self.stopped {
            let note = "uploads that have begun still finish, and add a copy without removing one";
            outcome.notes.push(note.to_owned());
        }

        if let Some(versions) = self.unreachable_versions {
            let loss = format!(
                "the restore points lose {} that only the unreachable backend has",
                counted(versions, "earlier version", "earlier versions")
            );
            if self.done {
                outcome.failure = Some(damaged(loss));
            } else {
                outcome.warnings.push(loss);
            }
        }
        outcome
    }
}

impl Report for RebalanceReport {
    fn outcome(&self) -> Outcome {
        self.migration.outcome().with_warnings(self.room_not_known.iter().map(|id| {
            format!(
                "{id} was skipped because its capacity is unknown; set it with `cairn backend set \
                 {id} capacity=SIZE`"
            )
        }))
    }
}

fn blocked_warning(blocked: &BlockedPins) -> String {
    let names = if blocked.paths.is_empty() { &blocked.first } else { &blocked.paths };
    let ellipsis = if (names.len() as u64) < blocked.contents { ", ..." } else { "" };
    let examples = match names.as_slice() {
        [] => String::new(),
        names => format!(" ({}{ellipsis})", names.join(", ")),
    };
    format!("{} left unchanged{examples}: {}", files(blocked.contents), printable(&blocked.reason))
}

impl Report for HealReport {
    fn outcome(&self) -> Outcome {
        let due = format!("{} ({})", files(self.due), ByteSize(self.due_bytes));
        let summary = match (self.due, self.left) {
            (0, _) if self.cannot.is_empty() => {
                let scope = if self.scope == "volume" { "the volume" } else { &self.scope };
                format!("Nothing to heal: checked {} in {scope}.", files(self.contents))
            }
            (0, _) => "No missing copy was created.".to_owned(),
            (_, 0) => format!("Healed {due}."),
            _ => format!("Healing {due}{}.", time_left(self.eta_s)),
        };
        Outcome::new(summary).with_warnings(self.cannot.iter().map(blocked_warning))
    }
}

impl Report for TrimReport {
    fn outcome(&self) -> Outcome {
        let Self(report) = self;
        let due = files(report.due);
        let summary = match (report.due, report.left) {
            (0, _) if report.contents == 0 => {
                "Nothing to trim: no file has more copies than its policy's max.".to_owned()
            }
            (0, _) => "No surplus copy can be released now.".to_owned(),
            (_, 0) => format!("Released the surplus copies of {due}."),
            _ => format!("Releasing the surplus copies of {due}."),
        };
        Outcome::new(summary).with_warnings(report.cannot.iter().map(blocked_warning))
    }
}
