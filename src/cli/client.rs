//! Resolves a path to its volume and sends commands to that volume.
//!
//! Every command names its volume in the same way: by a positional argument or `--volume`, either
//! of which may be a volume directory, a mountpoint or a path in a mount. Without them, the volume
//! is `$CAIRN_VOLUME`, then the mount that holds the working directory, then the default volume.
//!
//! Commands use the daemon's control socket. If no daemon is running, this process opens the volume
//! and executes the command itself. If root selects another user's volume, the whole command is run
//! again as that user (see the `owner` module).

use std::os::unix::ffi::OsStringExt;
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairnfs_base::types::error::{Error, ErrorCode, Result, not_found, usage};
use cairnfs_base::types::{Suggestion, printable};
use cairnfs_volume::identity::{Identity, Lock, default_volume};
use cairnfs_volume::mountpoint::beside::moved_with;
use cairnfs_volume::mountpoint::memory::remembered;
use cairnfs_volume::mountpoint::transition::Transition;
use cairnfs_volume::open::blame_damaged_metadata;
use cairnfs_volume::protocol::handler::Handler;
use cairnfs_volume::protocol::request::{Message, Request, StreamRequest, decode};
use cairnfs_volume::protocol::socket::{send, send_within};
use cairnfs_volume::startup::{Intent, StartOptions};
use cairnfs_volume::{Volume, VolumeMode};
use serde_json::Value;

use super::args::path::expand_home;
use super::exit::termination_flag;
use super::output::{Output, print_repeats};
use super::owner::enter_volume;
use super::owner::links::refuse_planted_links;
use crate::daemon::cluster::join::{reach_stores, refuse_outside_cluster};
use crate::daemon::offline;

/// A Cairn mount on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MountEntry {
    pub mountpoint: PathBuf,
    pub volume: PathBuf,
    /// The path in the volume that is mounted: empty, except for a bind mount of a part.
    pub root: PathBuf,
}

/// Returns the FUSE mounts whose source is a path, without accessing any of them.
fn fuse_mounts() -> Vec<MountEntry> {
    let mut entries = Vec::new();
    for mount in cairnfs_base::runtime::Mount::all().unwrap_or_default() {
        // The type is `fuse` for mounts made by root and `fuse.cairn` for fusermount3.
        let is_fuse = matches!(mount.filesystem.as_str(), "fuse" | "fuse.cairn");
        if is_fuse && mount.source.is_absolute() {
            entries.push(MountEntry {
                volume: moved_with(&mount.point, &mount.source).unwrap_or(mount.source),
                mountpoint: mount.point,
                root: from_root(&mount.root),
            });
        }
    }
    entries
}

/// Returns the present path of a volume that was mounted from the path `volume`. It differs if the
/// volume directory has since been moved together with its mountpoint.
pub(super) fn present_volume(volume: PathBuf) -> PathBuf {
    let mounts = cairnfs_base::runtime::Mount::all().unwrap_or_default();
    let mount = mounts.iter().find(|mount| mount.source == volume);
    mount.and_then(|mount| moved_with(&mount.point, &volume)).unwrap_or(volume)
}

/// Returns all Cairn mounts, including bind mounts.
pub(super) fn mounts() -> Vec<MountEntry> {
    fuse_mounts().into_iter().filter(|mount| Identity::exists(&mount.volume)).collect()
}

/// Returns the error for a path in a mount whose volume directory belongs to another user.
fn permission_error(path: &Path) -> Option<Error> {
    let absolute = std::path::absolute(path).ok()?;
    let mount = fuse_mounts().into_iter().rfind(|mount| absolute.starts_with(&mount.mountpoint))?;
    let error = mount.volume.read_dir().err()?;
    if error.kind() != std::io::ErrorKind::PermissionDenied {
        return None;
    }

    let problem = format!(
        "no permission to use {}, the volume directory of {}",
        printable(&mount.volume.to_string_lossy()),
        printable(&path.to_string_lossy())
    );
    Some(not_found(problem).with_hint("run this as the user who mounted it"))
}

/// Returns the error for a mountpoint whose volume is not mounted.
fn not_mounted_error(path: &Path) -> Option<Error> {
    let volume = remembered(path).filter(|volume| Identity::exists(volume))?;
    let mount = Suggestion::cairn("mount").path(path.canonicalize().ok()?).on(&volume);
    let problem = format!("{} is not mounted", printable(&path.to_string_lossy()));
    Some(match Transition::refuse_any(&volume) {
        Ok(()) => not_found(problem)
            .with_hint(format!("mount it with {mount}, or name its volume with --volume DIR")),
        Err(refusal) => not_found(format!("{problem}: {refusal}")),
    })
}

/// Maximum number of mounts that an error lists.
const MAX_LISTED_MOUNTS: usize = 10;

/// Adds the mounted volumes, and how to name one, to the error for a volume that was not found.
pub(super) fn volume_not_found(problem: &str) -> Error {
    let mounts = mounts();
    let error = not_found(printable(problem));
    if mounts.is_empty() {
        return error.with_hint(
            "no volume is mounted; mount one, or name a volume directory with --volume DIR",
        );
    }

    let advice = "name a volume with --volume DIR, or run the command inside its mount";
    let mut lines = vec![format!("{advice}; these are mounted:")];
    for MountEntry { mountpoint, volume, .. } in mounts.iter().take(MAX_LISTED_MOUNTS) {
        lines.push(printable(&format!(
            "  {}  (volume {})",
            mountpoint.display(),
            volume.display()
        )));
    }
    if mounts.len() > MAX_LISTED_MOUNTS {
        lines.push(format!("  and {} more", mounts.len() - MAX_LISTED_MOUNTS));
    }
    error.with_hint(lines.join("\n"))
}

/// Returns whether two paths lead to the same directory.
pub(super) fn is_same_directory(left: &Path, right: &Path) -> bool {
    if left == right {
        return true;
    }
    let Ok(left) = left.canonicalize() else { return false };
    right.canonicalize().is_ok_and(|right| right == left)
}

/// Returns a path from the volume's root in the form that requests use: no leading slash.
pub(super) fn from_root(path: &Path) -> PathBuf {
    path.components()
        .filter(|part| !matches!(part, Component::RootDir | Component::CurDir))
        .collect()
}

/// A path that lies in a mount.
pub(super) struct MountedPath {
    /// The directory of the mounted volume, which may be another user's.
    pub volume: PathBuf,
    /// The path relative to the volume root. It is empty for the root.
    pub path: Vec<u8>,
}

/// Finds the mount that contains `path`, or returns `None` if there is none.
pub(super) fn mount_containing(path: &Path) -> Result<Option<MountedPath>> {
    let absolute = std::path::absolute(path)?;
    // Resolve symlinks in the parent only: subcommands operate on a final symlink itself.
    let resolved = match (absolute.parent(), absolute.file_name()) {
        (Some(parent), Some(name)) => parent.canonicalize().map(|parent| parent.join(name)),
        _ => absolute.canonicalize(),
    };
    Ok(mount_containing_literal(&resolved.unwrap_or(absolute)))
}

/// Like [`mount_containing`], but takes an absolute path as it is written, and follows no link in
/// it.
pub(super) fn mount_containing_literal(absolute: &Path) -> Option<MountedPath> {
    let candidates = mounts().into_iter().filter_map(|mount| {
        let relative = absolute.strip_prefix(&mount.mountpoint).ok()?;
        Some((relative, mount))
    });

    // The innermost mount wins, and the newest of those on one mountpoint.
    let (relative, mount) =
        candidates.max_by_key(|(relative, _)| std::cmp::Reverse(relative.as_os_str().len()))?;
    let is_mountpoint = relative.as_os_str().is_empty();
    let path_in_volume = if is_mountpoint { mount.root } else { mount.root.join(relative) };
    Some(MountedPath { volume: mount.volume, path: path_in_volume.into_os_string().into_vec() })
}

fn volume_of_working_directory() -> Option<PathBuf> {
    // A deleted working directory is in no mount.
    let mounted = mount_containing(Path::new(".")).ok()??;
    Some(mounted.volume)
}

/// Returns the reason why `dir` is not a volume, or `None` if it has an identity file. An existing
/// file is not read, because it may be another user's.
fn missing_identity_error(dir: &Path) -> Option<Error> {
    if Identity::exists(dir) { None } else { Identity::load(dir).err().map(Error::from) }
}

/// The timeout of a [`Target::for_monitoring`].
const MONITORING_TIMEOUT: Duration = Duration::from_secs(12);

/// The volume that receives a command.
pub(super) struct Target {
    volume: PathBuf,
    /// Time that a request waits for a daemon that is hung.
    timeout: Duration,
}

/// A resolved path argument: the volume that it belongs to, and its position there.
pub(super) struct TargetPath {
    pub target: Target,
    /// The path relative to the volume root. It is empty for the root.
    pub path: Vec<u8>,
}

impl TargetPath {
    /// Returns the root directory of `target`.
    pub fn root(target: Target) -> Self {
        Self { target, path: Vec::new() }
    }
}

impl Target {
    fn new(volume: PathBuf) -> Self {
        Self { volume, timeout: Duration::MAX }
    }

    /// Makes requests fail soon if the daemon is hung, as a check of the volume's health must.
    pub fn for_monitoring(self) -> Self {
        Self { timeout: MONITORING_TIMEOUT, ..self }
    }

    /// Returns the volume that contains `path`, and the path relative to the volume root. A volume
    /// directory stands for the root. Commands use [`Target::of_path_in`], which honours
    /// `--volume`.
    pub fn of_path(path: &Path) -> Result<TargetPath> {
        let path = expand_home(path.to_owned()).map_err(usage)?;
        if let Some(target_path) = Self::try_of_path(&path)? {
            return Ok(target_path);
        }
        if Identity::exists(&path) {
            return Ok(TargetPath::root(Self::of_directory(&path)?));
        }

        // A symlink outside any mount can only be meant as its target.
        if let Ok(resolved) = path.canonicalize()
            && let Some(target_path) = Self::try_of_path(&resolved)?
        {
            return Ok(target_path);
        }

        let specific_error = permission_error(&path).or_else(|| not_mounted_error(&path));
        Err(specific_error.unwrap_or_else(|| {
            volume_not_found(&format!("{} is not in a cairn mount", path.display()))
        }))
    }

    /// Resolves a command's path argument together with `--volume`.
    ///
    /// With a volume, `path` starts at that volume's root, so the volume need not be mounted. A
    /// path through a mount is accepted too, but fails if the mount is of another volume.
    pub fn of_path_in(path: &Path, volume: Option<PathBuf>) -> Result<TargetPath> {
        if volume.is_none() {
            return Self::of_path(path);
        }

        let target = Self::of_volume(volume)?;
        let path_in_volume = from_root(path);
        // Decide whether `path` means a path through a mount, or one from the volume's root.
        let in_mount = match (path.components().next(), mount_containing(path)?) {
            // A leading `.` or `..` clearly refers to the working directory.
            (Some(Component::CurDir | Component::ParentDir), mounted) => mounted,
            // If the working directory is in a mount, so is every relative path, which says nothing
            // about what the user meant.
            (Some(Component::Normal(_)), _) if volume_of_working_directory().is_some() => None,
            // Both readings are possible, and the one from the volume's root wins.
            (_, Some(_)) if target.mounted_path_exists(&path_in_volume) => None,
            (_, mounted) => mounted,
        };
        match in_mount {
            Some(mounted) => {
                let target = target.require_same_volume(&mounted.volume, path)?;
                Ok(TargetPath { target, path: mounted.path })
            }
            None => Ok(TargetPath { target, path: path_in_volume.into_os_string().into_vec() }),
        }
    }

    /// Like [`Self::of_path_in`], for an optional argument whose default is the volume's root.
    pub fn of_path_or_root(path: Option<&Path>, volume: Option<PathBuf>) -> Result<TargetPath> {
        match path {
            Some(path) => Self::of_path_in(path, volume),
            None => Ok(TargetPath::root(Self::of_volume(volume)?)),
        }
    }

    /// Like [`Self::of_path_in`], for a path at which the command creates or replaces files.
    pub fn of_destination(path: &Path, volume: Option<PathBuf>) -> Result<TargetPath> {
        let destination = Self::of_path_in(path, volume)?;
        refuse_planted_links(path, &destination.target.volume, &destination.path)?;
        Ok(destination)
    }

    /// Like [`mount_containing`], and selects that volume.
    pub fn try_of_path(path: &Path) -> Result<Option<TargetPath>> {
        let Some(mounted) = mount_containing(path)? else { return Ok(None) };
        let target = Self::new(enter_volume(&mounted.volume)?);
        Ok(Some(TargetPath { target, path: mounted.path }))
    }

    /// Selects the volume that `--volume` names, or the implied one for `None`.
    pub fn of_volume(volume: Option<PathBuf>) -> Result<Self> {
        let from_environment = || std::env::var_os("CAIRN_VOLUME").filter(|dir| !dir.is_empty());
        let Some(named_dir) = volume.or_else(|| from_environment().map(PathBuf::from)) else {
            return Self::of_unnamed_volume();
        };
        let named_dir = expand_home(named_dir).map_err(usage)?;
        if let Some(mounted) = mount_containing(&named_dir)?
            && mounted.path.is_empty()
        {
            return Self::of_directory(&mounted.volume);
        }

        // The name may be a path in a mount, or a symlink to one.
        if !Identity::exists(&named_dir)
            && let Ok(resolved) = named_dir.canonicalize()
            && let Some(target_path) = Self::try_of_path(&resolved)?
        {
            return Ok(target_path.target);
        }

        Self::of_directory(&named_dir)
    }

    /// Selects the volume that a positional argument or `--volume` names. If both are given, they
    /// must name the same one.
    pub fn of_volume_or_path(path: Option<PathBuf>, volume: Option<PathBuf>) -> Result<Self> {
        let Some(path) = path else { return Self::of_volume(volume) };
        let target = Self::of_path(&path)?.target;
        match volume {
            Some(_) => Self::of_volume(volume)?.require_same_volume(&target.volume, &path),
            None => Ok(target),
        }
    }

    /// Selects the volume in `dir`. Fails unless `dir` is a volume that this user may use.
    fn of_directory(dir: &Path) -> Result<Self> {
        let volume = std::path::absolute(dir)?;
        match missing_identity_error(&volume) {
            Some(failure) if failure.code == ErrorCode::NotFound && !mounts().is_empty() => {
                return Err(volume_not_found(&failure.to_string()));
            }
            Some(failure) => return Err(failure),
            None => {}
        }

        let volume = enter_volume(&volume)?;
        Identity::load(&volume)?;
        Ok(Self::new(volume))
    }

    /// Selects the volume of a command that names none: that of the working directory's mount, or
    /// else the default volume.
    fn of_unnamed_volume() -> Result<Self> {
        if let Some(mounted) = volume_of_working_directory() {
            return Self::of_directory(&mounted);
        }

        let default = default_volume();
        if missing_identity_error(&default)
            .is_some_and(|failure| failure.code == ErrorCode::NotFound)
        {
            return Err(volume_not_found(&format!(
                "no volume was named, the working directory is not in a mount, and there is no \
                 default volume in {}",
                default.display()
            )));
        }
        Self::of_directory(&default)
    }

    /// Fails unless `volume_of_path`, the volume that `path` names, is this volume.
    fn require_same_volume(self, volume_of_path: &Path, path: &Path) -> Result<Self> {
        if is_same_directory(&self.volume, volume_of_path) {
            return Ok(self);
        }
        Err(usage(format!(
            "{} belongs to the volume {}, but --volume names {}",
            printable(&path.to_string_lossy()),
            volume_of_path.display(),
            self.volume.display()
        ))
        .with_hint("name only one of them"))
    }

    /// Returns where the root of the volume is mounted.
    pub fn mountpoint(&self) -> Option<PathBuf> {
        let mut root_mounts =
            mounts().into_iter().filter(|mount| mount.root.as_os_str().is_empty());
        let mount = root_mounts.find(|mount| is_same_directory(&mount.volume, &self.volume));
        mount.map(|mount| mount.mountpoint)
    }

    /// Returns where the volume is still mounted, if the daemon of that mount has exited.
    pub fn dead_mount(&self) -> Option<PathBuf> {
        // A daemon holds the lock from before its mount until after its unmount. The lock is
        // checked both before and after the mount table is read, so that a daemon that starts or
        // stops in between is not taken for a dead one.
        if Lock::is_held(&self.volume) {
            return None;
        }
        let mountpoint = self.mountpoint()?;
        if Lock::is_held(&self.volume) { None } else { Some(mountpoint) }
    }

    fn mounted_path_exists(&self, path_in_volume: &Path) -> bool {
        self.mountpoint().is_some_and(|root| root.join(path_in_volume).symlink_metadata().is_ok())
    }

    /// Returns the volume directory. [`cairnfs_base::types::named_path`] gives its name for the user.
    pub fn volume(&self) -> &Path {
        &self.volume
    }

    /// Opens the volume in this process.
    pub fn open(&self, intent: Intent) -> Result<Volume> {
        if Lock::is_held(&self.volume) {
            // The lock holder has no socket. If it is starting, the lock error identifies it; if it
            // is exiting, the lock is released shortly.
            drop(Lock::take(&self.volume)?);
        }

        if intent.writes() {
            refuse_outside_cluster(&self.volume)?;
        } else {
            reach_stores(&self.volume);
        }
        Volume::start(&self.volume, &VolumeMode::default(), &StartOptions::new(intent))
    }

    /// Sends a request to the daemon, or executes it in this process if no daemon is running.
    pub fn call<R: Request>(&self, request: &R, output: &Output) -> Result<R::Response> {
        self.call_as(intent_of(request), request, output)
    }

    /// Like [`Target::call`]. A volume without a daemon is opened with `intent`.
    pub fn call_as<R: Request>(
        &self,
        intent: Intent,
        request: &R,
        output: &Output,
    ) -> Result<R::Response> {
        output.set_volume(&self.volume);
        let message = Message::new(request)?;
        let mut bar = output.progress();
        let mut progress = |report| bar.show(&report);
        let response =
            send_within(&self.volume, &message, self.timeout, &mut progress, &mut |_| true);
        if let Some(response) = response {
            bar.clear();
            return decode(response?);
        }

        let handler = offline(self.open(intent)?);
        let pid = i32::try_from(std::process::id()).unwrap_or(0);
        let response = handler.call(&message, pid, &mut progress);
        bar.clear();

        // If a background thread finds damaged metadata first, the request or the close fails with
        // an unrelated error. Such a failure is reported as the damage that caused it.
        let classify = |failure| blame_damaged_metadata(&self.volume, failure);
        handler.close().map_err(Error::from).map_err(classify)?;
        print_repeats();
        decode(response.map_err(classify)?)
    }

    /// Passes the daemon's stream to `on_item` until that returns `false` or the stream ends.
    /// Returns `None` if no daemon is running.
    pub fn subscribe<R: StreamRequest>(
        &self,
        request: &R,
        on_item: &mut dyn FnMut(R::Item) -> bool,
    ) -> Option<Result<R::Response>> {
        let message = match Message::new(request) {
            Ok(message) => message,
            Err(failure) => return Some(Err(failure)),
        };

        let mut decoder = StreamDecoder { on_item, failure: None };
        let response =
            send(&self.volume, &message, &mut |_| {}, &mut |value| decoder.forward(value))?;
        Some(match decoder.failure {
            Some(failure) => Err(failure),
            None => response.and_then(decode),
        })
    }

    /// Like [`Target::subscribe`]. If no daemon is running, executes the request in this process
    /// until it finishes or SIGINT or SIGTERM arrives.
    pub fn serve<R: StreamRequest>(
        &self,
        request: &R,
        on_item: &mut dyn FnMut(R::Item) -> bool,
    ) -> Result<R::Response> {
        if let Some(response) = self.subscribe(request, on_item) {
            return response;
        }

        let message = Message::new(request)?;
        let terminated = termination_flag()?;
        let handler = offline(self.open(intent_of(request))?);

        let mut decoder = StreamDecoder { on_item, failure: None };
        let response = handler.call_stream(&message, &mut |value| {
            let wants_more = value.is_none_or(|value| decoder.forward(value));
            wants_more && !terminated.load(Ordering::Acquire)
        });
        handler.close()?;

        if let Some(failure) = decoder.failure {
            return Err(failure);
        }
        decode(response.unwrap_or(Ok(Value::Null))?)
    }
}

/// Decodes the items of a stream for a callback, and keeps the error that ended the stream.
struct StreamDecoder<'a, T> {
    on_item: &'a mut dyn FnMut(T) -> bool,
    failure: Option<Error>,
}

impl<T: serde::de::DeserializeOwned> StreamDecoder<'_, T> {
    /// Passes one item on, and returns whether the stream continues. An item that cannot be decoded
    /// ends it.
    fn forward(&mut self, value: Value) -> bool {
        match decode(value) {
            Ok(decoded) => (self.on_item)(decoded),
            Err(error) => {
                self.failure = Some(error);
                false
            }
        }
    }
}

/// Returns the access with which a volume that has no daemon is opened for `request`.
fn intent_of(request: &impl Request) -> Intent {
    if request.is_read_only() { Intent::Inspect } else { Intent::Own }
}
