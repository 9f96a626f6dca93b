//! Reports the rules that keep a single file off a backend, and keeps named policies from adding
//! any.
//!
//! An editor writes a file's new version under a temporary name, which has only the rules of its
//! directory. That version is uploaded before the file's own rule applies to it.

use std::ops::ControlFlow;

use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{FileKind, Ino, printable_path};
use cairnfs_replication::{PolicyBook, single_file_refusal, split_rule};
use cairnfs_volume::Volume;

use crate::pin::batch::abbreviated_list;

/// The start of the warning, which is the part that names no file.
pub(crate) const WARNING_START: &str =
    "a rule on a single file does not keep it off a backend when an editor saves it";
/// Maximum number of paths that the warning names.
const MAX_LISTED_PATHS: usize = 10;

fn path_of(volume: &Volume, ino: Ino) -> Result<String> {
    Ok(printable_path(&volume.namespace.path_of(ino)?.unwrap_or_default()))
}

/// Returns the warning for `cairn status` that names the files with such a rule, if there are any.
pub(crate) fn status_warning(volume: &Volume) -> Result<Option<String>> {
    let files = volume.vfs.files_excluded_alone()?;
    if files.is_empty() {
        return Ok(None);
    }

    let listed = files.iter().take(MAX_LISTED_PATHS);
    let paths = listed.map(|ino| path_of(volume, *ino)).collect::<Result<Vec<_>>>()?;
    Ok(Some(format!(
        "{WARNING_START}: {}; move each into a folder that has the rule (`cairn policy set \
         exclude=ID PATH`)",
        abbreviated_list(&paths, files.len() as u64)
    )))
}

/// Fails if the definition of `name` in `proposed` would keep a single file that uses it off a
/// further backend.
pub(super) fn check_definition(volume: &Volume, proposed: &PolicyBook, name: &str) -> Result<()> {
    let mut files = Vec::new();
    let scanned = volume.namespace.policies.each_inode(&mut |ino, inode| {
        let (rule_name, _) = split_rule(&inode.policy);
        if rule_name == Some(name) && inode.kind == FileKind::File && !ino.is_frozen() {
            files.push(ino);
        }
        ControlFlow::Continue(())
    });
    scanned?;

    let base = proposed.base();
    for ino in files {
        // The file may have been deleted since the scan.
        if volume.namespace.tree.linked_inode(ino)?.is_none() {
            continue;
        }
        let rules = volume.vfs.rules_at(ino)?;
        let rules: Vec<String> = rules.into_iter().map(|(_, rule)| rule).collect();
        let Some((_, directory_rules)) = rules.split_last() else { continue };

        let current = volume.replicator.policies().resolve(&base, &rules).policy;
        let policy = proposed.resolve(&base, &rules).policy;
        let inherited = proposed.resolve(&base, directory_rules).policy;
        let newly_barred: Vec<_> = policy.barred_beyond(&current).collect();
        let found = policy.barred_beyond(&inherited).find(|barred| newly_barred.contains(barred));
        if let Some(barred) = found {
            let path = path_of(volume, ino)?;
            return Err(usage(format!(
                "{path} uses `{name}`: {}",
                single_file_refusal(barred, name)
            )));
        }
    }
    Ok(())
}
