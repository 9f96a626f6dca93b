//! The output of the `cairn backup` commands.
//!
//! Each function converts one command's result to the lines that are printed without `--json`. A
//! summary comes first, and any problems follow as lists of paths.
//!
//! Where a function takes `has_archived`, it says whether some of the unreadable parts are only in
//! an archive tier.

use std::path::Path;

use cairnfs_archive::backup::Location;
use cairnfs_archive::backup::browse::{BackupFile, ListedBackups};
use cairnfs_archive::backup::check::Verified;
use cairnfs_archive::backup::create::Created;
use cairnfs_archive::backup::manifest::{Excludes, Manifest, Problems};
use cairnfs_archive::backup::prune::Pruned;
use cairnfs_archive::copy::directory::{Restored, unprotected_note};
use cairnfs_base::types::input::time::{local_time, rfc3339};
use cairnfs_base::types::{ByteSize, counted, grouped, printable};

use crate::cli::output::{or_dash, shown};
use crate::cli::restore::{newer_lines, undo_command};
use crate::cli::table::Table;

/// Number of paths that the text shows per list. JSON has more.
const SHOWN_PATHS: usize = 20;

/// Appends a titled list of paths, unless it is empty.
fn add_problems(lines: &mut Vec<String>, title: &str, problems: &Problems) {
    if problems.count == 0 {
        return;
    }

    lines.push(format!("{title} ({}):", grouped(problems.count)));
    for problem in problems.first.iter().take(SHOWN_PATHS) {
        lines.push(format!("  {}: {}", problem.path, printable(&problem.reason)));
    }
    if problems.count > SHOWN_PATHS as u64 {
        lines.push(format!("  and {} more", grouped(problems.count - SHOWN_PATHS as u64)));
    }
}

pub(super) fn describe_listing(listed: &ListedBackups) -> Vec<String> {
    if listed.backups.is_empty() {
        return vec!["The target has no backups.".into()];
    }

    let mut table =
        Table::new(&["ID", "CREATED", "FILES", "SIZE", "PATH", "NOTE"]).right_align(&[2, 3]);
    for backup in &listed.backups {
        let unreadable = backup.unreadable_files.filter(|count| *count > 0);
        let notes = [
            backup.held.then(|| "held".to_owned()),
            backup.schedule.as_ref().map(|name| format!("schedule {name}")),
            backup.backend.as_ref().map(|id| format!("backend {id}")),
            backup.has_damaged_files.then(|| "damaged".to_owned()),
            unreadable.map(|count| format!("lacks {}", counted(count, "file", "files"))),
            backup.damage.as_ref().map(|reason| format!("damaged: {reason}")),
            backup
                .excludes
                .as_ref()
                .and_then(Excludes::describe)
                .map(|list| format!("excludes {list}")),
        ];

        table.row(vec![
            printable(&backup.id),
            or_dash(backup.created.as_deref().map(local_time)),
            or_dash(backup.files.map(grouped)),
            or_dash(backup.bytes.map(ByteSize)),
            or_dash(backup.folder.as_ref().or(backup.path.as_ref())),
            printable(&notes.into_iter().flatten().collect::<Vec<_>>().join(", ")),
        ]);
    }

    table.lines()
}

/// Formats a line of `cairn backup files`.
pub(super) fn describe_file(file: &BackupFile) -> String {
    let size =
        if file.kind == "file" { ByteSize(file.size).to_string() } else { file.kind.clone() };
    let line = format!("{}  {size:>10}  {}", or_dash(file.cid.as_ref()), file.path);
    if file.backends.is_empty() {
        line
    } else {
        format!("{line}  [{}]", printable(&file.backends.join(",")))
    }
}

pub(super) fn describe_lock(until: &str) -> String {
    format!("What the target holds now is locked until at least {}.", local_time(until))
}

pub(super) fn describe_creation(created: &Created, target: &Location) -> Vec<String> {
    let mut lines = vec![
        format!(
            "Backed up {} ({}, {}) as {}.",
            printable(created.folder.as_ref().unwrap_or(&created.path)),
            counted(created.files, "file", "files"),
            ByteSize(created.bytes),
            created.id
        ),
        format!(
            "Wrote {} to {target}, {}.",
            ByteSize(created.written_bytes),
            if created.encrypted { "encrypted" } else { "not encrypted" }
        ),
    ];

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

    add_problems(&mut lines, "Only Cairn can restore these, not `ipfs get`", &created.long_names);
    add_problems(&mut lines, "Not backed up", &created.unreadable);
    lines
}

/// Formats the result of `cairn backup verify`, which ends with the verdict.
pub(super) fn describe_verification(verified: &Verified, has_archived: bool) -> Vec<String> {
    let mut lines = vec![format!(
        "Read {} of {} ({}).",
        grouped(verified.parts_read),
        counted(verified.parts, "part", "parts"),
        ByteSize(verified.bytes_read)
    )];
    if verified.rebuilt_indexes > 0 {
        lines.push(format!("Rebuilt {}.", counted(verified.rebuilt_indexes, "index", "indexes")));
    }

    if verified.repaired_copies > 0 {
        let copies = counted(verified.repaired_copies, "copy", "copies");
        lines.push(format!("Repaired {copies} of heads, keys and settings."));
    }

    if verified.possibly_inconsistent > 0 {
        lines.push(format!(
            "{} by Cairn 0.1.0. If the volume was in use then, files that were being written may be \
             empty or inconsistent, which no verification can detect. Create a new backup.",
            counted(verified.possibly_inconsistent, "backup was made", "backups were made")
        ));
    }

    add_problems(&mut lines, parts_title(has_archived), &verified.damaged_parts);
    for backup in &verified.backups {
        let title = format!("Paths that {} cannot restore", printable(&backup.id));
        add_problems(&mut lines, &title, &backup.affected);
        let title = format!("Paths of {} that only Cairn can restore", printable(&backup.id));
        add_problems(&mut lines, &title, &backup.lost_nodes);
    }

    let intact = verified.backups.iter().filter(|backup| backup.is_whole()).count();
    let total = counted(verified.backups.len() as u64, "backup", "backups");
    lines.push(match verified.backups.len() - intact {
        0 => format!("No damage found in {} of {total}.", grouped(intact as u64)),
        damaged if has_archived => {
            format!("{} of {total} cannot be read in full now.", grouped(damaged as u64))
        }
        damaged => format!("Damage found in {} of {total}.", grouped(damaged as u64)),
    });
    lines
}

fn parts_title(has_archived: bool) -> &'static str {
    if has_archived { "Archived or damaged parts" } else { "Damaged parts" }
}

fn add_restore_problems(lines: &mut Vec<String>, restored: &Restored, has_archived: bool) {
    add_problems(lines, "Kept as they are", &restored.skipped);
    let has_only_attributes = restored.warnings.count == restored.unset_attributes;
    let title = if has_only_attributes { "Attributes not set" } else { "Warnings" };
    add_problems(lines, title, &restored.warnings);
    add_problems(lines, "Not restored", &restored.failed);
    add_problems(lines, parts_title(has_archived), &restored.damaged_parts);

    let cause = if has_archived { "those parts" } else { "damage" };
    add_problems(lines, &format!("Not restored because of {cause}"), &restored.damaged);
}

pub(super) fn describe_restore(
    restored: &Restored,
    manifest: &Manifest,
    destination: &Path,
    has_archived: bool,
) -> Vec<String> {
    let mut lines = vec![format!(
        "Restored {} ({}) to {} from the backup of {}.",
        counted(restored.files, "file", "files"),
        ByteSize(restored.bytes),
        shown(destination),
        local_time(&rfc3339(manifest.created))
    )];
    let excluded = manifest.excludes.as_ref().and_then(Excludes::describe);
    lines.extend(excluded.map(|list| format!("That backup excludes {list}.")));
    if restored.unchanged > 0 {
        lines.push(format!(
            "{} already right.",
            counted(restored.unchanged, "file was", "files were")
        ));
    }

    lines.extend(newer_lines(restored.removed, restored.kept, restored.ignored));
    lines.extend(unprotected_note(restored.unprotected).map(|note| format!("{note}.")));
    if let Some(undo_point) = &restored.undo {
        lines.push(format!(
            "To undo this: {}",
            undo_command(&restored.undo_path, undo_point).line()
        ));
    }

    if restored.renamed > 0 {
        let names = counted(restored.renamed, "name was", "names were");
        lines.push(format!("{names} taken; the backup's version is beside each as NAME.restored."));
    }

    if restored.unapplied_rules > 0 {
        let rules =
            counted(restored.unapplied_rules, "policy or quota was", "policies and quotas were");
        lines.push(format!("{rules} not set, because the destination is not in a Cairn mount."));
    }
    add_restore_problems(&mut lines, restored, has_archived);
    lines
}

pub(super) fn describe_drill(drilled: &Restored, has_archived: bool) -> Vec<String> {
    let mut lines = vec![format!(
        "Read {} ({}) of {} as a restore would, and compared them with their CIDs.",
        counted(drilled.files, "file", "files"),
        ByteSize(drilled.bytes),
        printable(&drilled.id)
    )];
    add_restore_problems(&mut lines, drilled, has_archived);
    lines
}

pub(super) fn describe_prune(pruned: &Pruned) -> Vec<String> {
    let mut table = Table::new(&["ID", "ACTION", "KEPT BY"]);
    for backup in &pruned.backups {
        let action = if backup.kept_by.is_empty() { "remove" } else { "keep" };
        table.row(vec![printable(&backup.id), action.into(), backup.kept_by.join(", ")]);
    }

    let mut lines = table.lines();
    let removed = pruned.backups.iter().filter(|backup| backup.kept_by.is_empty()).count();
    lines.push(format!(
        "{} {} and {} of data (before compression).",
        if pruned.dry_run { "Would remove" } else { "Removed" },
        counted(removed as u64, "backup", "backups"),
        ByteSize(pruned.freed_bytes)
    ));

    if pruned.skipped_parts > 0 {
        lines.push(format!(
            "{} not rewritten; pass all of the target's --encrypt-to keys to free that space.",
            counted(pruned.skipped_parts, "partly unused part was", "partly unused parts were")
        ));
    }
    lines
}
