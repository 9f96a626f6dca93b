//! `cairn restore --to` with a destination outside the volume, which the client has opened.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use cairnfs_archive::copy::directory::{Options, Restored, copy_into};
use cairnfs_archive::copy::saved::Bundle;
use cairnfs_base::runtime::Directory;
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_base::types::{Name, counted, printable_path};
use cairnfs_volume::lookup::{split_path, vfs_failure};
use cairnfs_volume::protocol::handler::ProgressReport;
use cairnfs_volume::protocol::operations::restore_points::{ExportVersion, RestoredPath};

use super::conclude;
use super::copier::report_problems;
use super::earlier::Earlier;
use crate::backup::transfer::client_path;
use crate::operation::{Context, Operation, Registered, register};
use crate::timeline::open::Timeline;
use crate::timeline::select::version_to_restore;
use crate::timeline::state::path_of;

pub(crate) const OPERATIONS: &[Registered] = &[register::<ExportVersion>()];

/// Copies a version, with its sidecars, into `directory` as the path `to`.
fn copy_out(
    context: Context<'_>,
    timeline: &Timeline<'_>,
    earlier: &Earlier<'_>,
    directory: Directory,
    to: &Path,
) -> Result<Restored> {
    let Context { volume, progress, .. } = context;
    let name = Name::new(to.file_name().unwrap_or_default().as_bytes()).map_err(usage)?;
    let _hold = volume.store.hold();
    if let Some(view) = earlier.open.view() {
        let sources = earlier.open.volume_data.sources().as_ref();
        let is_cancelled = || timeline.interruption.check("the restore").is_err();
        earlier.each_top(&mut |top| {
            let rebuilt = volume.vfs.rebuild_deltas_for_reading(view, top, sources, &is_cancelled);
            rebuilt.map_err(|error| vfs_failure(error, "restore"))
        })?;
    }

    let top = earlier.subtree();
    let sidecars = earlier.sidecars(Some(&name))?;
    for name in sidecars.iter().map(|sidecar| &sidecar.name).chain([&name]) {
        let name = OsStr::from_bytes(name.as_bytes());
        if directory.entry(name).symlink_metadata().is_ok() {
            let path = printable_path(to.with_file_name(name).as_os_str().as_bytes());
            return Err(usage(format!(
                "{path} already exists and is not replaced; choose a new path"
            )));
        }
    }

    let mut bundle = Bundle { data: top.data, entries: vec![(name, top.clone())] };
    for sidecar in sidecars {
        bundle.entries.extend(sidecar.saved.map(|node| (sidecar.name, top.below(b"", node))));
    }
    let options = Options::new(to.parent().unwrap_or(to).to_owned());
    Ok(copy_into(directory, &bundle, &options, &mut |what, done, total| {
        progress(ProgressReport { what: what.into(), done, total });
        Ok(timeline.interruption.check("the restore")?)
    })?)
}

impl Operation for ExportVersion {
    fn run(self, context: Context<'_>) -> Result<RestoredPath> {
        let (names, _) = split_path(&self.path)?;
        let path = printable_path(&self.to);
        let directory = Directory::of_descriptor(&client_path(context.client, self.directory_fd));
        let directory =
            directory.map_err(|error| failed(format!("cannot restore to {path}: {error}")))?;

        Timeline::with(context.volume, context.client, &self.keys, |timeline| {
            let version = version_to_restore(timeline, &names, self.at.as_deref())?;
            let earlier = Earlier::of(timeline, &version)?;
            let to = Path::new(OsStr::from_bytes(&self.to));
            let restored = copy_out(context, timeline, &earlier, directory, to)?;
            if let Some(first) = restored.failed.first.first() {
                let paths = counted(restored.failed.count, "path", "paths");
                let problem =
                    format!("{paths} could not be created, beginning with {}", first.path);
                return Err(failed(format!("{path} is incomplete: {problem}: {}", first.reason)));
            }

            let data = &earlier.open.volume_data;
            let warnings = restored.warnings.first.iter();
            let mut report = RestoredPath {
                path,
                from: version.state.moment(),
                former_path: version.former_path(&names),
                files: restored.files,
                directories: u64::from(earlier.node.is_directory()),
                bytes: restored.bytes,
                unreachable_files: data.unreachable_files.get().min(restored.damaged.count),
                unreachable_backends: data
                    .unreachable_backends
                    .borrow()
                    .iter()
                    .map(ToString::to_string)
                    .collect(),
                unset_attributes: restored.unset_attributes,
                notes: warnings
                    .map(|problem| format!("{}: {}", problem.path, problem.reason))
                    .collect(),
                ..RestoredPath::default()
            };
            report_problems(&mut report, &restored.damaged);

            // The sink names a path by its copy, but the user looks for it in the volume.
            let copy_name = printable_path(to.file_name().unwrap_or_default().as_bytes());
            for path in &mut report.lost {
                let below = path.strip_prefix(&copy_name).unwrap_or(path);
                *path = format!("{}{below}", path_of(&names).trim_end_matches('/'));
            }
            conclude(timeline, &earlier, &mut report)?;
            Ok(report)
        })
    }
}
