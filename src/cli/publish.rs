//! `cairn publish`: makes a path in a mount publicly available through a Kubo node.
//!
//! The volume checks the tree for hidden, private and ignored files, and exports it as a CAR
//! archive, which is streamed to the node and pinned there.
//!
//! The optional names in MFS (Kubo's own file tree) and IPNS (mutable IPFS names) are then moved to
//! the new root, and only after that is the previous publication unpinned.

use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_archive::backup::manifest::Problems;
use cairnfs_backends::{BackendError, BackendSpec, Publisher, publisher};
use cairnfs_base::runtime::{Bridge, Worker};
use cairnfs_base::types::error::{Error, ErrorCode, Result, failed, not_found};
use cairnfs_base::types::{Cid, printable};
use cairnfs_volume::identity::Identity;
use cairnfs_volume::protocol::operations::archive::publication::{
    ExportPublication, SensitiveFiles, sensitive_lines,
};
use cairnfs_volume::protocol::operations::status::report::ListBackends;
use clap::Args;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Serialize;

use super::client::{Target, TargetPath};
use super::output::{Output, shown};

/// Effectively unlimited: uploading terabytes takes days, and the user can interrupt it.
const UPLOAD_TIMEOUT: Duration = Duration::from_hours(24 * 30);
/// Timeout for requests that transfer no content. IPNS searches for peers for a minute.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(3);

/// Arguments of `cairn publish`.
#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn publish ~/data/site --to kubo --ipns site\n  \
        cairn publish ~/data/site --to ipfs://127.0.0.1:5001 --mfs /site\n  \
        cairn publish ~/data/project --to kubo --public-only\n  \
        cairn publish ~/data/site --to kubo --mfs /site --stop\n\n\
        To publish later changes, run the command again; it replaces the previous publication.\n\
        A publication cannot be taken back. If PATH has hidden files (whose names start with a dot),\n\
        private ones (which not every user may read) or ignored ones, the command lists them and\n\
        sends nothing.")]
pub(super) struct Publish {
    /// Path in a mount (with --volume, relative to the volume root).
    path: PathBuf,
    /// Kubo node to publish to: a backend ID of the volume, or `ipfs://HOST:5001`.
    #[arg(long, value_name = "BACKEND")]
    to: String,
    /// Also link the content at this path in the node's MFS (`ipfs files`).
    #[arg(long, value_name = "PATH")]
    mfs: Option<String>,
    /// Also publish under the IPNS name of this key, which is created if necessary.
    #[arg(long, value_name = "KEY")]
    ipns: Option<String>,
    /// Also publish hidden, private and ignored files.
    #[arg(long, conflicts_with_all = ["public_only", "stop"])]
    all: bool,
    /// Leave out hidden, private and ignored files. The CID then differs from that of
    /// `cairn cid`.
    #[arg(long, conflicts_with = "stop")]
    public_only: bool,
    /// Stop publishing: remove the pin and the --mfs entry.
    #[arg(long, conflicts_with = "ipns")]
    stop: bool,
    #[arg(from_global)]
    volume: Option<PathBuf>,
}

impl Publish {
    fn sensitive_files(&self) -> SensitiveFiles {
        match (self.all, self.public_only) {
            (true, _) => SensitiveFiles::Include,
            (false, true) => SensitiveFiles::LeaveOut,
            (false, false) => SensitiveFiles::Refuse,
        }
    }
}

/// A tree that Kubo has pinned.
struct Uploaded {
    root: Cid,
    /// The hidden, private and ignored paths that were left out or included.
    sensitive: Problems,
}

/// The output of `cairn publish`.
#[derive(Serialize)]
struct Published {
    path: String,
    cid: String,
    ipfs: String,
    mfs: Option<String>,
    ipns: Option<String>,
    /// The hidden, private and ignored paths that `--public-only` has left out.
    left_out: Problems,
    /// The hidden, private and ignored paths that `--all` has published.
    included: Problems,
}

/// The output of `cairn publish --stop`.
#[derive(Serialize)]
struct Unpublished {
    /// Number of pins removed.
    ended: usize,
}

fn kubo_failure(error: &BackendError) -> Error {
    failed(error.to_string())
}

/// Blocks until a Kubo request completes or `timeout` passes.
fn call_kubo<T>(
    bridge: &Bridge,
    timeout: Duration,
    call: impl Future<Output = Result<T, BackendError>>,
) -> Result<T> {
    bridge.wait(timeout, call).map_err(failed)?.map_err(|error| kubo_failure(&error))
}

/// Resolves `--to`, a URL or backend ID, to a backend specification.
fn find_kubo(target: &Target, to: &str, output: &Output) -> Result<BackendSpec> {
    let usage = |text: String| Error::new(ErrorCode::Usage, text);
    if to.contains("://") {
        return BackendSpec::parse(to, &[]).map_err(|error| usage(error.to_string()));
    }

    let locations = target.call(&ListBackends {}, output)?;
    let Some(backend) = locations.iter().find(|backend| backend.id == to) else {
        return Err(not_found(format!("backend `{to}` not found; see `cairn backend list`")));
    };
    BackendSpec::parse(&backend.url, &[]).map_err(|error| usage(error.to_string()))
}

/// Runs `cairn publish`.
pub(super) fn publish(request: &Publish, output: &Output) -> Result<()> {
    let TargetPath { target, path: path_in_volume } =
        Target::of_path_in(&request.path, request.volume.clone())?;
    let spec = find_kubo(&target, &request.to, output)?;

    // The name depends only on the volume and path, so publishing again replaces the pin.
    let name = format!("{}/{}", Identity::load(target.volume())?.id, path_in_volume.escape_ascii());
    let kubo = publisher(&spec, &name).map(Arc::new).map_err(|error| kubo_failure(&error))?;
    let bridge = Bridge::start(1)?;
    if request.stop {
        return unpublish(request, &kubo, &bridge, output);
    }

    let Uploaded { root, sensitive } =
        upload(&target, path_in_volume, request.sensitive_files(), &kubo, &bridge, output)?;
    if let Some(path) = &request.mfs {
        call_kubo(&bridge, REQUEST_TIMEOUT, kubo.show_at(path, Some(&root)))?;
    }

    let ipns = match &request.ipns {
        Some(key) => Some(call_kubo(&bridge, REQUEST_TIMEOUT, kubo.name(key, &root))?),
        None => None,
    };

    // Unpin the previous version only after every name points to the new one.
    call_kubo(&bridge, REQUEST_TIMEOUT, kubo.end_others(Some(&root)))?;
    let ipns = ipns.map(|name| format!("/ipns/{name}"));
    let mut lines = vec![format!("Published {} at /ipfs/{root}", shown(&request.path))];
    lines.extend(request.mfs.as_ref().map(|path| format!("MFS path: {}", printable(path))));
    lines.extend(ipns.as_ref().map(|name| format!("IPNS name: {}", printable(name))));

    if sensitive.count > 0 {
        lines.push(if request.all { "Including:" } else { "Left out:" }.to_owned());
        lines.extend(sensitive_lines(&sensitive));
    }

    let (included, left_out) = if request.all {
        (sensitive, Problems::default())
    } else {
        (Problems::default(), sensitive)
    };
    let published = Published {
        path: request.path.display().to_string(),
        cid: root.to_string(),
        ipfs: format!("/ipfs/{root}"),
        mfs: request.mfs.clone(),
        ipns,
        left_out,
        included,
    };
    output.lines(&published, &lines);
    Ok(())
}

/// Runs `cairn publish --stop`: removes the MFS entry, if one is named, and then the pins.
fn unpublish(request: &Publish, kubo: &Publisher, bridge: &Bridge, output: &Output) -> Result<()> {
    if let Some(path) = &request.mfs {
        call_kubo(bridge, REQUEST_TIMEOUT, kubo.show_at(path, None))?;
    }

    let unpinned = call_kubo(bridge, REQUEST_TIMEOUT, kubo.end_others(None))?;
    let text = match unpinned {
        0 => format!("{} was not published on this node.", shown(&request.path)),
        _ => format!("Stopped publishing {}.", shown(&request.path)),
    };
    output.sentence(&Unpublished { ended: unpinned }, &text);
    Ok(())
}

/// Streams the tree to Kubo as a CAR archive that the daemon writes into a pipe.
fn upload(
    target: &Target,
    path_in_volume: Vec<u8>,
    sensitive: SensitiveFiles,
    kubo: &Arc<Publisher>,
    bridge: &Bridge,
    output: &Output,
) -> Result<Uploaded> {
    let (reader, writer) = std::io::pipe()?;
    // The uploader cannot tell a failed export from the end of the archive, so success is signalled
    // separately.
    let (complete_sender, complete_receiver) = tokio::sync::oneshot::channel();
    let kubo = Arc::clone(kubo);
    let bridge = bridge.clone();
    let import = move || {
        call_kubo(&bridge, UPLOAD_TIMEOUT, kubo.take_in(OwnedFd::from(reader), complete_receiver))
    };
    let uploader = Worker::new("cairn-publish").spawn(import)?;

    let export = ExportPublication { path: path_in_volume, fd: writer.as_raw_fd(), sensitive };
    let export_result = target.call(&export, output);
    let is_reader_closed = has_no_reader(&writer);
    drop(writer);

    if export_result.is_ok() {
        // If the uploader has already stopped, its result carries the error.
        if complete_sender.send(()).is_err() {
            tracing::debug!("upload to Kubo stopped before the end of the archive");
        }
    } else {
        drop(complete_sender);
    }

    let upload_result = uploader.join().map_err(|_| failed("the upload thread panicked"))?;
    match (upload_result, export_result) {
        (Ok(root), Ok(exported)) => Ok(Uploaded { root, sensitive: exported.sensitive }),
        (Err(upload_error), Ok(_)) => Err(upload_error),
        // Kubo stopped reading, which broke the pipe.
        (Err(upload_error), Err(_)) if is_reader_closed => Err(upload_error),
        (_, Err(export_error)) => Err(export_error),
    }
}

/// Returns whether the read end of `pipe` is closed, which `poll` reports as an error on the write
/// end.
fn has_no_reader(pipe: &std::io::PipeWriter) -> bool {
    let mut ends = [PollFd::new(pipe, PollFlags::ERR)];
    poll(&mut ends, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}
