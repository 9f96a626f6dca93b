//! `cairn restore`: brings back a path as it was in any state of the [timeline](crate::timeline).
//!
//! A [`Plan`] says what becomes of each path. [`check`] walks it to find the reasons to refuse, and
//! [`in_place`] walks it again to carry it out, after a restore point has been made with which the
//! restore can be undone. [`export`] restores to a directory outside the volume instead.

mod check;
pub(crate) mod copier;
pub(crate) mod earlier;
pub(crate) mod effect;
pub(crate) mod export;
mod ignore_rules;
mod in_place;
mod other_snapshots;
pub(crate) mod other_tree;
mod parents;
mod plan;
pub(crate) mod preview;

use std::cell::RefCell;

use cairnfs_archive::copy::rules::{NewerNames, cannot_delete};
use cairnfs_base::types::error::{Error, Result, usage};
use cairnfs_base::types::input::time::parse_time;
use cairnfs_base::types::{Name, Timestamp};
use cairnfs_metadata::{EventKind, PointKind, Restoration};
use cairnfs_volume::lookup::{split_path, vfs_failure};
use cairnfs_volume::protocol::handler::ProgressReport;
use cairnfs_volume::protocol::operations::restore_points::{
    RestorePath, RestoredPath, SaveUndoPoint,
};
use cairnfs_volume::workers::restore_points::mass_change::excuse_losses;
use cairnfs_volume::{Volume, record_event};

use self::copier::{Copier, References};
use self::earlier::Earlier;
use self::ignore_rules::BeforeRestore;
use self::parents::Parents;
use self::plan::Plan;
use crate::backup::damage::{Evidence, review};
use crate::backup::interruption::Interruption;
use crate::backup::sink::{Copied, VolumeSink};
use crate::backup::transfer::resolve_new_entry;
use crate::files::names::NameEditor;
use crate::operation::{Context, Operation, Registered, register};
use crate::timeline::open::Timeline;
use crate::timeline::select::{version_to_restore, versions_command};
use crate::timeline::state::{Source, joined, path_of};

pub(crate) const OPERATIONS: &[Registered] =
    &[register::<RestorePath>(), register::<SaveUndoPoint>()];

/// Where a version is restored, and how.
pub(crate) struct Destination<'d> {
    pub names: &'d [Name],
    /// Whether the version had another path.
    pub is_elsewhere: bool,
    /// Whether the path must not exist, so that there is nothing to undo.
    pub is_new: bool,
    pub newer: NewerNames,
    pub only_deleted: bool,
    pub changed_before: Option<Timestamp>,
}

impl<'d> Destination<'d> {
    /// Returns the destination of a copy that replaces nothing.
    pub fn new_path(names: &'d [Name]) -> Self {
        let newer = NewerNames::Undecided;
        Self {
            names,
            is_elsewhere: true,
            is_new: true,
            newer,
            only_deleted: false,
            changed_before: None,
        }
    }

    fn plan<'p>(&'p self, volume: &'p Volume, earlier: &'p Earlier<'_>) -> Result<Plan<'p>> {
        Ok(Plan {
            volume,
            source: earlier.subtree(),
            sidecars: earlier.sidecars(self.names.last())?,
            destination: self.names,
            newer: self.newer,
            only_deleted: self.only_deleted || earlier.is_of_many_moments(),
            has_own_data: earlier.open.state.backup().is_some(),
            changed_before: self.changed_before,
            findings: RefCell::default(),
        })
    }
}

/// Returns the name of a restore point that has the current tree, with which a restore can be
/// undone. Creates one, unless nothing has changed since the newest.
fn ensure_undo_point(volume: &Volume) -> Result<String> {
    if volume.vfs.unchanged_point_state()?.is_some()
        && let Some(newest) = volume.namespace.points.list().all.last()
    {
        return Ok(newest.name());
    }
    let point = volume.vfs.create_restore_point(PointKind::BeforeBurst);
    Ok(point.map_err(|error| vfs_failure(error, "restore"))?.name())
}

impl Operation for SaveUndoPoint {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<String> {
        let name = ensure_undo_point(volume)?;
        record_event(volume, EventKind::SnapshotCreated, &name, "before a backup was restored");
        Ok(name)
    }
}

/// Fails if newer names are to be deleted, but the version does not prove which names are newer.
fn refuse_unproven_deletion(plan: &Plan<'_>, earlier: &Earlier<'_>) -> Result<()> {
    let obstacle = match earlier.open.state.backup() {
        Some(backup) => backup.manifest.deletion_obstacle(),
        None => earlier.is_of_many_moments().then(|| "the trash is not of one moment".to_owned()),
    };
    match obstacle {
        Some(obstacle) if plan.deletes_newer() && earlier.node.is_directory() => {
            Err(cannot_delete(&obstacle))
        }
        _ => Ok(()),
    }
}

/// Restores `earlier` into the volume. What cannot be read is left out, and named in the report.
pub(crate) fn restore(
    context: Context<'_>,
    earlier: &Earlier<'_>,
    destination: &Destination<'_>,
) -> Result<RestoredPath> {
    let Context { volume, mountpoint, client, progress, .. } = context;
    let names = destination.names;
    if volume.vfs.is_read_only() {
        return Err(usage("cannot restore anything: the volume is mounted read-only"));
    }

    // Blocks local garbage collection until the restored files refer to their content. A backup's
    // data must instead be free to pass through a cache.
    let _hold = earlier.open.state.backup().is_none().then(|| volume.store.hold());
    // The user asked for files to be replaced, so that is not reported as a mass change.
    let _intended_losses = volume.vfs.bursts().intend_losses();
    let interruption = Interruption::of_client(volume, client);
    let references = references_to(volume, earlier, &interruption, names)?;

    volume.vfs.settle_ignored()?;
    let plan = destination.plan(volume, earlier)?;
    if destination.is_new {
        resolve_new_entry(volume, &joined(names))?;
        for sidecar in &plan.sidecars {
            resolve_new_entry(volume, &joined(&plan.beside(&sidecar.name)))?;
        }
    }
    refuse_unproven_deletion(&plan, earlier)?;
    check::check(&plan, mountpoint, &interruption)?;

    // Bringing names back from the trash works even where no restore point can be made.
    let is_from_trash = matches!(earlier.open.state.source, Source::Trash(_));
    // No restore point could bring an ignored path back.
    let is_ignored = plan.is_of_ignored_path(&volume.namespace.views.now()?)?;
    let needs_undo = !(destination.is_new || is_ignored || (is_from_trash && plan.only_deleted));
    let mut report = RestoredPath {
        path: path_of(names),
        from: earlier.open.state.moment(),
        undo: needs_undo.then(|| ensure_undo_point(volume)).transpose()?,
        ..RestoredPath::default()
    };
    let before = BeforeRestore::of(volume);
    let editor = NameEditor::new(mountpoint.map(Into::into));
    let saved_parents = if destination.is_elsewhere { &[][..] } else { &earlier.ancestors };
    let parent_names = &names[..names.len().saturating_sub(1)];
    let parents = Parents::ensure(volume, &editor, parent_names, saved_parents, &earlier.node)?;
    report.directories = parents.created.len() as u64;

    let mut report_files = |copied: &Copied| {
        progress(ProgressReport { what: "files restored".into(), done: copied.files, total: None });
        interruption.check("the restore")
    };
    let copier = Copier {
        volume,
        references,
        sink: VolumeSink::new(volume, &interruption, &mut report_files),
        top_policy: if destination.is_elsewhere { earlier.policy(volume)? } else { None },
    };
    let result = in_place::apply(&plan, &editor, parents.directory, copier, &mut report);
    // Even a failed restore may have replaced files, which is not a mass change either.
    if result.is_err() || report.replaced + report.removed > 0 {
        excuse_losses(&volume.namespace)?;
    }
    // Even a failed restore may have made folders, which a second attempt would not give their rules.
    let ignored_note = before.conclude(volume, earlier, names);
    result?;
    report.notes.extend(ignored_note?);
    if is_ignored && report.replaced > 0 {
        report.notes.push("the replaced file was ignored, so this cannot be undone".to_owned());
    }

    parents.restore_times(volume)?;
    volume.namespace.engine().persist()?;
    if let Some(undo) = &report.undo {
        let detail = format!("before {} was restored from {}", report.path, report.from.name);
        record_event(volume, EventKind::SnapshotCreated, undo, &detail);
    }
    Ok(report)
}

/// Prepares a version for a restore that copies no data, if it is in a restore point or snapshot.
fn references_to<'e>(
    volume: &Volume,
    earlier: &'e Earlier<'_>,
    interruption: &Interruption,
    names: &[Name],
) -> Result<Option<References<'e>>> {
    let Some(view) = earlier.open.view() else { return Ok(None) };
    let sources = earlier.open.volume_data.sources();
    let is_cancelled = || interruption.check("the restore").is_err();
    earlier.each_top(&mut |top| {
        let rebuilt =
            volume.vfs.rebuild_deltas_for_restore(view, top, sources.as_ref(), &is_cancelled);
        rebuilt.map_err(|error| vfs_failure(error, &path_of(names)))
    })?;
    Ok(Some(References { view, restoration: Restoration::limited_to(sources.clone()) }))
}

/// Adds the timeline's notes to a report, and has the volume remember damage in a backup.
fn conclude(
    timeline: &Timeline<'_>,
    earlier: &Earlier<'_>,
    report: &mut RestoredPath,
) -> Result<()> {
    if let Some(backup) = earlier.open.state.backup().filter(|_| report.lost_files > 0) {
        let volumes = [timeline.volume.dir.clone()];
        let mut progress = |_: &str, _, _| Ok(timeline.interruption.check("the restore")?);
        review(&volumes, timeline.await_target(backup)?, Evidence::Damage, &mut progress);
    }
    report.notes.extend(timeline.notes());
    Ok(())
}

/// Returns the error for a path that still exists, and for which no version was chosen.
fn version_required_error(volume: &Volume, names: &[Name]) -> Error {
    let problem = format!("{} exists, so --at must say which version to restore", path_of(names));
    usage(problem).with_hint(format!("{} lists them", versions_command(volume, names)))
}

impl Operation for RestorePath {
    fn run(self, context: Context<'_>) -> Result<RestoredPath> {
        let volume = context.volume;
        let (names, _) = split_path(&self.path)?;
        let to = self.to.as_deref().map(split_path).transpose()?;
        if self.at.is_none() && to.is_none() && volume.vfs.resolve(&names).is_ok() {
            return Err(version_required_error(volume, &names));
        }

        let parse = |text| parse_time(text, volume.clock.now()).map_err(usage);
        let changed_before = self.changed_before.as_deref().map(parse).transpose()?;
        Timeline::with(volume, context.client, &self.keys, |timeline| {
            let version = version_to_restore(timeline, &names, self.at.as_deref())?;
            let former_path = version.former_path(&names);
            let destination = match &to {
                Some((to, _)) => Destination::new_path(to),
                None => Destination {
                    names: &names,
                    is_elsewhere: former_path.is_some(),
                    is_new: false,
                    newer: self.newer_names()?,
                    only_deleted: self.only_deleted,
                    changed_before,
                },
            };

            let earlier = Earlier::of(timeline, &version)?;
            let mut report = restore(context, &earlier, &destination)?;
            conclude(timeline, &earlier, &mut report)?;
            Ok(RestoredPath { former_path, ..report })
        })
    }
}
