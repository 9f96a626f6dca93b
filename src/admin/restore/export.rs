//! Copies a version out of the volume: to a directory that the client has opened, for `cairn
//! restore --to`, or as the download of an HTTP client.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use cairnfs_archive::copy::directory::{Options, Restored, copy_into};
use cairnfs_archive::copy::saved::Bundle;
use cairnfs_archive::copy::tar::Download;
use cairnfs_base::runtime::Directory;
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_base::types::{FileKind, Name, counted, printable_path};
use cairnfs_volume::lookup::{split_path, vfs_failure};
use cairnfs_volume::protocol::handler::ProgressReport;
use cairnfs_volume::protocol::operations::restore_points::{
    DownloadVersion, ExportVersion, RestoredPath,
};

use super::conclude;
use super::copier::report_problems;
use super::earlier::Earlier;
use crate::backup::transfer::{client_output, client_path};
use crate::operation::{Context, Operation, Registered, register};
use crate::timeline::open::Timeline;
use crate::timeline::select::{version_to_read, version_to_restore};
use crate::timeline::state::path_of;

pub(crate) const OPERATIONS: &[Registered] =
    &[register::<ExportVersion>(), register::<DownloadVersion>()];

/// Rebuilds the files of a version that are stored only as differences to another one.
fn rebuild_deltas(timeline: &Timeline<'_>, earlier: &Earlier<'_>) -> Result<()> {
    let Some(view) = earlier.open.view() else { return Ok(()) };
    let sources = earlier.open.volume_data.sources().as_ref();
    let is_cancelled = || timeline.interruption.check("the restore").is_err();
    earlier.each_top(&mut |top| {
        let rebuilt =
            timeline.volume.vfs.rebuild_deltas_for_reading(view, top, sources, &is_cancelled);
        rebuilt.map_err(|error| vfs_failure(error, "restore"))
    })
}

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
    rebuild_deltas(timeline, earlier)?;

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

impl Operation for DownloadVersion {
    fn run(self, Context { volume, client, .. }: Context<'_>) -> Result<()> {
        let (names, path) = split_path(&self.path)?;
        let mut out = client_output(client, self.fd)?;

        // The descriptor is this process's own, but the timeline is that of an HTTP client.
        let http_client = 0;
        Timeline::with(volume, http_client, &self.keys, |timeline| {
            let version = version_to_read(timeline, &names, self.at.as_deref())?;
            let _hold = volume.store.hold();
            let earlier = Earlier::of(timeline, &version)?;
            if !self.as_tar && earlier.node.kind != FileKind::File {
                return Err(usage(format!("{path} is not a regular file")));
            }
            rebuild_deltas(timeline, &earlier)?;

            let source = earlier.subtree();
            let mut progress = |_: &str, _, _| Ok(timeline.interruption.check("the download")?);
            let download = Download::new(source.data, &mut out, &mut progress)?;
            if self.as_tar {
                Ok(download.tar(names.last().map_or(b"volume", Name::as_bytes), &source)?)
            } else {
                Ok(download.file(&earlier.node)?)
            }
        })
    }
}
