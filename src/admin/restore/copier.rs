//! Creates the restored entries in the volume, and counts them.
//!
//! An entry of a restore point or snapshot refers to the content that the volume still keeps, so no
//! data is copied. Any other source is read through a [`VolumeSink`].

use cairnfs_archive::backup::error::catch_damage;
use cairnfs_archive::backup::manifest::Problems;
use cairnfs_archive::copy::node::Node;
use cairnfs_archive::copy::saved::Subtree;
use cairnfs_base::types::error::Result;
use cairnfs_base::types::{Ino, Name};
use cairnfs_metadata::{Restoration, TreeCounts, TreeView};
use cairnfs_replication::Policy;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::vfs_failure;
use cairnfs_volume::protocol::operations::restore_points::RestoredPath;

use crate::backup::sink::{Copied, NewEntry, VolumeSink};
use crate::files::names::EntryPath;
use crate::timeline::sources::VolumeData;
use crate::timeline::state::{joined, path_of};
use crate::trash::tree::last_policy;

/// The source of a restore that copies no data.
pub(super) struct References<'r> {
    pub view: &'r TreeView<'r>,
    pub restoration: Restoration,
}

/// Makes the copies of one restore.
pub(super) struct Copier<'c> {
    pub volume: &'c Volume,
    pub references: Option<References<'c>>,
    /// Copies the data if there are no `references`. Its totals count all copies.
    pub sink: VolumeSink<'c>,
    /// The policy that the top had, if its new place may give it another.
    pub top_policy: Option<Policy>,
}

/// Gives a node the rule that it needs in the directory `parent` to keep its `earlier` policy.
pub(crate) fn keep_policy(
    volume: &Volume,
    node: &mut Node,
    earlier: &Policy,
    parent: Ino,
) -> Result<()> {
    if let Some(rule) = volume.vfs.rule_to_keep(earlier, parent, &node.policy)? {
        node.policy = rule;
    }
    Ok(())
}

/// Adds the paths that a copy could not read to a report.
pub(super) fn report_problems(report: &mut RestoredPath, damaged: &Problems) {
    report.lost_files += damaged.count;
    report.lost.extend(damaged.first.iter().map(|problem| problem.path.clone()));
    let mut causes = damaged.first.iter().map(|problem| &problem.reason);
    report.first_cause = causes.find(|cause| *cause != VolumeData::UNAVAILABLE).cloned();
}

impl Copier<'_> {
    /// Copies `old` to the name `hidden` beside `entry`, which is `new` now. Returns whether it could
    /// be read; the failure is recorded otherwise.
    pub fn copy(
        &mut self,
        mut old: Subtree<'_>,
        new: Option<&Node>,
        entry: &EntryPath,
        hidden: &Name,
        is_top: bool,
    ) -> Result<bool> {
        let volume = self.volume;
        let own_rule = old.top.policy.clone();
        if let Some(policy) = self.top_policy.as_ref().filter(|_| is_top) {
            keep_policy(volume, &mut old.top, policy, entry.parent)?;
        }

        let making = volume.vfs.begin_making(entry.parent, hidden);
        let (Some(References { view, restoration }), Some(ino)) =
            (&mut self.references, old.top.inode)
        else {
            let shown_path =
                [b"/", joined(entry.parents.iter().chain([&entry.name])).as_slice()].concat();
            let top = NewEntry {
                making: &making,
                parent: entry.parent,
                name: hidden,
                shown_path: &shown_path,
            };
            let mut adjust = |node: &mut Node, parent| match last_policy(volume, node)? {
                Some(policy) => keep_policy(volume, node, &policy, parent),
                None => Ok(()),
            };
            let copied = catch_damage(self.sink.copy(&old, &top, &mut adjust))?;
            return Ok(copied
                .map_err(|reason| self.sink.copied.damaged.add(&shown_path, reason))
                .is_ok());
        };

        // If only the attributes differ, the file is as readable afterwards as it is now.
        let inode = view.inode(ino)?;
        if !new.is_some_and(|new| old.top.has_content_of(new))
            && restoration.skips(&volume.namespace.deltas, ino, &inode)?
        {
            return Ok(false);
        }

        let sink = &mut self.sink;
        let Copied { files, directories, bytes, .. } = sink.copied;
        let mut record = |counts: &TreeCounts| {
            sink.copied.files = files + counts.files;
            sink.copied.directories = directories + counts.directories;
            sink.copied.bytes = bytes + counts.bytes;
            sink.report_progress()
        };
        restoration.top_rule = (old.top.policy != own_rule).then_some(old.top.policy);
        let mut on_page = |counts: &TreeCounts| {
            record(counts).map_err(|error| std::io::Error::other(error).into())
        };
        let counts = making.copy_from(view, ino, entry.parent, hidden, restoration, &mut on_page);
        record(&counts.map_err(|error| vfs_failure(error, &entry.display_path))?)?;
        Ok(true)
    }

    /// Completes the copies of `top`, whose path is `names`, and adds them to the report.
    pub fn finish(mut self, top: &Node, names: &[Name], report: &mut RestoredPath) -> Result<()> {
        let copied = &mut self.sink.copied;
        copied.set_quotas(self.volume);
        report.files = copied.files;
        report.directories += copied.directories;
        report.bytes = copied.bytes;
        report.unset_attributes = copied.unset_attributes;
        report.notes.extend(
            copied
                .warnings
                .first
                .iter()
                .map(|problem| format!("{}: {}", problem.path, problem.reason)),
        );
        report_problems(report, &copied.damaged);

        let (Some(References { view, restoration }), Some(top)) = (self.references, top.inode)
        else {
            return Ok(());
        };
        // A file's cached link count may predate the hard links that the restore has added to it.
        for ino in restoration.links.values() {
            self.volume.vfs.invalidate_attributes(*ino)?;
        }

        report.lost_files += restoration.lost_files;
        report.unreachable_files = restoration.unreachable_files;
        report.unreachable_backends =
            restoration.unreachable_backends.iter().map(ToString::to_string).collect();
        for ino in &restoration.first_lost {
            let path = match view.path_below(top, *ino)? {
                Some(below) => Some([names, &below].concat()),
                // A file with hard links may know only its parent elsewhere.
                None => view.path_of(*ino)?,
            };
            report.lost.extend(path.as_ref().map(path_of));
        }
        Ok(())
    }
}
