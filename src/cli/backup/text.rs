//! The output of the `cairn backup` commands.
//!
//! Each function describes one command's result, as it is printed without `--json`.

use std::path::Path;

use cairnfs_archive::backup::browse::{BackupFile, ListedBackups};
use cairnfs_archive::backup::manifest::{Excludes, Manifest};
use cairnfs_archive::backup::prune::Pruned;
use cairnfs_archive::copy::directory::{Restored, unprotected_note};
use cairnfs_base::types::input::time::{local_time, rfc3339};
use cairnfs_base::types::{ByteSize, counted, grouped, printable};
use cairnfs_volume::protocol::outcome::Outcome;
use cairnfs_volume::protocol::outcome::backups::restore_outcome;
use cairnfs_volume::protocol::outcome::restores::newer_lines;

use crate::cli::output::{or_dash, shown};
use crate::cli::restore::undo_command;
use crate::cli::table::Table;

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

/// `has_archived` says whether some of the unreadable parts are only in an archive tier.
pub(super) fn describe_restore(
    restored: &Restored,
    manifest: &Manifest,
    destination: &Path,
    has_archived: bool,
) -> Outcome {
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
    restore_outcome(lines, restored, has_archived)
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
