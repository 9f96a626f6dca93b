//! The outcomes of restores, and of changes to snapshots.

use cairnfs_base::types::error::{Result, damaged, failed};
use cairnfs_base::types::{ByteSize, counted};

use super::{Outcome, Report, files};
use crate::file_names::printable_once;
use crate::protocol::operations::gc::{RestoredFile, RestoredFiles};
use crate::protocol::operations::restore_points::{RestoredPath, StateSource};
use crate::protocol::operations::snapshot::{
    HeldSnapshot, RemovedSnapshot, RestoredTree, Snapshot,
};

/// Fails if the destination of a copy has refused attributes.
pub fn require_attributes(unset_count: u64) -> Result<()> {
    if unset_count == 0 {
        return Ok(());
    }
    let attributes = counted(unset_count, "attribute", "attributes");
    Err(failed(format!("the files are in place, but {attributes} could not be set")))
}

/// Says what a restore has done with the newer names.
pub fn newer_lines(removed: u64, kept: u64, ignored: u64) -> Vec<String> {
    let names = |count| counted(count, "newer name", "newer names");
    let removed = (removed > 0).then(|| format!("Deleted {}.", names(removed)));
    let kept = (kept > 0).then(|| format!("Kept {}.", names(kept)));
    let ignored = (ignored > 0)
        .then(|| format!("Left {} unchanged.", counted(ignored, "ignored path", "ignored paths")));
    removed.into_iter().chain(kept).chain(ignored).collect()
}

pub(super) fn restored_sentence(count: u64, bytes: u64, path: &str) -> String {
    format!("Restored {} ({}) to /{}.", files(count), ByteSize(bytes), path.trim_start_matches('/'))
}

impl RestoredPath {
    fn summary(&self) -> String {
        let path = &self.path;
        let from = &self.from;
        let is_unchanged = self.files + self.directories + self.removed + self.lost_files == 0;
        if is_unchanged && self.existing + self.ignored > 0 {
            format!("{path} has nothing to bring back from {from}.")
        } else if is_unchanged && self.blocked == 0 {
            format!("{path} already has every file that it had at {from}.")
        } else {
            let size = ByteSize(self.bytes);
            format!("Restored {path} as of {from}: {}, {size}.", files(self.files))
        }
    }

    /// Fails if the restore had to leave out files.
    pub fn require_all_files(&self) -> Result<()> {
        if self.lost_files == 0 {
            return Ok(());
        }

        let hint = match self.unreachable_files {
            0 => "`cairn versions` shows whether a backup has them",
            _ => "attach that backend, and restore again",
        };
        let others = match self.files {
            0 => "no file was restored",
            _ => "everything else was restored",
        };
        let problem = format!("{}; {others}\n  {}", self.omission(), self.lost.join("\n  "));
        Err(damaged(problem).with_hint(hint))
    }

    /// Returns the restore point that undoes the restore, if that has replaced or deleted anything.
    pub fn undo_point(&self) -> Option<&str> {
        self.undo.as_deref().filter(|_| self.replaced + self.removed > 0)
    }
}

impl Report for RestoredPath {
    fn outcome(&self) -> Outcome {
        let mut lines = vec![self.summary()];
        lines.extend(self.former_path.iter().map(|former| format!("It was called {former} then.")));
        if matches!(
            self.from.source,
            StateSource::Trash | StateSource::Backup | StateSource::OtherVolume
        ) {
            lines.push(format!("Source: {}.", self.from.describe_source()));
        }
        if self.replaced > 0 {
            lines.push(format!(
                "Replaced {}.",
                counted(self.replaced, "existing file", "existing files")
            ));
        }
        lines.extend(newer_lines(self.removed, self.kept, self.ignored));

        let blocked = (self.blocked > 0).then(|| {
            format!(
                "kept {} in place of a file; deleting the newer names (--delete) replaces those \
                 that have no ignored or excluded files",
                counted(self.blocked, "directory", "directories")
            )
        });
        let failure = self.require_all_files().and(require_attributes(self.unset_attributes)).err();
        Outcome { lines, notes: self.notes.clone(), warnings: Vec::from_iter(blocked), failure }
    }
}

impl Report for RestoredFiles {
    fn outcome(&self) -> Outcome {
        let mut outcome = Outcome::new(restored_sentence(self.files, self.bytes, &self.path));
        if self.directories > 0 {
            let directories = counted(self.directories, "directory", "directories");
            outcome.lines.push(format!("Created {directories}."));
            outcome.notes.push(
                "the trash may lack the latest changes, and has files that were deleted earlier, \
                 such as lock files; `cairn versions PATH` lists the states of one moment"
                    .to_owned(),
            );
        }
        if self.existing > 0 {
            let files = counted(self.existing, "file exists and was", "files exist and were");
            outcome.lines.push(format!("{files} not replaced."));
        }

        outcome.failure = self.first_cause.as_ref().map(|cause| {
            let problem = format!(
                "the content of {} cannot be read ({cause}); everything else was restored\n  {}",
                files(self.skipped_files),
                self.skipped.join("\n  ")
            );
            damaged(problem).with_hint("attach any backend that is missing, and restore again")
        });
        outcome
    }
}

impl Report for RestoredFile {
    fn outcome(&self) -> Outcome {
        Outcome::new(format!(
            "Restored /{} ({}) with mode 600; the trash does not keep permissions.",
            printable_once(self.path.trim_start_matches('/')),
            ByteSize(self.size)
        ))
    }
}

impl Report for RestoredTree {
    fn outcome(&self) -> Outcome {
        Outcome::new(restored_sentence(self.files, self.bytes, &self.path))
    }
}

impl Snapshot {
    pub fn warning(&self) -> Option<String> {
        self.incomplete.then(|| "it is incomplete: some of its files are stored nowhere".to_owned())
    }
}

impl Report for Snapshot {
    fn outcome(&self) -> Outcome {
        let source = if self.path == "/" { "the whole volume" } else { &self.path };
        let size = format!("{}, {}", files(self.files), ByteSize(self.bytes));
        Outcome::new(format!("Created snapshot \"{}\" of {source} ({size}).", self.name))
            .with_warnings(self.warning())
    }
}

impl Report for HeldSnapshot {
    fn outcome(&self) -> Outcome {
        let Self(snapshot) = self;
        let state = if snapshot.held { "held" } else { "released" };
        Outcome::new(format!("Snapshot \"{}\" is {state}.", snapshot.name))
            .with_warnings(snapshot.warning())
    }
}

impl Report for RemovedSnapshot {
    fn outcome(&self) -> Outcome {
        Outcome::new(format!("Removed snapshot \"{}\".", self.removed))
    }
}
