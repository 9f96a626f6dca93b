//! The outcomes of backups, of their checks and of schedules.
//!
//! Where a function takes `has_archived`, it says whether some of the unreadable parts are only in
//! an archive tier.

use cairnfs_archive::backup::Location;
use cairnfs_archive::backup::check::Verified;
use cairnfs_archive::backup::create::Created;
use cairnfs_archive::copy::directory::Restored;
use cairnfs_base::types::error::{Error, damaged, failed};
use cairnfs_base::types::input::time::local_time;
use cairnfs_base::types::{ByteSize, counted, grouped, printable};

use super::restores::{require_attributes, restored_sentence};
use super::{Outcome, Report, copies, files};
use crate::file_names::printable_once;
use crate::protocol::operations::backup::{ChangedBackup, ImportedBackup};
use crate::protocol::operations::schedule::{
    RemovedSchedule, RunResult, ScheduleRun, ScheduleStatus,
};

pub fn describe_lock(until: &str) -> String {
    format!("What the target holds now is locked until at least {}.", local_time(until))
}

/// Describes a new backup, and names its `target` if that is known.
pub fn creation_outcome(created: &Created, target: Option<&Location>) -> Outcome {
    let mut outcome = Outcome::new(format!(
        "Backed up {} ({}, {}) as {}.",
        printable(created.folder.as_ref().unwrap_or(&created.path)),
        files(created.files),
        ByteSize(created.bytes),
        created.id
    ));
    let lines = &mut outcome.lines;
    let target = target.map(|target| format!(" to {target}")).unwrap_or_default();
    let privacy = if created.encrypted { "encrypted" } else { "not encrypted" };
    lines.push(format!("Wrote {}{target}, {privacy}.", ByteSize(created.written_bytes)));
    lines.extend(created.locked_until.as_deref().map(describe_lock));

    if created.unknown_parts > 0 {
        lines.push(format!(
            "{} could not be reused without the private key; pass --identity to do so.",
            counted(created.unknown_parts, "existing part", "existing parts")
        ));
    }
    if created.unavailable_parts > 0 {
        lines.push(format!(
            "{} archived or gone. This backup does not depend on that data; `cairn backup verify` \
             shows which others do.",
            counted(created.unavailable_parts, "existing part is", "existing parts are")
        ));
    }
    if created.excluded > 0 {
        lines.push(format!("Excluded {}.", counted(created.excluded, "path", "paths")));
    }

    outcome.list("Only Cairn can restore these, not `ipfs get`", &created.long_names);
    outcome.list("Not backed up", &created.unreadable);
    if created.unreadable.count > 0 {
        let files = files(created.unreadable.count);
        let problem =
            format!("the backup is incomplete: {files} could not be read from the volume");
        outcome.failure =
            Some(damaged(problem).with_hint("check `cairn status`, then back up again"));
    }
    outcome
}

impl Report for Created {
    fn outcome(&self) -> Outcome {
        creation_outcome(self, None)
    }
}

fn parts_title(has_archived: bool) -> &'static str {
    if has_archived { "Archived or damaged parts" } else { "Damaged parts" }
}

/// Describes a verification. Its lines end with the number of damaged backups.
pub fn verification_outcome(verified: &Verified, has_archived: bool) -> Outcome {
    let mut outcome = Outcome::new(format!(
        "Read {} of {} ({}).",
        grouped(verified.parts_read),
        counted(verified.parts, "part", "parts"),
        ByteSize(verified.bytes_read)
    ));
    let lines = &mut outcome.lines;
    if verified.rebuilt_indexes > 0 {
        lines.push(format!("Rebuilt {}.", counted(verified.rebuilt_indexes, "index", "indexes")));
    }
    if verified.repaired_copies > 0 {
        let repaired = copies(verified.repaired_copies);
        lines.push(format!("Repaired {repaired} of heads, keys and settings."));
    }
    if verified.possibly_inconsistent > 0 {
        lines.push(format!(
            "{} by Cairn 0.1.0. If the volume was in use then, files that were being written may be \
             empty or inconsistent, which no verification can detect. Create a new backup.",
            counted(verified.possibly_inconsistent, "backup was made", "backups were made")
        ));
    }

    outcome.list(parts_title(has_archived), &verified.damaged_parts);
    for backup in &verified.backups {
        let id = printable(&backup.id);
        outcome.list(&format!("Paths that {id} cannot restore"), &backup.affected);
        outcome.list(&format!("Paths of {id} that only Cairn can restore"), &backup.lost_nodes);
    }

    let damaged_count = verified.backups.iter().filter(|backup| !backup.is_whole()).count() as u64;
    let count = verified.backups.len() as u64;
    let total = counted(count, "backup", "backups");
    outcome.lines.push(match damaged_count {
        0 => format!("No damage found in {} of {total}.", grouped(count)),
        count if has_archived => {
            format!("{} of {total} cannot be read in full now.", grouped(count))
        }
        count => format!("Damage found in {} of {total}.", grouped(count)),
    });

    if !verified.is_sound() {
        let hint = if damaged_count == 0 {
            "no backup depends on the damage, and `cairn backup prune` removes it"
        } else {
            "`cairn backup create` stores again whatever the volume still has, and `cairn backup \
             prune` then removes the damaged parts"
        };
        outcome.failure = Some(damaged("the target is damaged").with_hint(hint));
    }
    outcome
}

impl Report for Verified {
    fn outcome(&self) -> Outcome {
        verification_outcome(self, false)
    }
}

/// Returns the failure of a restore from a backup that cannot supply `count` paths.
fn damage_failure(count: u64) -> Option<Error> {
    let paths = counted(count, "path", "paths");
    let problem = format!("the backup cannot supply {paths}; all other paths are whole");
    let hint = "`cairn backup verify` shows which other backups are whole";
    (count > 0).then(|| damaged(problem).with_hint(hint))
}

/// Describes what a restore or a drill has left out, after the `lines` that say what it has done.
pub fn restore_outcome(lines: Vec<String>, restored: &Restored, has_archived: bool) -> Outcome {
    let mut outcome = Outcome { lines, ..Outcome::default() };
    outcome.list("Kept as they are", &restored.skipped);
    let has_only_attributes = restored.warnings.count == restored.unset_attributes;
    let title = if has_only_attributes { "Attributes not set" } else { "Warnings" };
    outcome.list(title, &restored.warnings);
    outcome.list("Not restored", &restored.failed);
    outcome.list(parts_title(has_archived), &restored.damaged_parts);
    let cause = if has_archived { "those parts" } else { "damage" };
    outcome.list(&format!("Not restored because of {cause}"), &restored.damaged);

    let failed_paths = counted(restored.failed.count, "path", "paths");
    let refusal = (restored.failed.count > 0)
        .then(|| failed(format!("{failed_paths} could not be restored")));
    outcome.failure = damage_failure(restored.damaged.count)
        .or(refusal)
        .or(require_attributes(restored.unset_attributes).err());
    outcome
}

pub fn drill_outcome(drilled: &Restored, has_archived: bool) -> Outcome {
    let summary = format!(
        "Read {} ({}) of {} as a restore would, and compared them with their CIDs.",
        files(drilled.files),
        ByteSize(drilled.bytes),
        printable(&drilled.id)
    );
    restore_outcome(vec![summary], drilled, has_archived)
}

/// The only request with this response is a drill.
impl Report for Restored {
    fn outcome(&self) -> Outcome {
        drill_outcome(self, false)
    }
}

impl Report for ImportedBackup {
    fn outcome(&self) -> Outcome {
        let mut outcome = Outcome::new(restored_sentence(self.files, self.bytes, &self.path));
        outcome.list("Not restored because of damage", &self.damaged);
        outcome.failure =
            damage_failure(self.damaged.count).or(require_attributes(self.unset_attributes).err());

        let warnings = self.warnings.first.iter().take(super::LISTED_PATHS);
        outcome.with_warnings(
            warnings.map(|problem| format!("{}: {}", problem.path, printable(&problem.reason))),
        )
    }
}

impl Report for ChangedBackup {
    fn outcome(&self) -> Outcome {
        Outcome::new(format!("Backup {} is {}.", printable(&self.id), self.state.as_str()))
    }
}

impl Report for ScheduleStatus {
    fn outcome(&self) -> Outcome {
        let name = &self.schedule.name;
        let next = local_time(&self.next);
        Outcome::new(format!("Saved schedule \"{name}\". Its next run is at {next}."))
    }
}

impl Report for ScheduleRun {
    fn outcome(&self) -> Outcome {
        let detail = printable_once(&self.detail);
        Outcome::new(match self.result {
            RunResult::Skipped => format!("Nothing has changed since {detail}."),
            _ => format!("Finished in {}: {detail} ({}).", self.duration(), ByteSize(self.bytes)),
        })
    }
}

impl Report for RemovedSchedule {
    fn outcome(&self) -> Outcome {
        let mut outcome = Outcome::new(format!("Removed schedule \"{}\".", self.removed));
        if self.snapshots > 0 {
            let snapshots = counted(self.snapshots, "snapshot stays", "snapshots stay");
            outcome.notes.push(format!("its {snapshots} until `cairn snapshot rm`"));
        }
        outcome
    }
}
